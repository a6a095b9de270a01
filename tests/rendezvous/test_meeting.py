"""Nodes that wait for each other at one address; each is a thread with a port of its own."""

from __future__ import annotations

import os
import socket
import stat
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
from launch import SLOWER, launch
from machines import Machines
from relay import Relay

from gossip_hvd.anywhere.rendezvous import connectivity, meeting, port
from gossip_hvd.anywhere.rendezvous.arrival import arrive
from gossip_hvd.anywhere.rendezvous.launching.secret import launch_secret
from gossip_hvd.anywhere.rendezvous.meeting import Meeting
from gossip_hvd.anywhere.sockets.channel import ask
from gossip_hvd.anywhere.sockets.communicator import Network
from gossip_hvd.anywhere.sockets.connect import Mesh
from gossip_hvd.anywhere.sockets.secret import new_secret, tls_of
from gossip_hvd.anywhere.sockets.server import Server
from gossip_hvd.cli import main
from gossip_hvd.errors import ConfigError, NoJobError, PeerLostError
from gossip_hvd.settings import setting, shared_settings

SECRET = new_secret()
LONG = 30 * SLOWER


@pytest.fixture
def stack(monkeypatch):
    monkeypatch.setattr(meeting, "INTERVAL", 0.02)
    monkeypatch.setattr(meeting, "LONGEST_INTERVAL", 0.05)
    monkeypatch.setattr(meeting, "FIRST_REPORT", 0.0)
    with ExitStack() as one:
        yield one


@pytest.fixture
def pool():
    with ThreadPoolExecutor(4) as one:
        yield one


def node(stack, name, address=None, nodes=2, secret=SECRET, version="1", listener=None, spare=()):
    """A meeting whose node believes that its address is 127.0.0.9."""
    server = Server(listener or socket.create_server(("127.0.0.1", 0)), 0, tls=tls_of(secret))
    stack.callback(server.close)
    application = {"id": ord(name), "name": name, "order": 0, "announced": False}
    application |= {
        "identity": {},
        "facts": {"the version": version},
        "places": [["127.0.0.9", server.address[1], 0]],
    }
    addresses = [address or server.address, *spare]
    return Meeting(server, application, addresses, nodes, 5.0 * SLOWER), server.address


def test_nodes_come_in_any_order_and_say_whom_they_wait_for(stack, pool, capfd) -> None:
    reserved = socket.socket()
    reserved.bind(("127.0.0.1", 0))
    address = reserved.getsockname()
    c, of_c = node(stack, "c", address, 3)
    waits, said = [pool.submit(c.wait, LONG)], ""
    while "2 more of 3 machines (present: c)" not in said or "refused" not in said:
        said += capfd.readouterr().err
    assert "refused (normal if that is this machine's address)." in said
    reserved.listen()
    waits.append(pool.submit(node(stack, "z", address, 3, listener=reserved)[0].wait, LONG))
    while "1 more of 3 machines (present: z, c)" not in said:
        said += capfd.readouterr().err
    waits.append(pool.submit(node(stack, "b", address, 3)[0].wait, LONG))
    first, *others = (wait.result()["roster"] for wait in waits)
    assert others == [first, first]
    assert [one["name"] for one in first] == ["z", "b", "c"]
    assert first[0]["places"] == [[*address, 0]]
    assert first[2]["places"] == [[*of_c, 0, ["127.0.0.9"]]]


def test_a_node_that_has_given_up_is_not_counted(stack, pool) -> None:
    host, address = node(stack, "a", nodes=3)
    waits = [pool.submit(host.wait, LONG)]
    with pytest.raises(NoJobError, match=r"gave up after 0 s of waiting for . more of 3"):
        node(stack, "x", address, 3)[0].wait(0.4)
    time.sleep(0.1 * SLOWER)  # Its last call is over.
    waits += [pool.submit(node(stack, name, address, 3)[0].wait, LONG) for name in "bc"]
    assert [one["name"] for one in waits[0].result()["roster"]] == ["a", "b", "c"]


