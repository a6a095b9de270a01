"""Real connections that break between living ranks, ranks that really end, and invalid input."""

from __future__ import annotations

import os
import random
import signal
import socket
import subprocess
import sys
import time
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress

import numpy as np
import pytest
from launch import ROOT, SLOWER
from relay import EOF, RESET, Relay

from gossip_hvd.anywhere.elastic.service import Membership, Pace
from gossip_hvd.anywhere.elastic.view import View
from gossip_hvd.anywhere.sockets import channel, connect, server
from gossip_hvd.anywhere.sockets.connect import BULK_STREAMS, Mesh
from gossip_hvd.anywhere.sockets.links import Links, SocketPost
from gossip_hvd.anywhere.sockets.server import Server, ask
from gossip_hvd.anywhere.sockets.streams import (
    ACK,
    FRAME,
    HEARTBEATS,
    LONG_FRAME,
    SHORT_FRAME,
    Header,
)
from gossip_hvd.errors import PeerLostError
from gossip_hvd.transport.tcp import LINUX_OPTIONS

JOB = 17
TWO = View(0, ((0,), (1,)))


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as one:
        yield one


def listener() -> socket.socket:
    return socket.create_server(("127.0.0.1", 0), backlog=512)


def pair(stack: ExitStack, **options) -> tuple[list[Mesh], Relay]:
    """Two ranks; rank 1 reaches rank 0 through a relay, and rank 0's notifier calls directly."""
    listeners = listener(), listener()
    relay = stack.enter_context(closing(Relay(listeners[0].getsockname()[1], **options)))
    addresses = {0: relay.address, 1: listeners[1].getsockname()}
    ranks = [stack.enter_context(closing(Mesh(r, addresses, JOB, listeners[r]))) for r in (0, 1)]
    until(ranks, lambda: all(len(one.streams(1 - one.rank)) > BULK_STREAMS for one in ranks))
    return ranks, relay


