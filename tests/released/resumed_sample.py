"""Jobs that older releases have begun. As a program, it resumes them and stores them again."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np

import gossip_hvd.torch as hvd
from released import stored_by
from released.torch_sample import EXTRA, Training

BEGUN_BY = {
    "quasi_global": "fc6f948",
    "quasi_global_adam": "fc6f948",
    "int8": "893e9b9",
    "sparse": "a6fd7a7",
}
"""Up to 3b2bb46, these jobs kept the momentum's place, the chunks or the rule of their release."""

if __name__ == "__main__":
    hvd.init(node_size=1)
    for case, release in BEGUN_BY.items():
        run = Training(case)
        with stored_by(release) as older:
            hvd.restore(older / "torch" / case, model=run.model, optimizer=run.optimizer)
        run.step()
        folder = Path(sys.argv[1], case)
        hvd.save_checkpoint(folder, model=run.model, optimizer=run.optimizer, extra=EXTRA)
        np.save(folder / f"next{hvd.rank()}.npy", run.step())
        run.optimizer.gossip.drain()
    hvd.shutdown()
