"""Trainings with ``method="auto"``. As a program of release 0.10.0, it stores them in a folder.

That release's tuner is told which methods to take, so ``main`` runs with no other release.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path
from unittest import mock

import gossip_hvd.torch as hvd
from released.torch_sample import Training

SCHEDULES = {
    "allreduce": {},
    "four_bits": {2: "accurate-4"},
    "gossip": {2: None},
    "before_merge": {2: None, 4: "allreduce"},
}
"""By case, the name of the all-reduce from each round on, or None for gossip."""

STEPS = 4


def main(folder: Path) -> None:
    from gossip_hvd.engine.autotune.method_tuner import MethodTuner

    def after_round(tuner, number):
        if number + 1 in schedule:
            config = next(
                one for one in tuner.state.candidates if one.method == schedule[number + 1]
            )
            tuner._may_gossip = True
            yield from tuner._enter(replace(tuner.state, chosen=config))

    hvd.init(node_size=1)
    for case, schedule in SCHEDULES.items():  # noqa: B007
        with mock.patch.object(MethodTuner, "_after_round", after_round):
            run = Training("auto")
            for _ in range(STEPS):
                run.step()
            hvd.save_checkpoint(folder / case, model=run.model, optimizer=run.optimizer)
    hvd.shutdown()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
