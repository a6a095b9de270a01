"""Every wire keeps the contract of ``transport.Wire``: MPI, the sockets, and the simulated one."""

from __future__ import annotations

import socket
import time
from contextlib import ExitStack, closing

import numpy as np
import pytest
from launch import SLOWER
from ranks import Job, on_ranks

from gossip_hvd.anywhere.sockets.connect import Mesh
from gossip_hvd.anywhere.sockets.secret import tls_of
from gossip_hvd.anywhere.sockets.server import Server
from gossip_hvd.errors import PeerLostError
from gossip_hvd.transport import mpi
from gossip_hvd.transport.simulated import Switchboard

# A check is the program of one of two ranks. It yields the handles that it waits for.


def content(sender, number, size):
    return np.random.default_rng([sender, number]).integers(0, 256, size, np.uint8)


def order_is_kept_within_a_tag(wire):
    peer, sizes = 1 - wire.rank, [1 << 21, 1, 0, 70_000, 9, 9]
    sends = [wire.send(peer, i % 2, content(wire.rank, i, n)) for i, n in enumerate(sizes)]
    buffers = [np.zeros(size, np.uint8) for size in sizes]
    yield [wire.receive(peer, 1, buffer) for buffer in buffers[1::2]]  # The other tag may wait.
    yield sends + [wire.receive(peer, 0, buffer) for buffer in buffers[::2]]
    for i, buffer in enumerate(buffers):
        assert np.array_equal(buffer, content(peer, i, buffer.size))


def a_reported_send_gives_its_buffer_back(wire):
    data = content(0, 0, 1 << 22) * np.uint8(wire.rank == 0)
    yield [wire.receive(0, 3, data) if wire.rank else wire.send(1, 3, data)]
    assert np.array_equal(data, content(0, 0, 1 << 22))
    data[...] = 0
    assert wire.backlog() >= 0 <= wire.round_trip
    assert wire.fragment == 0


def a_short_message_is_an_error(wire):
    if wire.rank:
        with pytest.raises(PeerLostError, match="5 bytes"):
            yield [wire.receive(0, 4, np.zeros(5, np.uint8))]
    else:
        wire.send(1, 4, np.zeros(4, np.uint8))  # It need not ever complete.
        yield []


CHECKS = [
    order_is_kept_within_a_tag,
    a_reported_send_gives_its_buffer_back,
    a_short_message_is_an_error,
]


def run(check, wires):
    """Alternate between the ranks that this process has, until all are at their end."""
    programs = {wire: (check(wire), []) for wire in wires}
    deadline = time.monotonic() + 30 * SLOWER
    while programs:
        assert time.monotonic() < deadline
        for wire in wires:
            program, handles = programs.get(wire, (None, []))
            try:
                try:
                    for position in sorted(wire.test(handles), reverse=True):
                        del handles[position]
                except PeerLostError as error:
                    program.throw(error)
                if program and not handles:
                    handles += next(program)
            except StopIteration:
                del programs[wire]


@pytest.mark.parametrize("check", CHECKS)
def test_the_simulated_wire(check) -> None:
    board = Switchboard(2, seed=1)
    run(check, [board.wire(0), board.wire(1)])


@pytest.mark.extended
@pytest.mark.parametrize("secret", [None, "a secret of the test's own job"])
def test_sockets(secret) -> None:
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
    addresses = dict(enumerate(one.getsockname() for one in listeners))
    with ExitStack() as stack:
        servers = [Server(one, 0, tls=secret and tls_of(secret)) for one in listeners]
        ranks = [stack.enter_context(closing(Mesh(r, addresses, 0, servers[r]))) for r in (0, 1)]
        for channel, check in enumerate(CHECKS, 1):
            run(check, [one.wire(channel) for one in ranks])


@on_ranks([Job(2)])
def test_mpi(me) -> None:
    comm = mpi.start().COMM_WORLD.Dup()
    for check in CHECKS:
        run(check, [mpi.MpiWire(comm)])
    comm.Free()
