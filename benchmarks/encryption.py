"""Measures the rate at which the sockets take a whole core, with TLS and without.

    python -m benchmarks.encryption --megabytes 1000

Two ranks in one thread exchange bytes over loopback, in both directions. Half of the thread's
processor time is that of one rank, which sends and receives; so other programs hardly matter.
"""

from __future__ import annotations

import argparse
import socket
import statistics
import time
from contextlib import ExitStack, closing

import numpy as np

from gossip_hvd.anywhere.sockets.channel import Tls
from gossip_hvd.anywhere.sockets.connect import BULK_STREAMS, Mesh
from gossip_hvd.anywhere.sockets.secret import new_secret, tls_of
from gossip_hvd.anywhere.sockets.server import Server

MESSAGE = 1 << 22


def gigabits_per_second(tls: Tls | None, messages: int) -> float:
    """Return what a rank sends, and receives at the same time, in a second of one core."""
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
    addresses = dict(enumerate(one.getsockname() for one in listeners))
    data, buffer = np.ones(MESSAGE, np.uint8), np.ones(MESSAGE, np.uint8)
    with ExitStack() as stack:
        ranks = [
            stack.enter_context(closing(Mesh(rank, addresses, 0, Server(one, 0, tls=tls))))
            for rank, one in enumerate(listeners)
        ]
        while any(len(one.streams(1 - one.rank)) <= BULK_STREAMS for one in ranks):
            time.sleep(0.01)
        began = time.thread_time()
        for _ in range(messages):
            transfers = [one.receive(1, 1 - one.rank, 0, buffer) for one in ranks]
            transfers += [one.send(1, 1 - one.rank, 0, data) for one in ranks]
            while not all(transfer.done for transfer in transfers):
                for one in ranks:
                    one.poll()
        return 8e-9 * messages * MESSAGE / ((time.thread_time() - began) / 2)


def main() -> None:
    """Print the medians of some alternating runs."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=float, default=1000, help="each way, in a run")
    parser.add_argument("--repeats", type=int, default=5)
    asked = parser.parse_args()
    messages, kinds = max(1, round(asked.megabytes * 1e6 / MESSAGE)), (None, tls_of(new_secret()))
    runs = [[gigabits_per_second(tls, messages) for tls in kinds] for _ in range(asked.repeats)]
    plain, encrypted = map(statistics.median, zip(*runs, strict=True))
    print(f"Gbit/s each way on one core: {plain:.1f} without TLS, {encrypted:.1f} with TLS")


if __name__ == "__main__":
    main()
