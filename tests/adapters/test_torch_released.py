"""From a checkpoint of every release, the next step gives the weights that it gave then."""

from __future__ import annotations

from unittest.mock import patch

import numpy as np
import torch
from rank import Rank
from ranks import Job, on_ranks
from released import RELEASES, stored_by
from released.torch_sample import EXTRA, Training

import gossip_hvd.torch as hvd
from gossip_hvd.checkpoint.merge import log


@on_ranks([Job(2)])
def test_checkpoints_of_every_release_keep_their_meaning(me: Rank) -> None:
    for release in RELEASES:
        with stored_by(release) as folder:
            for case in sorted((folder / "torch").iterdir()):
                run = Training(case.name)
                found = hvd.restore(case, model=run.model, optimizer=run.optimizer)
                assert found is not None
                assert torch.equal(found.extra, EXTRA)
                error = np.abs(run.step() - np.load(case / f"next{me.rank}.npy")).max()
                run.optimizer.gossip.drain()
                assert max(me.gather(error)) < 1e-6, (release, case.name, error)


@on_ranks([Job(2)])
def test_a_merge_says_if_the_momentum_had_another_meaning(me: Rank) -> None:
    for release in RELEASES:
        run = Training("quasi_global")
        with stored_by(release) as folder, patch.object(log, "warning") as warning:
            case = folder / "torch/quasi_global"
            hvd.restore(case, model=run.model, optimizer=run.optimizer, merge=True)
        said = "outside of the optimizer" in str(warning.call_args_list)
        assert said == (release == RELEASES[0] and me.rank == 0)