def until(polled, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30 * SLOWER
    while not condition():
        assert time.monotonic() < deadline, "it has not happened"
        for one in polled:
            one.poll()
        time.sleep(1e-3)


def after(seconds: float) -> Callable[[], bool]:
    end = time.monotonic() + seconds
    return lambda: time.monotonic() > end


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize(("seed", "how"), [(0, RESET), (1, EOF)])
def test_no_message_is_lost_or_doubled_while_connections_break(stack, seed, how) -> None:
    draw, (ranks, relay) = random.Random(seed), pair(stack, how=how)
    # Also within a handshake, a header and an acknowledgment.
    relay.lifetime = lambda: draw.choice([200, 3000, 4 * FRAME, 4 * FRAME]) * 2 * draw.random()
    relay.break_all()
    before, generator = relay.broken, np.random.default_rng(seed)
    sizes = generator.choice([0, 1, 300, 9000, FRAME, FRAME + 1, 5 * FRAME + 7], 40)
    sent = [generator.integers(0, 256, size, np.uint8) for size in sizes]
    copies, buffers = [one.copy() for one in sent], [np.zeros_like(one) for one in sent]
    sends = [ranks[i % 2].send(4, 1 - i % 2, i % 3, one) for i, one in enumerate(copies)]
    receives, posted = [], []
    for i, buffer in enumerate(buffers):
        SocketPost(ranks[1], 2).send(0, sent[i].tobytes())
        until(ranks, after(0.002))  # Some receives are posted before their frames, some after.
        receives.append(ranks[1 - i % 2].receive(4, i % 2, i % 3, buffer))

    def complete() -> bool:
        for copy, send in zip(copies, sends, strict=True):
            copy[: copy.size * send.done] = 0  # The buffer is the sender's again.
        posted.extend(iter(SocketPost(ranks[0], 2).receive, None))
        return all(one.done for one in sends + receives) and len(posted) >= len(sent)

    until(ranks, complete)
    assert all(map(np.array_equal, buffers, sent))
    assert posted == [(1, one.tobytes()) for one in sent]
    assert relay.broken - before > 10
    assert not any(one.ended(4) for one in ranks)


def test_a_zero_copy_send_keeps_its_buffer_until_all_frames_have_arrived(stack) -> None:
    (receiver, sender), relay = pair(stack)
    sender.zero_copy = True
    data = np.random.default_rng(0).integers(0, 256, 3 * LONG_FRAME + 5, np.uint8)
    buffer = np.zeros_like(data)
    sent = sender.send(4, 0, 0, data, LONG_FRAME)
    until([sender], after(0.05))
    assert not sent.done
    relay.break_all()
    received = receiver.receive(4, 1, 0, buffer)
    until([sender, receiver], lambda: sent.done)
    assert received.done
    assert np.array_equal(buffer, data)


def connected(stack: ExitStack, streams: int = 1) -> tuple[Links, list[socket.socket]]:
    """Rank 0, and the sockets of a rank 1 that the test plays."""
    links, peers = stack.enter_context(closing(Links(0, {}))), []
    with listener() as one:
        for stream in range(streams):
            peers.append(stack.enter_context(socket.create_connection(one.getsockname())))
            links.add(1, one.accept()[0], stream)
    return links, peers


@pytest.mark.parametrize(
    ("frame_size", "nbytes", "limit"),
    [(SHORT_FRAME, FRAME, SHORT_FRAME), (FRAME, 1, FRAME), (LONG_FRAME, 3 * FRAME, 3 * FRAME)],
)
def test_the_kernel_takes_one_frame_ahead(stack, frame_size, nbytes, limit) -> None:
    links, _ = connected(stack)
    links.send(4, 1, 0, np.zeros(nbytes, np.uint8), frame_size)
    own = links._peers[1].connections[0].socket
    assert own.getsockopt(socket.IPPROTO_TCP, LINUX_OPTIONS["TCP_NOTSENT_LOWAT"]) == limit


def test_a_late_duplicate_does_not_touch_a_buffer_that_was_returned(stack) -> None:
    links, (slow, fast) = connected(stack, 2)
    buffer, frame = np.zeros(4, np.uint8), Header(4, 0, 4, 0, 0).pack() + b"abcd"
    receive = links.receive(4, 1, 0, buffer)
    slow.sendall(frame[:-2])
    until([links], buffer.any)
    fast.sendall(frame)
    until([links], lambda: receive.done)
    buffer[...] = 0
    slow.sendall(frame[-2:] + Header(4, 0, 1, 1, 0).pack() + b"e")
    following = links.receive(4, 1, 0, np.zeros(1, np.uint8))
    until([links], lambda: following.done)
    assert bytes(following.data) == b"e"
    assert not buffer.any()


def members_of(ranks: list[Mesh], clock: Callable[[], float]) -> list[Membership]:
    return [Membership(one.wire(HEARTBEATS), TWO, clock, Pace(isolation=1e9)) for one in ranks]


@pytest.mark.extended
@pytest.mark.parametrize("how", [RESET, EOF])
def test_two_living_nodes_never_both_continue_alone(stack, how, monkeypatch) -> None:
    monkeypatch.setattr(connect, "REVERSE_DELAY", 1e6)  # Only the notifier goes round the relay.
    (ranks, relay), now = pair(stack, how=how), [0.0]
    members = members_of(ranks, lambda: now[0])

    def run(seconds: int, polled: list[Membership]) -> None:
        for _ in range(seconds):
            now[0] += 1
            until(polled, after(0.01))

    for _ in range(3):
        count = len(relay.carried)
        relay.break_all()
        until(members, lambda count=count: len(relay.carried) > count + BULK_STREAMS)
        run(3, members)
    assert [one.view for one in members] == [TWO, TWO]
    relay.refuses = True
    relay.break_all()
    run(20, members)
    assert [one.view.ranks for one in members] == [{0}, {0, 1}]
    # Rank 0 comes to its end alone. If rank 1 learned of it, it would finish the job once more.
    ranks[0].close()
    run(50, members[1:])
    assert members[1].view == TWO
    assert not ranks[1].ended(HEARTBEATS)


RANK = """
import os, socket, sys, time
from gossip_hvd.failures.children import this_is_rank
from gossip_hvd.anywhere.sockets.connect import Mesh
own = socket.socket(fileno=int(sys.argv[1]))
mesh = Mesh(0, {0: own.getsockname(), 1: ("127.0.0.1", int(sys.argv[2]))}, 17, own)
assert not mesh.wait_for_peers(600)
this_is_rank(0)
if not os.fork():  # As the worker of a DataLoader; it outlives the rank.
    os.setsid()
    print(flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
def test_the_higher_of_two_nodes_continues_if_the_other_is_killed(stack) -> None:
    with listener() as theirs:
        addresses = {0: theirs.getsockname(), 1: (own := listener()).getsockname()}
        other = subprocess.Popen(
            [sys.executable, "-Wignore", "-c", RANK, f"{theirs.fileno()}", f"{addresses[1][1]}"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=[theirs.fileno()],
            cwd=ROOT,
            start_new_session=True,
        )
    stack.enter_context(other)
    stack.callback(other.kill)
    mesh = stack.enter_context(closing(Mesh(1, addresses, JOB, own)))
    assert not mesh.wait_for_peers(60 * SLOWER)
    assert other.stdout.readline()
    (member,) = members_of([mesh], lambda: 0.0)
    os.killpg(other.pid, signal.SIGKILL)
    until([member], lambda: member.view.ranks == {1})


def test_only_a_peers_own_notifier_confirms_its_end_and_no_other_process_replaces_it(stack) -> None:
    ranks, relay = pair(stack)
    own = listener()
    with closing(Mesh(1, {0: relay.address, 1: own.getsockname()}, JOB, own)) as second:
        assert second.wait_for_peers(0.3) == [0]
    until(ranks, after(0.2))
    relay.break_all()
    receive = ranks[0].receive(4, 1, 0, np.zeros(1, np.uint8))
    ranks[1].send(4, 0, 0, np.ones(1, np.uint8))
    until(ranks, lambda: receive.done)
    assert not ranks[0].ended(4)
    ranks[1].close()
    until(ranks[:1], lambda: ranks[0].ended(4) == {1})


def test_the_last_message_arrives_although_its_sender_closes_after_a_reset(stack) -> None:
    ranks, relay = pair(stack)
    relay.break_all()
    SocketPost(ranks[0], 1).send(1, b"ready")
    poll = ranks[0].poll
    ranks[0].poll = lambda: (poll(), ranks[1].poll())
    ranks[0].timeout = 30 * SLOWER
    ranks[0].flush(1)
    ranks[0].close()
    assert SocketPost(ranks[1], 1).receive() == (0, b"ready")


def test_over_a_long_link_data_use_all_streams_and_heartbeats_overtake_them(stack) -> None:
    ranks, relay = pair(stack, delay=0.1)
    members = members_of(ranks, time.monotonic)
    data = np.random.default_rng(0).integers(0, 256, 24 << 20, np.uint8)
    buffer, small = np.zeros_like(data), np.zeros(256, np.uint8)
    large = ranks[1].receive(4, 0, 0, buffer)
    request = ranks[1].receive(4, 0, 1, small)
    ranks[0].send(4, 1, 0, data)
    ranks[0].send(4, 1, 1, small.copy())
    until(ranks[1:], lambda: request.done)  # Rank 0 has not even written all of the data.
    assert not large.done
    until(members, lambda: large.done)
    assert np.array_equal(buffer, data)
    assert sum(count >= FRAME for count in relay.carried) == BULK_STREAMS
    # The sender, too, sees that the transfer makes progress.
    members[1].report_moved(ranks[1].moved(4))
    until(members, lambda: members[0].moved() == data.size // FRAME)
    assert [one.view for one in members] == [TWO, TWO]


def test_the_wire_knows_the_round_trip_and_no_buffer_size_is_pinned(stack) -> None:
    links, (peer,) = connected(stack)
    assert 0 < links.wire(4).round_trip < 1
    own = links._peers[1].connections[0].socket
    for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
        sizes = [one.getsockopt(socket.SOL_SOCKET, option) for one in (own, peer)]
        assert sizes[0] == pytest.approx(sizes[1], rel=0.25)


# Invalid input -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "header",
    [
        Header(4, 0, -1, 0, 0),
        Header(4, 0, 1 << 60, 0, 0),
        Header(4, 0, 64, 0, FRAME),
        Header(4, 0, 64, 0, -FRAME),
        Header(4, 0, 64, 0, 1),
        Header(4, 0, 64, -1, 0),
        Header(4, 0, 64, 0, 0, 0),
        Header(4, 0, 1 << 30, 0, 0, 1 << 30),
        Header(ACK, 0, 0, 1 << 60, 0),
    ],
    ids=str,
)
def test_an_invalid_header_closes_its_connection(stack, header, caplog) -> None:
    links, (peer,) = connected(stack)
    peer.sendall(header.pack())
    until([links], lambda: not links.streams(1))
    assert "connection to rank 1, which sent an invalid frame" in caplog.text
    assert not links.ended(4)


def test_a_size_from_the_network_takes_no_memory(stack) -> None:
    links, (peer,) = connected(stack)
    wire = links.wire(4)
    tracemalloc.start()
    stack.callback(tracemalloc.stop)
    peer.sendall(Header(4, 0, 1 << 28, 0, 0).pack())
    until([links], after(0.05))
    receive = wire.receive(1, 0, np.empty(64, np.uint8))
    until([links], lambda: receive.wrong_size)
    assert tracemalloc.get_traced_memory()[1] < 1 << 24
    with pytest.raises(PeerLostError, match=f"expected 64 bytes .* got {1 << 28}"):
        wire.test([receive])


def test_no_caller_delays_another_or_ends_the_server(stack, monkeypatch) -> None:
    monkeypatch.setattr(server, "MAX_CALLERS", 8)
    own = listener()
    address = own.getsockname()
    stack.enter_context(closing(Server(own, JOB, lambda asked: {"is": asked["what"]}, print)))
    nested = b"[" * 50000
    for sent in [
        *[b""] * 12,
        server.encode(JOB, {"what": 1})[:-1],
        b"GET /healthz HTTP/1.1\r\nHost: node\r\n\r\n",
        channel.HEADER.pack(channel.MARK, JOB, -1),
        channel.HEADER.pack(channel.MARK, JOB, 1 << 60),
        channel.HEADER.pack(channel.MARK, JOB, len(nested)) + nested,
        server.encode(JOB, {}),
    ]:
        caller = stack.enter_context(socket.create_connection(address))
        with suppress(OSError):
            caller.sendall(sent and channel.preamble(0, None) + sent)
    long = "x" * 60000
    # Sooner than any of them is dropped for its silence.
    assert ask(address, JOB, {"what": long}, server.CALLER_TIMEOUT / 2)[0] == {"is": long}


def test_silent_callers_do_not_delay_the_start(stack) -> None:
    listeners = listener(), listener()
    addresses = {rank: one.getsockname() for rank, one in enumerate(listeners)}
    for _ in range(20):
        stack.enter_context(socket.create_connection(addresses[0]))
    ranks = [stack.enter_context(closing(Mesh(r, addresses, JOB, listeners[r]))) for r in (0, 1)]
    assert not any(one.wait_for_peers(30.0) for one in ranks)
