"""Times a Keras ResNet with batch norm to Horovod's accuracy on Fashion-MNIST; needs root.

    python -m benchmarks.keras_images

Both libraries run under ``horovodrun`` on four hosts, with the same data, seed and schedule of the
learning rate. The clock runs for all of ``fit``, so it includes tracing and the final merge. If our
test accuracy is lower after equal steps, a further run has a longer schedule.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from benchmarks.race.contenders import TUNED, Contender
from benchmarks.race.launch import environment_of, horovodrun
from benchmarks.race.saving import ROOT, add_save
from benchmarks.testbed import Testbed, exit_on_sigterm, refusal
from gossip_hvd.analysis.simulation.problems.fashion import fashion_samples
from tools.tables import markdown

HOSTS, LONGER = 4, 1.2
NAMES = {"horovod": "Horovod", "gossip_hvd": "our default"}


def train(bed: Testbed, library: str, steps: int) -> dict[str, Any]:
    """Run one job, and return its seconds and test accuracy."""
    contender = Contender(library, "keras_images", env=TUNED if library == "horovod" else {})
    program = [sys.executable, "-m", f"benchmarks.race.programs.{contender.program}"]
    with tempfile.TemporaryDirectory(prefix="keras-") as folder:
        out = Path(folder, "result.json")
        command = [*horovodrun(bed, 1), *program, library, f"{steps}", f"{out}"]
        bed.run(command, env=environment_of(contender, bed), cwd=ROOT, timeout=1800, check=True)
        return {"library": library, "steps": steps, **json.loads(out.read_text())}


def table(runs: Iterable[dict[str, Any]]) -> str:
    """Return a row for each run."""
    rows = (
        [
            NAMES[one["library"]],
            f"{one['steps']}",
            f"{one['seconds']:.0f}",
            f"{one['accuracy']:.2%}",
        ]
        for one in runs
    )
    return markdown(["library", "steps", "seconds", "test accuracy"], rows)


def main() -> str | None:
    """Measure; returns why it could not."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.keras_images", description=__doc__)
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--rate", default="50mbit")
    add_save(parser, "keras_images")
    given = parser.parse_args()
    if reason := refusal():
        return reason
    fashion_samples()  # The hosts cannot download them.
    with Testbed(HOSTS, given.rate, name="keras", network=61, burst=32_000) as bed:
        runs = [train(bed, library, given.steps) for library in NAMES]
        if runs[1]["accuracy"] < runs[0]["accuracy"]:
            runs.append(train(bed, "gossip_hvd", round(LONGER * given.steps)))
    print(table(runs))
    if given.save:
        given.save.write({"rows": runs})
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
