"""Counts the files, classes and lines of the package that a training step passes through.

    python benchmarks/step_path.py [--timing delayed] [--wire-dtype int8] [--list]

It sets up a ``Simulation`` of four nodes with two ranks each and takes three steps of ``crossover``
under ``sys.setprofile``. A file counts if one of its functions runs; imports do not count. So this
is the engine with its method, topology, buffer and transport. The simulator and its wire stand in
for the framework's adapter, the job and MPI, which are not counted. Another release is counted by
putting it on PYTHONPATH.
"""

from __future__ import annotations

import argparse
import ast
import sys
from pathlib import Path
from types import FrameType

import gossip_hvd
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.methods import method_of
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

PACKAGE = Path(gossip_hvd.__file__).parent
SIZES = (100_000, 100, 300, 50_000)


def train(timing: str, wire_dtype: str | None) -> None:
    """The set-up and three steps."""
    fields = [Field(f"p{i}", "float32", size, 4, f"{i // 2}") for i, size in enumerate(SIZES)]
    made = Cluster.grouped(8, 2), method_of("crossover"), Layout.blocks(fields)
    simulation = Simulation(*made, timing=timing, wire_dtype=wire_dtype)
    for _ in range(3):
        simulation.train(lambda node, weights: weights - node, lambda arrays: None, rate=0.1)


def main() -> None:
    """Print the counts."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--timing", default="backward")
    parser.add_argument("--wire-dtype")
    parser.add_argument("--list", action="store_true", help="name the files")
    asked = parser.parse_args()
    called: dict[str, set[int]] = {}

    def note(frame: FrameType, event: str, _: object) -> None:
        code = frame.f_code
        if event == "call" and code.co_filename.startswith(f"{PACKAGE}"):
            called.setdefault(code.co_filename, set()).add(code.co_firstlineno)

    sys.setprofile(note)
    try:
        train(asked.timing, asked.wire_dtype)
    finally:
        sys.setprofile(None)

    defined = run = lines = 0
    for name, starts in sorted(called.items()):
        text = Path(name).read_text()
        classes = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.ClassDef)]
        defined += len(classes)
        run += sum(any(c.lineno <= at <= (c.end_lineno or 0) for at in starts) for c in classes)
        lines += text.count("\n")
        if asked.list:
            print(Path(name).relative_to(PACKAGE))
    stand_ins = sum("simulat" in name.removeprefix(f"{PACKAGE}") for name in called)
    print(f"{len(called)} files, of which {stand_ins} are the simulator's; {lines} lines")
    print(f"{defined} classes in these files, of which {run} run a method")


if __name__ == "__main__":
    main()
