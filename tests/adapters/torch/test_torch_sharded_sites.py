"""With sites a model is sharded inside each machine, and trains like an unsharded one."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from test_torch_sharded import ADAM, Run, a_folder, compare, fsdp2, fully, partly, tensor_parallel

import gossip_hvd.torch as hvd

pytestmark = [pytest.mark.large_model, pytest.mark.release]

SITES = Job(6, "auto", 2, sites="0,1,4,5;2,3")
"""Sites of two machines and of one."""


@fsdp2
@on_ranks([SITES])
def test_weights_and_bytes_are_those_of_the_unsharded_run(me: Rank):
    def twice(run):
        run.loss().backward()
        (run.loss() + run.loss()).backward()

    assert hvd.node_mesh().mesh.tolist() == [me.rank // 2 * 2, me.rank // 2 * 2 + 1]
    compare(me, partly, make=ADAM, atol=2e-5, timing="delayed")
    compare(me, fully, twice, method="allreduce", more=0.3)
    compare(me, tensor_parallel, reader=me.rank // 2)


@fsdp2
@on_ranks([SITES])
def test_merges_broadcasts_and_checkpoints(me: Rank):
    def frozen(model):
        model.net.blocks[0].requires_grad_(False)
        fully(model)

    new = partial(Run, frozen, method="none")
    run, again = new(seed=me.node).train(1), new(seed=5)
    weights, state = run.weights(), run.state()
    mean = hvd.allreduce(weights)
    with a_folder(me) as folder:
        own = f"{folder}/{me.rank // 2}"
        hvd.save_checkpoint(own, model=run.model, optimizer=run.optimizer)
        for merge, expected in ((True, mean), (False, weights)):
            hvd.restore(own, model=again.model, optimizer=again.optimizer, merge=merge)
            torch.testing.assert_close(again.weights(), expected)
    hvd.average_parameters(run.model)
    torch.testing.assert_close(run.weights(), mean)
    hvd.broadcast_parameters(again.model.state_dict(), root_rank=5)
    hvd.broadcast_optimizer_state(again.optimizer, root_rank=5)
    assert torch.equal(again.weights(), hvd.broadcast(weights, 5))
    assert torch.equal(again.state(), hvd.broadcast(state, 5))
