"""Trainings with ``method="auto"`` in each of its methods. As a program, it stores them."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
from scripted import scripted

import gossip_hvd.torch as hvd
from released.torch_sample import Training

SCHEDULES = {
    "host": {0: "host"},
    "allreduce": {0: "allreduce"},
    "four_bits": {0: "host", 2: "accurate-4"},
    "gossip": {0: "host", 2: "gossip"},
    "in_flight": {0: "host", 2: "gossip-delayed-int4"},
    "before_merge": {0: "host", 2: "gossip", 4: "allreduce"},
}
"""By case, the method from each round on; see ``scripted``."""

STEPS = 4


def main(folder: Path) -> None:
    hvd.init(node_size=1)
    for case, schedule in SCHEDULES.items():
        with scripted(schedule):
            run = Training("auto")
            for _ in range(STEPS):
                run.step()
            hvd.save_checkpoint(folder / case, model=run.model, optimizer=run.optimizer)
            np.save(folder / case / f"next{hvd.rank()}.npy", run.step())
            run.optimizer.gossip.drain()
    hvd.shutdown()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