def test_a_node_that_differs_is_refused_and_the_others_go_on_waiting(stack, pool, capfd) -> None:
    host, address = node(stack, "a")
    wait = pool.submit(host.wait, LONG)
    with pytest.raises(ConfigError, match="has another GOSSIP_HVD_SECRET"):
        node(stack, "b", address, secret=SECRET[::-1])[0].wait(LONG)
    with pytest.raises(ConfigError, match="differ in the version: b has 2, and a has 1"):
        node(stack, "b", address, version="2")[0].wait(LONG)
    assert "differ in the version: b has 2, and a has 1" in capfd.readouterr().err
    assert node(stack, "c", address)[0].wait(LONG)["roster"] == wait.result()["roster"]


def test_a_spare_address_with_another_job_is_passed_over(stack, capfd, pool) -> None:
    _, foreign = node(stack, "x", secret=SECRET[::-1])
    ours = Server(socket.create_server(("127.0.0.1", 0)), 0, tls=tls_of(SECRET))
    stack.callback(ours.close)
    wait, said = pool.submit(node(stack, "b", foreign, spare=[ours.address])[0].wait, LONG), ""
    while "found: the machine there has another GOSSIP_HVD_SECRET" not in said:
        assert not wait.done(), wait.result()
        said += capfd.readouterr().err
    job = {"rank": 0, "places": [[0, [*ours.address, 0]]]}
    ours.answer = lambda request: {"job": job, "application": request["application"]}
    assert wait.result()["job"] == job
    _, second = node(stack, "y", secret=SECRET[::-1])
    with pytest.raises(ConfigError, match=r"at \S+ and at \S+ has another GOSSIP_HVD_SECRET"):
        node(stack, "b", foreign, spare=[second])[0].wait(LONG)


def test_a_node_that_has_reached_itself_stops_calling(stack) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    relay = stack.enter_context(closing(Relay(listener.getsockname()[1])))
    alone, _ = node(stack, "a", relay.address, listener=listener)
    caller = threading.Thread(target=alone._apply, args=[relay.address], daemon=True)
    caller.start()
    caller.join(LONG)
    assert not caller.is_alive()
    assert len(relay.carried) == 1
    assert node(stack, "b", relay.address)[0].wait(LONG)["roster"], "it still answers"


def test_calls_back_off_until_the_reply_changes() -> None:
    """Five machines that wait stay below a tunnel's limit of 120 connections a minute."""
    pauses: list[float] = []
    with ExitStack() as stack:
        waiting, _ = node(stack, "a")
        waiting._call = lambda _: "refused" if len(pauses) < 50 else "reached"
        waiting._over = SimpleNamespace(is_set=lambda: len(pauses) > 50, wait=pauses.append)
        waiting._apply(waiting._addresses[0])
    assert pauses[0] == pauses[50] == meeting.INTERVAL
    assert pauses[:50] == sorted(pauses[:50])
    assert 5 * 60 / pauses[49] < 120
    assert 2 * pauses[49] < meeting.EXPIRY


def test_a_long_wait_names_its_likely_causes(stack, capfd, monkeypatch, pool) -> None:
    closed = stack.enter_context(socket.socket())
    closed.bind(("127.0.0.1", 0))
    causes = rf"firewall blocks TCP port {closed.getsockname()[1]}.*GOSSIP_HVD_LISTEN is not set"
    with pytest.raises(NoJobError, match=f"{causes}.*raise GOSSIP_HVD_MEET_TIMEOUT"):
        node(stack, "a", closed.getsockname())[0].wait(0.2)
    assert "likely" not in capfd.readouterr().err
    monkeypatch.setattr(meeting, "LONG_WAIT", 0.0)
    first, own = node(stack, "a", nodes=3)
    wait, said = pool.submit(first.wait, LONG), ""
    while "GOSSIP_HVD_MACHINES=3 is the number that you start" not in said:
        assert not wait.done(), said
        said += capfd.readouterr().err
    first._finish({})
    assert f"127.0.0.1:{own[1]} is its own address." in said


