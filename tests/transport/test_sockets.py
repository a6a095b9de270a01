"""Sockets between nodes: messages, connections, and world-wide operations when ranks are lost."""

from __future__ import annotations

import random
import socket
import threading
from collections import defaultdict, deque
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import numpy as np
import pytest
from losses import Job, SimulatedPost, all_agree
from ports import free_port

from gossip_hvd.anywhere.elastic.operations import LastingOperations
from gossip_hvd.anywhere.sockets.connect import connect_all, listen
from gossip_hvd.anywhere.sockets.links import Links, SocketMessage, SocketPost
from gossip_hvd.anywhere.sockets.server import WELCOME, Server, ask
from gossip_hvd.errors import PeerLostError
from gossip_hvd.topology.nodes import Cluster

JOB_NUMBER = 17
"""The number by which ranks of one job recognise each other."""


@pytest.fixture
def links() -> Iterator[list[Links]]:
    """Three ranks of one process, connected over TCP."""
    addresses = [("localhost", free_port()) for _ in range(3)]
    found: dict[int, Links] = {}

    def connect(rank: int) -> None:
        with listen(rank, addresses[rank]) as listener:
            found[rank] = connect_all(rank, addresses, JOB_NUMBER, 30.0, listener)

    threads = [threading.Thread(target=connect, args=(rank,)) for rank in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    yield [found[rank] for rank in range(3)]
    for one in found.values():
        one.close()


def test_ranks_that_do_not_come_are_named() -> None:
    addresses = [("localhost", free_port()) for _ in range(2)]
    with (
        listen(0, addresses[0]) as listener,
        pytest.raises(PeerLostError, match=r"rank 0 has waited 0 s for a connection to ranks 1 "),
    ):
        connect_all(0, addresses, JOB_NUMBER, 0.3, listener)


def finish(wires: list[Any], transfers: list[SocketMessage]) -> None:
    """Poll all wires until all transfers are complete."""
    for _ in range(100000):
        if {len(wire.test(transfers)) for wire in wires} == {len(transfers)}:
            return
    raise AssertionError("a transfer is not complete")


def test_messages_keep_their_order_if_receives_are_posted_late(links: list[Links]) -> None:
    wires = [one.wire(5) for one in links]
    data = [
        np.random.default_rng(i).integers(0, 256, n, np.uint8)
        for i, n in enumerate((3, 0, 1 << 21))
    ]
    buffers = [np.zeros(one.nbytes, np.uint8) for one in data]
    first = wires[0].receive(2, 7, buffers[0])
    sent = [wires[2].send(0, 7, one) for one in data]
    finish(wires, [first])
    late = [wires[0].receive(2, 7, buffer) for buffer in buffers[1:]]
    finish(wires, [*sent, *late])
    for buffer, one in zip(buffers, data, strict=True):
        np.testing.assert_array_equal(buffer, one)


def test_a_message_of_unexpected_size_is_an_error(links: list[Links]) -> None:
    wires = [one.wire(0) for one in links]
    transfer = wires[0].receive(1, 1, np.zeros(4, np.uint8))
    wires[1].send(0, 1, np.zeros(5, np.uint8))
    with pytest.raises(PeerLostError, match="expected 4 bytes from another rank and got 5"):
        finish(wires, [transfer])


def test_a_rank_counts_as_ended_only_after_its_last_message_is_received(links: list[Links]) -> None:
    wires = [one.wire(0) for one in links]
    finish(wires[1:], [wires[1].send(0, 1, np.ones(9, np.uint8))])
    links[1].close()
    for _ in range(30000):
        wires[0].test([])
        if links[0].ended(1):  # Its exit notifier has confirmed it.
            break
        threading.Event().wait(1e-3)
    assert wires[0].ended() == frozenset()
    buffer = np.zeros(9, np.uint8)
    finish(wires[:1], [wires[0].receive(1, 1, buffer)])
    assert buffer.all()
    assert wires[0].ended() == {1}


def test_messages_in_flight_keep_their_values_after_the_wire_is_closed(links: list[Links]) -> None:
    old, new = [one.wire(1) for one in links], [one.wire(2) for one in links]
    data = np.ones(1 << 23, np.uint8)
    old[0].send(1, 0, data)
    new[0].send(1, 0, np.full(5, 3, np.uint8))
    old[0].close()
    data[...] = 2
    buffers = np.zeros(data.size, np.uint8), np.zeros(5, np.uint8)
    handles = [old[1].receive(0, 0, buffers[0]), new[1].receive(0, 0, buffers[1])]
    finish([new[0], new[1]], handles)
    assert (buffers[0] == 1).all()
    assert (buffers[1] == 3).all()


def test_a_post_receives_complete_messages_in_order(links: list[Links]) -> None:
    posts = [SocketPost(one, 9) for one in links]
    posts[1].send(0, b"one")
    posts[1].send(0, b"")
    found: list[Any] = []
    while len(found) < 2:
        links[1].poll()
        if (message := posts[0].receive()) is not None:
            found.append(message)
    assert found == [(1, b"one"), (1, b"")]


def test_a_server_keeps_the_connections_of_accepted_callers_of_its_own_job() -> None:
    address = "localhost", free_port()
    kept: list[Any] = []

    def answer(request: Any) -> dict[str, Any]:
        return {"name": request["name"], WELCOME: request["name"] == "accepted"}

    server = Server(listen(0, address), JOB_NUMBER, answer, lambda request, one: kept.append(one))
    assert ask(address, JOB_NUMBER + 1, {"name": "accepted"}) is None, "another job got an answer"
    found = ask(address, JOB_NUMBER, {"name": "refused"})
    assert found is not None
    assert found[0]["name"] == "refused"
    assert found[1].socket.fileno() == -1, "the connection is still open"
    found = ask(address, JOB_NUMBER, {"name": "accepted"})
    assert found is not None
    found[1].socket.sendall(b"hello")
    while not kept:
        threading.Event().wait(0.01)
    assert kept[0].socket.recv(5) == b"hello"
    for one in (*kept, found[1]):
        one.socket.close()
    server.close()
    assert ask(address, JOB_NUMBER, {"name": "accepted"}) is None, "a closed server has answered"


def test_a_connection_can_be_added_later(links: list[Links]) -> None:
    with socket.create_server(("localhost", 0)) as server:
        one_end = socket.create_connection(server.getsockname())
        other_end, _ = server.accept()
    links[0].add(9, one_end)
    new = Links(9, {0: other_end})
    data = np.arange(9, dtype=np.uint8)
    buffer = np.zeros(9, np.uint8)
    wires = [links[0].wire(1), new.wire(1)]
    finish(wires, [wires[1].send(0, 3, data), wires[0].receive(9, 3, buffer)])
    np.testing.assert_array_equal(buffer, data)
    new.close()


# Operations --------------------------------------------------------------------------------------


def results(seed: int) -> dict[int, list[Any]]:
    """The results of six operations on each remaining rank, while other ranks are lost."""
    draw = random.Random(seed)
    job = Job(seed, Cluster.grouped(4, 1))
    in_flight: defaultdict[tuple[int, int], deque[bytes]] = defaultdict(deque)
    posts = {rank: SimulatedPost(rank, job, in_flight) for rank in job.members}
    operations = {
        rank: LastingOperations(posts[rank], member)  # type: ignore[arg-type]
        for rank, member in job.members.items()
    }
    found: dict[int, list[Any]] = {rank: [] for rank in job.members}
    handles: dict[int, Any] = {}
    fault_turns = sorted(draw.randrange(150) for _ in range(draw.randint(1, 3)))
    for _ in range(3000):
        while fault_turns and fault_turns[0] <= job.now:
            fault_turns.pop(0)
            job.end(draw.choice(job.living))
        job.run_turn()
        for rank in draw.sample(job.living, len(job.living)):
            operations[rank].poll()
            if rank in handles and handles[rank].done:
                found[rank].append(handles.pop(rank).wait()[0].tolist())
            if rank not in handles and len(found[rank]) < 6:
                value = np.array([2.0**rank])
                kind = ("allreduce", "allgather")[len(found[rank]) % 2]
                extra = {"op": "sum"} if kind == "allreduce" else {}
                handles[rank] = operations[rank].submit(kind, "same name", [value], [(1,)], **extra)
        complete = all(len(found[rank]) == 6 for rank in job.living)
        if not fault_turns and all_agree(job) and complete:
            return {rank: found[rank] for rank in job.living}
    raise AssertionError(f"seed {seed}: {found}")


@pytest.mark.extended
def test_operations_have_equal_results_on_all_remaining_ranks() -> None:
    jobs_with_different_sums = 0
    for seed in range(12):
        of_ranks = list(results(seed).values())
        assert all(one == of_ranks[0] for one in of_ranks), f"seed {seed}: {of_ranks}"
        sums = of_ranks[0][::2]
        jobs_with_different_sums += len({str(one) for one in sums}) > 1
    assert jobs_with_different_sums, "no rank was lost between two sums"


def test_a_message_that_its_socket_does_not_take_wakes_an_idle_thread() -> None:
    ours, unread = socket.socketpair()
    with unread, closing(Links(0, {1: ours})) as links:
        links.poll()
        idle = threading.Thread(target=links.wait_until_busy, args=[1000], daemon=True)
        idle.start()
        links.send(5, 1, 7, np.zeros(3, np.uint8))
        idle.join(0.1)
        assert idle.is_alive()
        links.send(5, 1, 7, np.zeros(1 << 22, np.uint8))
        idle.join(30)
        assert not idle.is_alive()


@pytest.mark.parametrize(("far", "frames"), [(False, 3), (True, 65), (None, 65)])
def test_a_round_has_long_frames_only_on_links_without_latency(links, far, frames) -> None:
    links[0].far = far
    data = np.random.default_rng(0).integers(0, 256, (8 << 20) + 5, np.uint8)
    links[0].wire(5).send(1, 7, data)
    received = links[1].wire(5).receive(0, 7, buffer := np.zeros_like(data))
    while not received.done:
        for one in links:
            one.poll()
    assert np.array_equal(buffer, data)
    assert links[1].moved(5) == frames


def waiting_for_traffic(links: Links) -> threading.Thread:
    """Return a thread that sleeps in ``wait_for_traffic``."""
    links.wait_for_traffic(0)
    thread = threading.Thread(target=links.wait_for_traffic, args=[1000], daemon=True)
    thread.start()
    thread.join(0.1)
    assert thread.is_alive()
    return thread


@pytest.mark.parametrize("event", ["arrival", "unsent bytes", "confirmed end"])
def test_a_thread_that_waits_for_traffic_sleeps_until_there_is_some(event: str) -> None:
    ours, theirs = socket.socketpair()
    with closing(Links(0, {1: ours})) as links, closing(Links(1, {0: theirs})) as peer:
        thread = waiting_for_traffic(links)
        if event == "arrival":
            peer.send(5, 0, 0, np.zeros(3, np.uint8))
        elif event == "unsent bytes":
            links.send(5, 1, 0, np.zeros(1 << 22, np.uint8))
        else:
            links.confirm_end(1)
        thread.join(30)
        assert not thread.is_alive()


def test_a_message_that_another_thread_has_read_counts_as_traffic() -> None:
    ours, theirs = socket.socketpair()
    with closing(Links(0, {1: ours})) as links, closing(Links(1, {0: theirs})) as peer:
        links.wait_for_traffic(0)
        peer.send(5, 0, 0, np.zeros(3, np.uint8))
        links.poll()
        thread = threading.Thread(target=links.wait_for_traffic, args=[1000], daemon=True)
        thread.start()
        thread.join(30)
        assert not thread.is_alive()
        assert links.next_message(5) == (1, bytes(3))
