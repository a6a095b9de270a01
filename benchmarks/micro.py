"""The time of a round on one rank without the wire: planning it, and mixing what has arrived.

    python -m benchmarks.micro [--json]

Planning: microseconds for a node to plan its own transfers of a round, for 16 segments. Mixing: the
bandwidth of reading and writing each value once, compared with ``memcpy`` of the same array; median
of the repeats. Messages of 8 and 4 bits: the same. One thread, as in all work of a rank.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import ml_dtypes
import numpy as np

from benchmarks.micro_planning import SIZES, measure
from gossip_hvd.buffer.mixing import combine
from gossip_hvd.compression.codec import Side
from gossip_hvd.compression.modulo import WIDTHS, rows_of
from gossip_hvd.methods import method_of

MEGABYTES = (1, 17, 34)
REPEATS = 9


def planning(segments: int = 16) -> dict[str, dict[int, tuple[float, float] | None]]:
    """Least and median microseconds for one call of ``Method.plan``, by method and nodes."""
    methods = {
        f"crossover {peers}": method_of("crossover", peers=peers)
        for peers in ("fair", "uniform", "shift", "unfair")
    }
    methods["gossip one_peer_exponential"] = method_of("gossip")
    methods["gossip ring"] = method_of("gossip", topology="ring")

    def planner(method: Any) -> Callable[[int, int], object]:
        states = {n: method.start(n, segments, 7) for n in SIZES}
        return lambda n, number: method.plan(states[n], number, 1)

    return {name: {n: measure(planner(m), n, 200, 5) for n in SIZES} for name, m in methods.items()}


def mixing(megabytes: int) -> dict[str, float]:
    """Gigabytes a second of memcpy, mixing and narrow messages, for an array of that size."""
    n = megabytes * 1_000_000 // 4
    rng = np.random.default_rng(0)
    now, other, third = (rng.random(n, np.float32) for _ in range(3))
    short, shorter = now.astype(ml_dtypes.bfloat16), other.astype(ml_dtypes.bfloat16)
    return {
        "memcpy": _bandwidth(2, now, lambda: np.copyto(third, now)),
        "fresh float32": _bandwidth(3, now, lambda: combine(now, now, [other], [0.5], now)),
        "late float32": _bandwidth(4, now, lambda: combine(now, other, [third], [0.5], now)),
        "late bfloat16": _bandwidth(3, now, lambda: combine(now, short, [shorter], [0.5], now)),
        **narrow(now),
    }


def narrow(values: np.ndarray) -> dict[str, float]:
    """Gigabytes a second of writing and reading messages of 8 and 4 bits, counted as for memcpy."""
    values = values[: values.size // 8 * 8].copy()
    distances = np.full(rows_of(values.size), 1e-3, np.float32)
    got = np.empty_like(values)
    found = {}
    for name in ("int8", "int4"):
        width = WIDTHS[name]
        message = np.empty(width.nbytes(values.size), np.uint8)
        do_write = partial(width.encode, values, message, Side(128, 0, values, distances))
        do_read = partial(width.decode, message, Side(128, 0, values, distances.copy(), got))
        found[f"write {name}"] = _bandwidth(2, values, do_write)
        found[f"read {name}"] = _bandwidth(2, values, do_read)
    return found


def _bandwidth(streams: float, array: np.ndarray, run: Callable[[], object]) -> float:
    seconds = []
    for _ in range(REPEATS):
        begin = time.perf_counter()
        run()
        seconds.append(time.perf_counter() - begin)
    return streams * array.nbytes / statistics.median(seconds) / 1e9


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--json", action="store_true", help="print JSON instead of tables")
    args = parser.parse_args()
    results = {"planning_us": planning(), "mixing_gb_s": {mb: mixing(mb) for mb in MEGABYTES}}
    if args.json:
        print(json.dumps(results, indent=1))
        return
    print(f"{'planning, µs a round':32}" + "".join(f"{f'n={n}: least, median':>24}" for n in SIZES))
    for name, row in results["planning_us"].items():
        costs = (f"{c[0]:10.0f} {c[1]:10.0f}" if c else "refused" for c in row.values())
        print(f"{name:32}" + "".join(f"{cost:>24}" for cost in costs))
    print(f"\n{'mixing, GB/s (of memcpy)':32}" + "".join(f"{f'{mb} MB':>24}" for mb in MEGABYTES))
    for kind in next(iter(results["mixing_gb_s"].values())):
        rates = [(row[kind], row["memcpy"]) for row in results["mixing_gb_s"].values()]
        print(f"{kind:32}" + "".join(f"{f'{r:.1f} ({r / m:.2f})':>24}" for r, m in rates))


if __name__ == "__main__":
    main()