ARRIVES = """
import os
from gossip_hvd.anywhere.rendezvous import port
from gossip_hvd.anywhere.rendezvous.arrival import arrive
from gossip_hvd.transport import mpi
from gossip_hvd.anywhere.sockets.communicator import Network
port.RELEASE_TIMEOUT = 0.0
MPI = mpi.start() if "UNDER_MPI" in os.environ else Network.alone()
arrival = arrive(MPI, MPI.COMM_WORLD, "continue")
os.write(1, f"connected {arrival.nodes}\\n".encode())
"""


@pytest.mark.release
@pytest.mark.slow
def test_a_machine_whose_tunnel_has_the_meeting_port_may_start_first(tmp_path) -> None:
    with Machines(tmp_path) as machines:
        target = int(machines.settings["MEET"].rpartition(":")[2])
        with closing(Relay(target)) as tunnel:
            meet = f"localhost:{tunnel.address[1]}"
            second = machines.start("b", sys.executable, "-c", ARRIVES, MEET=meet)
            second.wait_for("an ssh tunnel may have it")
            first = machines.start("a", sys.executable, "-c", ARRIVES)
            for one in (first, second):
                one.wait_for("connected ((0,), (1,))")
    name = socket.gethostname()
    met = f"node 0 ({name}) has 1 rank, and node 1 ({name}, this machine) has 1 rank."
    assert f"all 2 machines have met: {met}" in second.text


@pytest.mark.extended
@pytest.mark.slow
def test_two_ranks_share_a_port_on_all_ipv6_interfaces() -> None:
    pytest.importorskip("mpi4py")
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6) as free:
            number = free.getsockname()[1]
    except OSError:
        pytest.skip("this machine has no IPv6")
    given = {"MEET": f"[::1]:{number}", "LISTEN": f"[::]:{number}", "SECRET": SECRET}
    environ = {f"GOSSIP_HVD_{name}": value for name, value in (given | {"MACHINES": "1"}).items()}
    done = launch(ARRIVES, 2, environ=environ | {"UNDER_MPI": "1"})
    assert done.out.count("connected ((0, 1),)") == 2, done.text


TASK_OF_SRUN = """
from gossip_hvd.job.environment import refuse_other_launchers, start_mpi
from gossip_hvd.anywhere.rendezvous.met import meet_others
MPI = start_mpi()
refuse_other_launchers(MPI.COMM_WORLD.Get_size())
print("ranks", meet_others(MPI, MPI.COMM_WORLD)[0].COMM_WORLD.Get_size(), flush=True)
"""


@pytest.mark.extended
@pytest.mark.slow
def test_tasks_of_srun_meet_if_each_has_a_machine(tmp_path) -> None:
    pytest.importorskip("mpi4py")
    step = {"JOBID": "7", "JOB_ID": "7", "NODELIST": "localhost", "STEP_ID": "0", "STEPID": "0"}
    step |= dict.fromkeys(("NTASKS", "NNODES", "STEP_NUM_TASKS", "STEP_NUM_NODES"), "2")
    with Machines(tmp_path) as machines:
        tasks = []
        for number in "01":
            own = step | {"PROCID": number, "NODEID": number, "LOCALID": "0"}
            environ = {f"SLURM_{name}": value for name, value in own.items()}
            command = sys.executable, "-c", TASK_OF_SRUN
            tasks.append(machines.start(number, *command, environ=environ))
        for task in tasks:
            task.wait_for("ranks 2")


