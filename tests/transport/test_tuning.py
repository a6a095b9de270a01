"""Open MPI gets our settings only where the user has made none."""

import os
import resource
from ipaddress import IPv4Address

import pytest
from launch import launch

from gossip_hvd.transport import interfaces
from gossip_hvd.transport.mpi import tuning
from gossip_hvd.transport.mpi.tuning import OURS, PREFIX, Setting

TWO_HOSTS = {"OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_LOCAL_SIZE": "2"}
LINKS = f"{PREFIX}btl_tcp_links"


@pytest.fixture
def environ(tmp_path):
    (tmp_path / ".openmpi").mkdir()
    return {**TWO_HOSTS, "HOME": f"{tmp_path}", "OPAL_SYSCONFDIR": f"{tmp_path}"}


@pytest.mark.parametrize(
    ("size", "local", "links"),
    [(2, 1, "9"), (32, 8, "7"), (85, 8, "3"), (86, 8, None), (8, 8, None)],
)
def test_a_rank_has_many_connections_to_few_peers(environ, size, local, links):
    environ |= {"OMPI_COMM_WORLD_SIZE": f"{size}", "OMPI_COMM_WORLD_LOCAL_SIZE": f"{local}"}
    assert tuning.settings(environ).get(LINKS) == (links and Setting(links, OURS))


@pytest.mark.parametrize(
    ("name", "text", "variable"),
    [
        (".openmpi/mca-params.conf", "# mine\r\n  btl_tcp_links = 2 \r\n", None),
        ("openmpi-mca-params.conf", "btl = ^ofi\nbtl_tcp_links=2", None),
        ("tune.conf", "--mca btl_tcp_links 2\n", "mca_base_envar_file_prefix"),
        ("other.conf", "btl_tcp_links = 2\n", "mca_base_param_files"),
    ],
)
def test_files_win_and_the_environment_wins_over_them(environ, tmp_path, name, text, variable):
    (tmp_path / name).write_text(text)
    environ |= {PREFIX + variable: f"{tmp_path / name}"} if variable else {}
    assert tuning.settings(environ)[LINKS] == ("2", f"{tmp_path / name}")
    assert tuning.settings(environ)[f"{PREFIX}btl_tcp_flags"].source == OURS
    assert tuning.settings(environ | {LINKS: "3"})[LINKS] == ("3", "environment")


def test_a_comment_is_no_setting(environ, tmp_path):
    (tmp_path / "openmpi-mca-params.conf").write_text("#btl_tcp_links = 2\n# btl_tcp_links = 2\n")
    assert tuning.settings(environ)[LINKS].source == OURS


def test_the_last_line_counts_and_the_administrators_override_beats_all(environ, tmp_path):
    lines = "btl_tcp_links = 5\nbtl_tcp_if_include =\nbtl_tcp_links = 3\n"
    (tmp_path / "openmpi-mca-params.conf").write_text(lines)
    assert tuning.settings(environ)[LINKS].value == "3"
    (tmp_path / "openmpi-mca-params-override.conf").write_text("btl_tcp_links = 1\n")
    assert tuning.settings(environ | {LINKS: "7"})[LINKS].value == "1"


@pytest.fixture
def five_interfaces(monkeypatch):
    names = ("eth0", "eth1", "ib0", "ib1", "veth0")
    there = {name: IPv4Address(f"10.{i}.0.1") for i, name in enumerate(names)}
    monkeypatch.setattr(interfaces, "addresses", lambda: {"lo": IPv4Address("127.0.0.1"), **there})


def test_the_interfaces_of_this_host_are_found():
    assert interfaces.addresses()["lo"] == IPv4Address("127.0.0.1")


@pytest.mark.parametrize(
    ("setting", "value", "count"),
    [
        ("include", "", 5),
        ("include", "eth1", 1),
        ("include", "10.2.0.0/15,ib0", 2),
        ("exclude", "lo,ib", 3),
        ("exclude", "10.0.0.0/16", 5),
    ],
)
def test_each_used_interface_has_all_links(environ, five_interfaces, setting, value, count):
    assert tuning.connections(environ | {f"{PREFIX}btl_tcp_if_{setting}": value}) == 9 * count


@pytest.mark.parametrize(("hard", "soft"), [(4096, 1024 + 1080), (1024, 1024)])
def test_a_rank_may_open_its_connections(environ, five_interfaces, monkeypatch, caplog, hard, soft):
    environ |= {"OMPI_COMM_WORLD_SIZE": "28", "OMPI_COMM_WORLD_LOCAL_SIZE": "4"}
    limits = [(1024, hard)]
    monkeypatch.setattr(os, "environ", environ)
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: limits.append(new))
    with tuning.applied():
        assert limits[-1] == (soft, hard)
        assert environ[LINKS] == "9"  # as on hosts with other interfaces
    assert ("up to 1080 connections" in caplog.text) == (hard == 1024)


