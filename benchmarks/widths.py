"""How far apart replicas stay if their weights travel in fewer bits.

    python -m benchmarks.widths [--seeds 3] [--rounds 300] [--save widths]

Eight nodes meet one random peer in each round (``crossover`` with ``peers="shift"``). The weights
are random numbers of variance 1. A step adds random numbers of a given size, which are independent
on all nodes. A figure is the disagreement Ξ, relative to that of float32 with the same numbers: the
root of the mean square over the second half of the rounds, then mean ± standard deviation over
seeds. Every row of ``ROW`` values has a lattice of its own, so one run has a part for each size.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression.modulo import ROW, WIDTHS, rows_of
from gossip_hvd.methods import Crossover
from gossip_hvd.simulate import VectorSimulation

RESULTS = Path(__file__).parent / "results"
NODES = 8
TIMINGS = ("atc", "awc")
WIRES = (None, "bfloat16", "float16", *WIDTHS)
SIZES = (1e-4, 3e-4, 1e-3, 3e-3, 1e-2)
"""What one step adds, in parts of the weights' size."""

PART = ROW
"""Values for each size."""

ELEMENTS = PART * len(SIZES)


def measure(seed: int, rounds: int) -> tuple[Array, Array]:
    """Run every timing and wire with the same random numbers.

    Returns:
        The disagreement, shape (timings, wires, sizes), and the share of values that travelled in
        full, shape (timings, wires), both over the second half of the rounds.
    """
    random = np.random.default_rng(seed)
    start = random.standard_normal(ELEMENTS, np.float32)
    scale = np.repeat(np.array(SIZES, np.float32), PART)
    runs = [[_simulation(timing, wire, seed) for wire in WIRES] for timing in TIMINGS]
    squares, before = np.zeros((len(TIMINGS), len(WIRES), len(SIZES))), _sent(runs)
    for run in (run for row in runs for run in row):
        run.values()[...] = start
    for number in range(rounds):
        if number == rounds // 2:
            squares[...], before = 0, _sent(runs)
        added = scale * random.standard_normal((NODES, ELEMENTS), np.float32)
        for place in np.ndindex(squares.shape[:2]):
            run = runs[place[0]][place[1]]
            run.values()[...] += added
            run.step()
            apart = run.values().var(axis=0, dtype=np.float64)
            squares[place] += apart.reshape(len(SIZES), -1).sum(axis=1)
    late = rounds - rounds // 2
    more = (_sent(runs) - before) / (NODES * late) - [_least(wire) for wire in WIRES]
    return np.sqrt(squares / late), more / (4 * ELEMENTS)


def _simulation(timing: str, wire: str | None, seed: int) -> VectorSimulation:
    options = {"timing": timing, "wire_dtype": wire, "seed": seed, "slots": ()}
    return VectorSimulation.of_vector(NODES, Crossover(peers="shift"), ELEMENTS, **options)


def _sent(runs: list[list[VectorSimulation]]) -> Array:
    return np.array([[run.sent.sum() for run in row] for row in runs])


def _least(wire: str | None) -> int:
    """Bytes that a node sends in a round if its peer can read every row."""
    if wire in WIDTHS:
        return WIDTHS[wire].nbytes(ELEMENTS) + -(-rows_of(ELEMENTS) // 8)
    return ELEMENTS * (2 if wire else 4)


def table(ratios: Array, full: Array) -> str:
    """A Markdown table; ``ratios`` and ``full`` have the seeds as first axis."""
    sizes = " | ".join(f"{size:g}" for size in SIZES)
    lines = [f"| | {sizes} | rows in full |", "|---|" + "--:|" * (len(SIZES) + 1)]
    for t, timing in enumerate(TIMINGS):
        for w, wire in enumerate(WIRES[1:], 1):
            found = ratios[:, t, w]
            cells = [f"{m:.2f} ±{s:.2f}" for m, s in zip(found.mean(0), found.std(0), strict=True)]
            cells.append(f"{100 * full[:, t, w].mean():.2f} %" if wire in WIDTHS else "–")
            lines.append(f"| {timing.upper()}, {wire} | " + " | ".join(cells) + " |")
    return "\n".join(lines)


def plot(ratios: Array, path: Path) -> None:
    """A panel for each timing, a line for each wire."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, panels = pyplot.subplots(1, 2, figsize=(10, 4.2), sharey=True, layout="constrained")
    for t, (axes, timing) in enumerate(zip(panels, TIMINGS, strict=True)):
        for w, wire in enumerate(WIRES[1:], 1):
            found = ratios[:, t, w]
            # Lines that coincide stay visible, as each is thinner than those below it.
            style = {"marker": "o", "markersize": 12 - 2 * w, "linewidth": 6 - w}
            axes.errorbar(SIZES, found.mean(0), found.std(0), label=wire, **style)
        axes.axhline(1, color="black", linestyle=":", label="float32")
        axes.set(xscale="log", yscale="log", title=timing.upper())
        axes.set_xlabel("what one step adds, in parts of the weights' size")
        axes.set_yticks([1, 2, 5, 10, 20], ["1", "2", "5", "10", "20"])
        axes.minorticks_off()
        axes.grid(alpha=0.3)
    panels[0].set_ylabel("disagreement, relative to float32")
    panels[1].legend(frameon=False)
    figure.savefig(path, dpi=130)
    pyplot.close(figure)


def main() -> None:
    """Print the table and save the picture."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=300)
    parser.add_argument("--save", default="widths", metavar="STEM")
    asked = parser.parse_args()
    apart, full = map(
        np.array, zip(*(measure(s, asked.rounds) for s in range(asked.seeds)), strict=True)
    )
    ratios = apart / apart[:, :, :1]
    print(table(ratios, full))
    RESULTS.mkdir(parents=True, exist_ok=True)
    plot(ratios, RESULTS / f"{asked.save}.png")


if __name__ == "__main__":
    main()
