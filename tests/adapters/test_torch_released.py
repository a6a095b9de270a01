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


@on_ranks([Job(2)])
def test_a_narrow_wire_goes_on_with_its_old_cells_also_after_the_next_save(me: Rank) -> None:
    first, second = Training("int8"), Training("int8")
    with stored_by("893e9b9") as folder:
        hvd.restore(folder / "torch/int8", model=first.model, optimizer=first.optimizer)
    second.optimizer.gossip.load_state_dict(first.optimizer.gossip.state_dict())
    for gossip in (first.optimizer.gossip, second.optimizer.gossip):
        gossip.drain()
        cells = gossip.engine.seat.grid("segments").cells
        assert max(cell.nbytes for cell in cells) == gossip.options.chunk_bytes