def test_programs_that_a_rank_starts_do_not_inherit_the_connections(environ, monkeypatch):
    monkeypatch.setattr(os, "environ", environ)
    with tuning.applied():
        assert environ[LINKS] == "9"
    inherited = {name.removeprefix(PREFIX) for name in environ if "btl_tcp" in name}
    assert inherited == {"btl_tcp_flags", "btl_tcp_max_send_size"}


def test_ranks_on_several_hosts_use_epoll_unless_the_user_has_chosen(environ, monkeypatch):
    monkeypatch.setattr(os, "environ", environ)
    name = f"{PREFIX}opal_event_include"
    with tuning.applied():
        assert environ[name] == "epoll,poll"
    assert name not in environ
    environ[name] = "poll"
    with tuning.applied():
        assert environ[name] == "poll"


def test_large_messages_take_one_connection_unless_the_user_has_asked_for_more(
    environ, monkeypatch
):
    monkeypatch.setattr(os, "environ", environ)
    second = {what: f"{PREFIX}btl_tcp_{what}_lo:1" for what in ("latency", "bandwidth")}
    with tuning.applied():
        assert [environ.get(name) for name in second.values()] == ["100", "1"]
    environ[LINKS] = "3"
    with tuning.applied():
        assert [environ.get(name) for name in second.values()] == ["100", None]
    environ[f"{PREFIX}btl_tcp_latency"] = "7"
    with tuning.applied():
        assert second["latency"] not in environ


OVER_TCP = """
import os, socket, stat
os.environ["OMPI_COMM_WORLD_LOCAL_SIZE"] = "1"  # as if each rank had a host
from gossip_hvd.tools.bare_job import bare_job

with bare_job() as (world, _):
    world.barrier("the test")
    sizes = []
    for file in range(3, 200):
        if os.path.exists(f"/proc/self/fd/{file}") and stat.S_ISSOCK(os.fstat(file).st_mode):
            with socket.socket(fileno=os.dup(file)) as one:
                if not one.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    sizes.append(one.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) // 2)
    print(f"connections: {sizes.count(50_000)}")
"""


@pytest.mark.extended
@pytest.mark.slow
def test_all_connections_are_open_after_init_with_the_buffers_of_the_users_file(environ, tmp_path):
    (tmp_path / ".openmpi" / "mca-params.conf").write_text("btl_tcp_sndbuf = 50000\n")
    tcp = {f"{PREFIX}btl": "self,tcp", f"{PREFIX}btl_tcp_if_include": "lo", f"{PREFIX}pml": "ob1"}
    outcome = launch(OVER_TCP, 3, environ={"HOME": f"{tmp_path}", **tcp})
    assert outcome.code == 0, outcome.text
    assert outcome.out.count(f"connections: {2 * tuning.CONNECTIONS}") == 3, outcome.text


LARGE_MESSAGE = """
import os
os.environ["OMPI_COMM_WORLD_LOCAL_SIZE"] = "1"
from gossip_hvd.tools.bare_job import bare_job
from gossip_hvd.transport.backlog import tcp_sockets
from gossip_hvd.transport.mpi import tuning
from gossip_hvd.transport.tcp import borrowed, tcp_info

vendor = ("0x8086", tuning.AMAZON)[int(os.environ["OMPI_COMM_WORLD_RANK"])]
tuning._read_interface = lambda _, name: {"device/vendor": vendor}.get(name, "")
with bare_job() as (world, _):
    peer = 1 - world.rank
    world.comm.Sendrecv(bytearray(18 << 20), peer, recvbuf=bytearray(18 << 20), source=peer)
    world.barrier("the test")
    used = 0
    for descriptor in tcp_sockets():
        with borrowed(descriptor) as one:
            used += tcp_info(one).delivered > 1 << 20
    print(f"{vendor} uses {used}.")
"""


@pytest.mark.extended
@pytest.mark.slow
def test_a_large_message_takes_several_connections_only_from_a_card_that_limits_flows(tmp_path):
    tcp = {f"{PREFIX}btl": "self,tcp", f"{PREFIX}btl_tcp_if_include": "lo", f"{PREFIX}pml": "ob1"}
    outcome = launch(LARGE_MESSAGE, 2, environ={"HOME": f"{tmp_path}", **tcp})
    assert outcome.code == 0, outcome.text
    assert "0x8086 uses 1." in outcome.out, outcome.text
    assert f"{tuning.AMAZON} uses {tuning.STRIPES}." in outcome.out, outcome.text