@pytest.mark.extended
def test_a_pair_that_cannot_connect_ends_the_job_on_all_nodes(stack, pool, monkeypatch) -> None:
    monkeypatch.setattr(connectivity, "GRACE", -4.0)
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
    closed = [stack.enter_context(socket.socket()) for _ in range(2)]
    for one in closed:
        one.bind(("127.0.0.1", 0))
    addresses = dict(enumerate(one.getsockname() for one in (listeners[0], *closed)))
    ranks = [Mesh(rank, addresses, 0, one) for rank, one in enumerate(listeners)]
    names = dict(enumerate("abc"))
    waits = [pool.submit(connectivity.require_connected, one, names, (), LONG) for one in ranks]
    for wait in waits:
        pattern = r"[bc] and [bc] cannot connect.*127.0.0.1:\d+ \(.*firewall.*--port"
        with pytest.raises(PeerLostError, match=pattern):
            wait.result()


def test_the_launchers_word_ends_only_ranks_that_were_never_met(stack, pool) -> None:
    listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
    addresses = dict(enumerate(one.getsockname() for one in listeners))
    ranks = [stack.enter_context(closing(Mesh(r, addresses, 0, listeners[r]))) for r in (0, 2)]
    names = dict(enumerate("abc"))
    waits = [pool.submit(connectivity.require_connected, one, names, (), LONG) for one in ranks]

    def missing(rank, ended=()):
        request = {"what": connectivity.STATUS, "running": [], "ended": ended}
        found = ask(addresses[rank], 0, request)
        return found and found[0]["missing"]

    while (missing(0), missing(2)) != ([1], [1]):
        assert not any(wait.done() for wait in waits)
    missing(0, [1, 2])
    missing(2, [0, 1])
    assert [wait.result() for wait in waits] == [None, None]
    assert missing(0, [2]) is None, "the job has begun"
    assert [one.ended(1) for one in ranks] == [{1}, {1}]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("variables", "says"),
    [
        ({}, "MEET is set, but GOSSIP_HVD_SECRET is not"),
        ({"SECRET": "my own password"}, r"SECRET=\.\.\.: expected at least 24 characters"),
        ({"SECRET": SECRET, "LISTEN": "port"}, "expected a port, or address:port"),
        ({"SECRET": SECRET, "NODES": "a:1"}, "jobs that `launch` does not start"),
        ({"SECRET": SECRET}, r"cannot listen on port \d+: Address already in use\. .* torchrun"),
        ({"SECRET": SECRET, "LISTEN": "{taken}"}, r"Address already in use\. Another job"),
    ],
)
def test_settings_that_cannot_work_are_refused(stack, monkeypatch, variables, says) -> None:
    monkeypatch.setattr(port, "RELEASE_TIMEOUT", 0.0)
    taken = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
    for name, value in (variables | {"MEET": f"127.0.0.1:{taken}"}).items():
        monkeypatch.setenv(f"GOSSIP_HVD_{name}", value.format(taken=taken))
    if "LISTEN" not in variables:
        monkeypatch.setenv("MASTER_PORT", f"{taken}")
    alone = Network.alone()
    with pytest.raises(ConfigError, match=says):
        arrive(alone, alone.COMM_WORLD, "continue")


def test_the_command_makes_a_secret_that_is_neither_shown_nor_sent(monkeypatch, capsys) -> None:
    assert main(["secret"]) == 0
    secret = capsys.readouterr().out
    monkeypatch.setenv("GOSSIP_HVD_SECRET", secret)
    assert setting("SECRET") == secret.strip() != new_secret()
    assert main(["info", "--json"]) == 0
    assert secret.strip() not in f"{capsys.readouterr()}{shared_settings()}"


def test_launch_derives_each_jobs_secret_from_a_private_key(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", f"{tmp_path}")
    secret = launch_secret(1)
    (file,) = (tmp_path / "gossip_hvd").iterdir()
    assert (launch_secret(1), stat.S_IMODE(file.stat().st_mode)) == (secret, 0o600)
    assert secret not in (launch_secret(2), file.read_text().strip())
    os.chmod(file, 0o644)
    assert launch_secret(1) != secret


def test_launch_ignores_a_relative_cache_folder(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", "cache")
    monkeypatch.setenv("HOME", f"{tmp_path}")
    launch_secret(1)
    assert (tmp_path / ".cache/gossip_hvd/launch-key").exists()
