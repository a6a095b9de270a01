"""``launch`` starts nodes through a real ssh, with a server that these tests start."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from ports import free_port

SERVER = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin:/usr/local/sbin")
ROOT = Path(__file__).parents[2]

pytestmark = [pytest.mark.slow, pytest.mark.links]

HOSTS = "127.0.0.2,127.0.0.2"


@pytest.fixture(scope="module")
def environ(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Start an ssh server; returns environment variables with which ``ssh`` connects to it."""
    assert SERVER, "these tests need the server of OpenSSH: apt-get install openssh-server"
    Path("/run/sshd").mkdir(exist_ok=True)
    folder, port = tmp_path_factory.mktemp("ssh"), free_port()
    for name in ("host", "user"):
        key = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(folder / name)]
        subprocess.run(key, check=True)
    lines = [
        *("ListenAddress 127.0.0.2", f"Port {port}", f"HostKey {folder}/host", "StrictModes no"),
        *(f"AuthorizedKeysFile {folder}/user.pub", "PermitRootLogin yes", "PidFile none"),
    ]
    (folder / "server").write_text("\n".join(lines))
    known = (folder / "host.pub").read_text()
    (folder / "known").write_text(f"[127.0.0.2]:{port} {known}")
    (folder / "client").write_text(
        f"Port {port}\nIdentityFile {folder}/user\nUserKnownHostsFile {folder}/known\n"
    )
    client = folder / "bin" / "ssh"
    client.parent.mkdir()
    client.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/client "$@"\n')
    client.chmod(0o755)
    assert SERVER is not None
    server = subprocess.Popen([SERVER, "-D", "-e", "-f", str(folder / "server")])
    yield {**os.environ, "PATH": f"{client.parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}
    server.terminate()
    server.wait()


def start(environ: dict[str, str], script: str, *arguments: str) -> subprocess.Popen[str]:
    """Start ``launch`` with two nodes that run a shell script."""
    program = ["sh", "-c", script, "sh", *arguments]
    command = [sys.executable, "-m", "gossip_hvd", "launch", "--hosts", HOSTS, *program]
    return subprocess.Popen(
        command,
        env=environ,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )


def wait_for(paths: list[Path]) -> None:
    """Wait until all these files exist and are not empty."""
    for _ in range(1200):
        if all(path.exists() and path.read_text() for path in paths):
            return
        time.sleep(0.1)
    raise AssertionError(f"missing: {[path for path in paths if not path.exists()]}")


def test_nodes_receive_settings_and_arguments_and_their_output_is_shown(
    environ: dict[str, str],
) -> None:
    script = 'echo "$GOSSIP_HVD_NODE $GOSSIP_HVD_ON_NODE_LOSS $(pwd) $1"; exit $GOSSIP_HVD_NODE'
    job = start(environ, script, "it's one")
    out, err = job.communicate(timeout=120)
    assert job.returncode == 3, err
    assert sorted(out.splitlines()) == [f"{i} continue {os.getcwd()} it's one" for i in range(2)]
    assert "node 1 on 127.0.0.2 has ended: 1" in err


BEGINS = """
from gossip_hvd.anywhere.rendezvous.arrival import arrive
from gossip_hvd.anywhere.sockets.communicator import Network
alone = Network.alone()
print("begins without", *arrive(alone, alone.COMM_WORLD, "continue").links.ended(1))
"""


def test_a_node_is_told_through_ssh_that_another_was_killed(environ: dict[str, str]) -> None:
    """It listens at an address that the others do not know, so only its own host reaches it."""
    script = '[ $GOSSIP_HVD_NODE = 1 ] && kill -9 $$; exec "$1" -c "$2"'
    hidden = {"GOSSIP_HVD_LISTEN": f"127.0.0.3:{free_port()}"}
    job = start(environ | hidden, script, sys.executable, BEGINS)
    out, err = job.communicate(timeout=120)
    assert (job.returncode, out) == (3, "begins without 1\n"), err


def test_the_launcher_passes_a_signal_to_all_nodes(environ: dict[str, str], tmp_path: Path) -> None:
    script = 'trap "exit 7" TERM; echo $$ > "$1/$GOSSIP_HVD_NODE"; while :; do sleep 0.1; done'
    job = start(environ, script, str(tmp_path))
    files = [tmp_path / str(node) for node in range(2)]
    wait_for(files)
    job.terminate()
    _, err = job.communicate(timeout=120)
    assert job.returncode == 7, err
    assert not any(Path("/proc", one.read_text().strip()).exists() for one in files)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_nodes_end_with_the_launcher(number: int, environ: dict[str, str], tmp_path: Path) -> None:
    job = start(environ, 'echo $$ > "$1/$GOSSIP_HVD_NODE"; exec sleep 200', str(tmp_path))
    files = [tmp_path / str(node) for node in range(2)]
    wait_for(files)
    os.killpg(job.pid, number)
    job.communicate(timeout=120)
    assert not any(Path("/proc", one.read_text().strip()).exists() for one in files)


def test_nodes_continue_and_can_print_if_the_host_of_the_launcher_is_lost(
    environ: dict[str, str], tmp_path: Path
) -> None:
    script = (
        'echo $$ > "$1/$GOSSIP_HVD_NODE"; while [ ! -e "$1/go" ]; do sleep 0.1; done; '
        'for i in 1 2 3; do echo "$i" || exit 1; done; echo yes > "$1/done$GOSSIP_HVD_NODE"'
    )
    job = start(environ, script, str(tmp_path))
    wait_for([tmp_path / str(node) for node in range(2)])
    # As if their host had failed: none of its processes sees the end of another.
    processes = [psutil.Process(job.pid), *psutil.Process(job.pid).children(recursive=True)]
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
    job.communicate(timeout=120)
    (tmp_path / "go").touch()
    wait_for([tmp_path / f"done{node}" for node in range(2)])
