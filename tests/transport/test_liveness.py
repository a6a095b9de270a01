"""What a rank's exit notifier tells its peers: that it runs, or has ended, and without a disk."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest
from launch import ROOT, SLOWER
from test_reconnecting import JOB, TWO, after, listener, pair, stack, until  # noqa: F401

from gossip_hvd.anywhere.elastic.service import Membership, Pace
from gossip_hvd.anywhere.rendezvous.launching import survey
from gossip_hvd.anywhere.rendezvous.launching.hosts import Host
from gossip_hvd.anywhere.sockets.channel import Channel
from gossip_hvd.anywhere.sockets.connect import Mesh
from gossip_hvd.anywhere.sockets.exit_notifier import beat
from gossip_hvd.anywhere.sockets.liveness import BeatReader
from gossip_hvd.anywhere.sockets.secret import tls_of
from gossip_hvd.anywhere.sockets.server import Server
from gossip_hvd.anywhere.sockets.streams import HEARTBEATS

# ruff: noqa: F811 - the fixture is imported

SECRET = "a secret that is long enough for a test"

RANK = f"""
import ctypes, resource, socket, sys, time
from gossip_hvd.anywhere.sockets.connect import Mesh
from gossip_hvd.anywhere.sockets.secret import tls_of
from gossip_hvd.anywhere.sockets.server import Server
resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))  # No byte can be written to any file.
server = Server(socket.socket(fileno=int(sys.argv[1])), {JOB}, tls=tls_of({SECRET!r}))
mesh = Mesh(0, {{0: server.address, 1: ("127.0.0.1", int(sys.argv[2]))}}, {JOB}, server)
mesh.exchange_beats()
mesh.wait_for_peers(600, mesh.take_running)
print(flush=True)
ctypes.PyDLL(None).sleep(600)  # Holds the global interpreter lock.
"""


def with_a_busy_peer(stack: ExitStack) -> tuple[Mesh, subprocess.Popen[bytes]]:
    """Rank 1, which cannot be called, and the process of rank 0."""
    nowhere = stack.enter_context(socket.socket())
    nowhere.bind(("127.0.0.1", 0))
    with listener() as theirs:
        addresses = {0: theirs.getsockname(), 1: nowhere.getsockname()}
        command = [sys.executable, "-B", "-c", RANK, f"{theirs.fileno()}", f"{addresses[1][1]}"]
        other = subprocess.Popen(
            command, stdout=subprocess.PIPE, pass_fds=[theirs.fileno()], cwd=ROOT
        )
    stack.enter_context(other)
    stack.callback(other.kill)
    server = Server(listener(), JOB, tls=tls_of(SECRET))
    mesh = stack.enter_context(closing(Mesh(1, addresses, JOB, server, 30 * SLOWER)))
    mesh.exchange_beats()
    assert other.stdout.readline()
    return mesh, other


@pytest.mark.extended
@pytest.mark.slow
def test_a_rank_that_holds_pythons_lock_is_lost_only_once_it_is_stopped(stack) -> None:
    (mesh, other), now = with_a_busy_peer(stack), [0.0]
    member = Membership(mesh.wire(HEARTBEATS), TWO, lambda: now[0], Pace(turn=0.0))
    while now[0] < 4 * Pace().patience:
        now[0] += 0.9 * Pace().patience
        until([mesh], lambda: mesh._running)
        member.poll()
        assert not member.agreeing
    other.send_signal(signal.SIGSTOP)
    os.waitpid(other.pid, os.WUNTRACED)

    def has_begun_a_ballot() -> bool:
        until([member], after(0.3))  # Longer than the time between two beats.
        now[0] += 0.9 * Pace().patience
        return member.agreeing

    until([], has_begun_a_ballot)


@pytest.mark.slow
def test_the_end_of_a_rank_with_a_full_disk_is_confirmed(stack) -> None:
    mesh, other = with_a_busy_peer(stack)
    other.kill()
    until([mesh], lambda: mesh.ended(HEARTBEATS) == {0})


def test_beats_go_on_after_a_reset_and_end_for_an_excluded_rank(stack) -> None:
    ranks, relay = pair(stack)
    for one in ranks:
        one.exchange_beats()
    until(ranks, lambda: all(one._running for one in ranks))
    first = ranks[1]._beats[0]
    relay.break_all()
    until(ranks, lambda: ranks[1]._beats.get(0) not in (None, first))
    assert [one.take_running() for one in ranks] == [{1}, {0}]
    until(ranks, lambda: all(one._running for one in ranks))
    ranks[0].exclude(1)
    until(ranks, lambda: not ranks[1]._beats)


@pytest.mark.parametrize("second", [beat("key", 0, 0), beat("key", 1, 1), beat("other", 0, 1)])
def test_a_repeated_reflected_or_forged_beat_ends_the_connection(second) -> None:
    ours, theirs = socket.socketpair()
    with theirs, closing(BeatReader(Channel(ours), 0, "key")) as reader:
        theirs.sendall(beat("key", 0, 0)[:5])
        assert not reader.read(1.0)
        theirs.sendall(beat("key", 0, 0)[5:])
        assert reader.read(1.0)
        theirs.sendall(second)
        with pytest.raises(ConnectionAbortedError):
            reader.read(1.0)


def test_a_rank_says_that_its_notifier_has_died(stack, caplog) -> None:
    ranks, _ = pair(stack)
    ranks[0]._exit_notifier._socket.shutdown(socket.SHUT_RD)  # It now reads an end of file.
    until(ranks, lambda: caplog.text)
    until(ranks, after(0.6))
    assert caplog.text.count("whether rank 0 runs or has ended has died") == 1


@pytest.mark.slow
def test_the_launcher_asks_its_hosts_without_a_temporary_file(monkeypatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", "/nowhere")
    task = {"programs": [], "names": []}
    (report,) = survey.reports([Host("localhost")], task, 60 * SLOWER).values()
    assert not report.problem
