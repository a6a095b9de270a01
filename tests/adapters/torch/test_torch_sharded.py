"""Models that are sharded inside a node train like unsharded ones; real ranks, with gloo."""

from __future__ import annotations

import contextlib
import logging
import shutil
import tempfile
from functools import partial
from unittest import mock

import pytest
import torch
from gpu.stand_in import a_card
from installed import has, needs
from pretended_nccl import pretended_nccl
from rank import Rank
from ranks import Job, on_ranks
from slow_link import slow_link
from torch import distributed as dist
from torch import nn
from torch.utils.checkpoint import checkpoint

import gossip_hvd.torch as hvd
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.torch.core.groups.mesh import BACKENDS

pytestmark = pytest.mark.large_model

if has("torch", "2.6"):
    from torch.distributed import checkpoint as dcp
    from torch.distributed import fsdp
    from torch.distributed.checkpoint import state_dict
    from torch.distributed.tensor import DTensor, Shard, parallel

fsdp2 = needs("torch", "2.6", "FSDP2")
log = logging.getLogger("gossip_hvd")
NODES = [Job(4, "auto", 2)]
SGD = partial(torch.optim.SGD, lr=0.02, momentum=0.9)
ADAM = partial(torch.optim.AdamW, lr=1e-4, eps=1e-4)


class Net(nn.Module):
    """Uneven shards, an empty one in the head, and a scalar behind the sharded modules."""

    def __init__(self, recompute=None):
        super().__init__()
        self.stem, self.norm, self.head = nn.Linear(5, 131), nn.LayerNorm(131), nn.Linear(131, 1)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Linear(131, 258), nn.Tanh(), nn.Linear(258, 131)) for _ in range(2)
        )
        self.recompute = recompute

    def forward(self, x):
        x = self.stem(x)
        for block in self.blocks:
            plain = self.recompute is None
            x = x + (block(x) if plain else checkpoint(block, x, use_reentrant=self.recompute))
        return self.head(self.norm(x)).tanh()


class Scaled(nn.Module):
    def __init__(self, **options):
        super().__init__()
        self.net, self.gain = Net(**options), nn.Parameter(torch.tensor(0.2))

    def forward(self, x):
        return self.net(x) * self.gain


def unsharded(model):
    pass


def fully(model, **options):
    for module in (*model.net.blocks, model.net):
        fsdp.fully_shard(module, mesh=hvd.node_mesh(), **options)


def partly(model):
    for module in model.net.blocks:
        fsdp.fully_shard(module, mesh=hvd.node_mesh())


def tensor_parallel(model):
    for block in model.net.blocks:
        plan = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
        parallel.parallelize_module(block, hvd.node_mesh(), plan)
    # Its gradients are partial sums.
    norm = parallel.SequenceParallel(sequence_dim=0)
    parallel.parallelize_module(model.net.norm, hvd.node_mesh(), norm)
    model.net.norm.register_forward_pre_hook(
        lambda _, x: DTensor.from_local(x[0], hvd.node_mesh()).redistribute(placements=[Shard(0)]),
        prepend=True,
    )
    model.net.norm.register_forward_hook(lambda _, __, y: y.full_tensor())


class Run:
    def __init__(self, shard, make=SGD, reader=None, recompute=None, seed=0, **options):
        torch.manual_seed(seed)
        self.model = Scaled(recompute=recompute)
        shard(self.model)
        named = self.model.named_parameters()
        self.optimizer = hvd.DistributedOptimizer(make(self.model.parameters()), named, **options)
        self.gossip, self.batches = self.optimizer.gossip, 0
        self.reader = hvd.rank() if reader is None else reader

    def loss(self):
        self.batches += 1
        random = torch.Generator().manual_seed(100 * self.batches + self.reader)
        return (self.model(torch.randn(8, 5, generator=random)).float() - 1).square().mean()

    def train(self, steps=4, backward=lambda run: run.loss().backward()):
        for _ in range(steps):
            self.optimizer.zero_grad()
            backward(self)
            self.optimizer.step()
        return self

    def weights(self):
        self.gossip.drain()
        return whole(self.model.state_dict().values())

    def state(self):
        return whole(v for one in self.optimizer.state.values() for _, v in sorted(one.items()))


def whole(tensors):
    return torch.cat(
        [(t.full_tensor() if isinstance(t, DTensor) else t).flatten() for t in tensors]
    )


def compare(me, shard, backward=None, atol=2e-6, more=0.03, **options):
    """The sharded run, which has the weights and the bytes of the unsharded one."""
    loop = {"backward": backward} if backward else {}
    plain, sharded = (Run(how, **options).train(**loop) for how in (unsharded, shard))
    expected, found = plain.weights(), sharded.weights()
    torch.testing.assert_close(found, expected, rtol=0, atol=atol, msg=lambda m: f"{options} {m}")
    every = me.gather(found.numpy().tobytes())
    assert len({every[rank] for rank in me.nodes[me.node]}) == 1, options
    assert sharded.gossip.round == plain.gossip.round
    sent = [sum(me.gather(run.gossip.bytes_sent)) for run in (plain, sharded)]
    assert sent[1] == pytest.approx(sent[0], rel=more), (options, sent)
    return sharded


@pytest.mark.release
@fsdp2
@on_ranks(NODES)
def test_methods_give_the_weights_and_bytes_of_the_unsharded_run(me: Rank):
    compare(me, fully, make=ADAM, atol=2e-5)
    compare(me, fully, method="allreduce")
    compare(me, fully, method="gossip", timing="blocking", segments=3)
    compare(me, fully, method="gossip_pga", period=3, timing="delayed")
    compare(me, partly, method="local_sgd", period=2)
    compare(me, partly, method="diloco", period=2)
    compare(me, partly, method="sgp")
    compare(me, partly, method="decentlam")


@pytest.mark.extended
@pytest.mark.slow_link
@fsdp2
@on_ranks(NODES)
def test_shards_are_sent_during_backward(me: Rank):
    for options in ({"make": ADAM}, {"method": "allreduce"}):
        run = Run(fully, **options).train(1)
        source = run.gossip._training.parameters.early
        name = "gradients" if "method" in options else "read"
        with mock.patch.object(source, name, wraps=getattr(source, name)) as read:
            run.train(1)
        asked = [call.args[0] for call in read.call_args_list]
        chunks = [chunk for batch in asked for chunk in batch] if "method" in options else asked
        part = sum(chunk.nbytes for chunk in chunks) / run.gossip.layout.nbytes
        # Gossip leaves a third for after the step, which saves its copy.
        assert part == 1 if "method" in options else 0 < part <= 0.7, part


@pytest.mark.release
@fsdp2
@on_ranks(NODES)
def test_quantized_wires(me: Rank):
    compare(me, partly, recipe="accurate", atol=5e-3)
    run = compare(me, partly, wire_dtype="int8", timing="delayed", atol=5e-3)
    (lane,) = run.gossip._model.engine.ctx.buffers
    assert lane.incoming.nbytes + lane.outgoing.nbytes < 1.6 * run.gossip.layout.nbytes
    compare(me, fully, wire_dtype="bfloat16", atol=2e-2)


@pytest.mark.extended
@fsdp2
@on_ranks(NODES)
def test_tensor_parallelism(me: Rank):
    compare(me, tensor_parallel, reader=me.node)
    compare(me, tensor_parallel, reader=me.node, method="allreduce")


@pytest.mark.release
@fsdp2
@on_ranks(NODES)
def test_accumulation_clipping_recomputation_and_mixed_precision(me: Rank):
    def twice(run):
        run.loss().backward()
        run.loss().backward()

    def reused(run):  # FSDP reduces the gradients of a block twice in one backward.
        (run.loss() + run.loss()).backward()

    def without_sync(run):
        sync = getattr(run.model.net, "set_requires_gradient_sync", lambda _: None)
        sync(False)
        with run.gossip.no_sync():
            run.loss().backward()
        sync(True)
        run.loss().backward()

    def clipped(run):
        run.loss().backward()
        assert nn.utils.clip_grad_norm_(run.model.net.parameters(), 0.05) > 0.05

    def skipping(run):  # As under a loss scaler, node 0 leaves a step out.
        run.loss().backward()
        if run.batches == 2:
            run.optimizer.step() if me.node else None
            run.optimizer.zero_grad()
            run.loss().backward()

    compare(me, fully, twice, backward_passes_per_step=2, method="allreduce")
    compare(me, fully, reused, method="allreduce", more=0.3)
    compare(me, fully, without_sync)
    compare(me, fully, clipped, timing="blocking")
    compare(me, fully, clipped, atol=1e-3)
    compare(me, partly, skipping, timing="blocking")
    compare(me, fully, recompute=True)
    compare(me, fully, recompute=False)
    policy = fsdp.MixedPrecisionPolicy(torch.bfloat16, torch.float32)
    blocking, backward = (
        Run(partial(fully, mp_policy=policy), timing=timing).train().weights()
        for timing in ("blocking", "backward")
    )
    assert torch.equal(blocking, backward)
    torch.testing.assert_close(backward, Run(unsharded).train().weights(), rtol=0, atol=0.02)


@pytest.mark.release
@fsdp2
@on_ranks(NODES)
def test_the_gpu_path_auto_tuning_and_a_rank_without_any_weights(me: Rank):
    with a_card():
        compare(me, partly, timing="delayed")
        compare(me, fully)
    run = Run(fully, timing="auto", wire_dtype="auto").train(10)
    assert len(set(me.gather(str(run.gossip._model.engine.tuner.chosen))) - {"None"}) == 1
    with slow_link(1.0, 8.0):
        run = Run(fully, recipe="auto").train(17)  # The second review finds a round in flight.
    assert run.gossip._model.engine.tuner.chosen == ("delayed", "int4", None, None)
    for options in ({}, {"timing": "delayed", "wire_dtype": "int8"}, {"recipe": "accurate"}):
        model = fsdp.fully_shard(nn.Linear(3, 1), mesh=hvd.node_mesh())
        hvd.broadcast_parameters(model.state_dict(), 0)
        optimizer = hvd.DistributedOptimizer(SGD(model.parameters()), **options)
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.full((2, 3), me.rank + 1.0)).square().mean().backward()
            optimizer.step()
        hvd.average_parameters(model)
        assert optimizer.gossip.consensus_distance() == 0


@pytest.mark.extended
@fsdp2
@on_ranks(NODES)
def test_the_auto_method_finds_skew_and_rare_rows_in_the_shards(me: Rank):
    def choice(first_layer, batch):
        model = nn.Sequential(first_layer, nn.Linear(64, 64), nn.Linear(64, 64))
        fsdp.fully_shard(model, mesh=hvd.node_mesh())
        hvd.broadcast_parameters(model.state_dict(), 0)
        adam = torch.optim.AdamW(model.parameters())
        with slow_link(1.0, 12.0) as told:
            optimizer = hvd.DistributedOptimizer(adam, model.named_parameters(), method="auto")
            for _ in range(33):
                optimizer.zero_grad()
                inputs, targets = batch()
                (model(inputs) - targets).square().mean().backward()
                optimizer.step()
                me.settle()  # The samples of the checks have arrived by the next step.
        gossips = not optimizer.gossip.method.needs.replicated
        optimizer.gossip.close()
        return gossips, me.gather(" ".join(told))[0]

    def points(shift=0):
        inputs = torch.randn(8, 64) + shift
        return inputs, inputs

    def tokens():
        return torch.randint(4000, (16,)), torch.randn(16, 64)

    torch.manual_seed(1 + me.node)
    shift = torch.randn(64)
    torch.manual_seed(100 + me.rank)
    gossips, _ = choice(nn.Linear(64, 64), points)
    assert gossips
    gossips, told = choice(nn.Linear(64, 64), partial(points, shift))
    assert not gossips
    assert "the nodes' data differ" in told
    gossips, told = choice(nn.Embedding(4000, 64), tokens)
    assert not gossips
    assert "of the 2000 rows of '0.weight[:2000]'" in told


@pytest.mark.extended
@fsdp2
@on_ranks(NODES)
def test_averages_broadcasts_and_distances(me: Rank):
    def frozen(model):
        model.net.blocks[0].requires_grad_(False)
        fully(model)

    def of_nodes(tensor):
        return [torch.from_numpy(one) for one in me.gather(tensor.numpy())[::2]]

    run = Run(frozen, make=ADAM, seed=me.node, timing="delayed").train(2)
    first, second = of_nodes(run.weights())
    trained = whole(torch.full(p.shape, p.requires_grad) for p in run.model.parameters())
    distance = float((first - second)[trained].double().norm()) / 2
    assert (found := run.gossip.consensus_distance()) == pytest.approx(distance, rel=1e-3), (
        found,
        distance,
    )
    for average in (run.gossip.average_parameters, lambda: hvd.average_parameters(run.model)):
        with torch.no_grad():  # FSDP keeps the gathered weights of its root after this.
            run.model(torch.ones(1, 5))
            average()
            outputs = me.gather(run.model(torch.ones(1, 5)).item())
    assert len(set(outputs)) == 1
    torch.testing.assert_close(run.weights(), (first + second) / 2)

    run.train(1)
    weights, state = of_nodes(run.weights())[1], of_nodes(run.state())[1]
    with torch.no_grad():
        run.model(torch.ones(1, 5))
    hvd.broadcast_parameters(run.model.named_parameters(), root_rank=3)
    hvd.broadcast_optimizer_state(run.optimizer, root_rank=3)
    assert torch.equal(run.weights(), weights)
    assert torch.equal(run.state(), state)
    run.train(1)


@contextlib.contextmanager
def a_folder(me):
    folder = me.gather(tempfile.mkdtemp() if me.rank == 0 else None)[0]
    yield folder
    me.gather(None)
    if me.rank == 0:
        shutil.rmtree(folder)


@pytest.mark.extended
@fsdp2
@on_ranks(NODES)
def test_checkpoints(me: Rank):
    new = partial(Run, fully, make=ADAM, timing="delayed", wire_dtype="int8")
    with a_folder(me) as folder:
        run = new().train(2)
        hvd.save_checkpoint(folder, model=run.model, optimizer=run.optimizer)
        again = new(seed=1)
        hvd.restore(folder, model=again.model, optimizer=again.optimizer)
        again.batches = run.batches
        assert torch.equal(again.train(2).weights(), run.train(2).weights())

        hvd.save_checkpoint(folder, model=run.model, optimizer=run.optimizer, extra=me.rank)
        assert (
            hvd.restore(folder, model=again.model, optimizer=again.optimizer, merge=True).extra == 0
        )
        hvd.average_parameters(run.model)
        torch.testing.assert_close(again.weights(), run.weights())
        torch.testing.assert_close(again.state(), hvd.allreduce(run.state()))
        again.train(1)
        with pytest.raises(CheckpointError, match=r"it was sharded.*torch.distributed.checkpoint"):
            hvd.restore(folder, model=Scaled())

        dcp.save(run.model.state_dict(), checkpoint_id=f"{folder}/merged")
        state = Scaled().state_dict()
        with pytest.warns(UserWarning, match="single process"):
            dcp.load(state, checkpoint_id=f"{folder}/merged", no_dist=True)
        assert torch.equal(whole(state.values()), run.weights())


@pytest.mark.extended
@fsdp2
@on_ranks(NODES)
def test_loading_evaluating_and_saving_as_fsdp_scripts_do(me: Rank):
    def loaded_and_evaluated(model):
        full = {key: value.clone() for key, value in model.state_dict().items() if not me.rank}
        fully(model)
        how = state_dict.StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
        state_dict.set_model_state_dict(model, full, options=how)
        with torch.no_grad():
            model(torch.ones(1, 5))
        hvd.broadcast_parameters(model.named_parameters(), 0)

    with a_folder(me) as folder, mock.patch.object(log, "warning") as warning:
        run = Run(loaded_and_evaluated, seed=me.rank, method="local_sgd")
        assert torch.equal(run.weights(), whole(Run(unsharded).model.state_dict().values()))
        dcp.save(run.model.state_dict(), checkpoint_id=f"{folder}/equal")
        assert "mixes their models" not in str(warning.mock_calls)
        dcp.save(run.train(1).model.state_dict(), checkpoint_id=f"{folder}/different")
        assert ("mixes their models" in str(warning.mock_calls)) == (me.rank == 0)

        late = Run(lambda model: model.gain.requires_grad_(False))
        fully(late.model)
        late.train(1)
        assert ("trains nothing" in str(warning.mock_calls)) == (me.rank == 0)
        with pytest.raises(ValueError, match="Make the optimizer after"):
            hvd.DistributedOptimizer(SGD(Net().parameters()), late.model.named_parameters())


@pytest.mark.extended
@fsdp2
@on_ranks(NODES, bare=True)
def test_unmerged_shards_are_named_in_any_process_group(me: Rank):
    for shard in (fully, tensor_parallel):
        hvd.init(node_size=2)
        with a_folder(me) as folder, mock.patch.object(log, "warning") as warning:
            if shard is fully:
                with mock.patch.dict("os.environ", GLOO_SOCKET_IFNAME="lo"):
                    dist.init_process_group("gloo", me.new_store_url(), rank=me.rank, world_size=4)
            run = Run(shard, reader=hvd.node(), method="local_sgd").train(1)
            hvd.save_checkpoint(f"{folder}/job", model=run.model, optimizer=run.optimizer)
            hvd.restore(f"{folder}/job", model=run.model, optimizer=run.optimizer)
            hvd.broadcast_optimizer_state(run.optimizer, 0)
            hvd.average_parameters(run.model)
            dcp.save(run.model.state_dict(), checkpoint_id=f"{folder}/merged")
            assert "any one node" not in str(warning.mock_calls)
            state = state_dict.get_state_dict(run.train(1).model, run.optimizer)
            dcp.save({"model": state[0], "optimizer": state[1]}, checkpoint_id=f"{folder}/apart")
            for words in ("mixes their models", "mix their states") * (me.rank == 0):
                assert words in str(warning.mock_calls)
            dist.destroy_process_group()
        hvd.shutdown()


@fsdp2
@on_ranks(NODES)
def test_refusals_name_the_way_out(me: Rank):
    def by_columns(parameter):
        return Shard(1) if me.node and parameter.shape == (131, 258) else None

    with pytest.raises(ConfigError, match=r"differ in the device mesh of .*hvd\.node_mesh"):
        Run(partial(fully, shard_placement_fn=by_columns))
    with pytest.raises(ConfigError, match=r"differ in parameter .*sharded \(DTensor\)"):
        Run(fully if me.node else unsharded)
    for options in ({"staleness": 1, "timing": "delayed"}, {"op": hvd.Sum}):
        with pytest.raises(ConfigError, match=f"sharded model.*with {next(iter(options))}"):
            Run(fully, **options)
    run = Run(fully)
    with pytest.raises(ConfigError, match="join cannot be used with a sharded model"):
        hvd.join()
    del run
    old = fsdp.FullyShardedDataParallel(
        nn.Linear(3, 2), hvd.node_mesh().get_group(), device_id=torch.device("cpu")
    )
    with pytest.raises(ConfigError, match=r"FSDP 1.*fully_shard"):
        hvd.DistributedOptimizer(SGD(old.parameters()))
    hvd.weigh_by_samples(1 + me.rank)
    with pytest.raises(ConfigError, match="weigh_by_samples does not work with a sharded model"):
        Run(fully)


@pytest.mark.extended
@fsdp2
@on_ranks(NODES)
def test_the_programs_own_process_group(me: Rank):
    def on(mesh):
        return lambda model: fsdp.fully_shard(model.net, mesh=mesh)

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        dist.init_process_group("gloo", me.new_store_url(), rank=me.rank, world_size=4)
        assert dist.get_process_group_ranks(hvd.node_mesh().get_group()) == me.nodes[me.node]
        meshes = dist.device_mesh.init_device_mesh("cpu", (2, 2, 1), mesh_dim_names=(*"abc",))
        compare(me, on(meshes["b"]))
        compare(me, on(meshes["b", "c"]))  # replicas inside the node
        with pytest.raises(ConfigError, match=r"spans nodes.*hvd\.node_mesh"):
            Run(on(meshes["a", "b"]))
        with pytest.raises(ConfigError, match="no device mesh has all ranks of the node"):
            Run(on(meshes["c"]))
        dist.destroy_process_group()


@fsdp2
def test_a_mesh_of_gpus_can_reduce_offloaded_shards():
    backends = dist.distributed_c10d.BackendConfig(dist.Backend(BACKENDS["cuda"]))
    assert backends.get_device_backend_map() == {"cpu": "gloo", "cuda": "nccl"}


@pytest.mark.extended
@fsdp2
@on_ranks(NODES)
def test_a_mesh_with_a_backend_for_each_device(me: Rank):
    with mock.patch.dict(BACKENDS, cpu="cpu:gloo,cuda:gloo"):
        if dist.is_initialized():
            dist.destroy_process_group()
        compare(me, fully)
        dist.destroy_process_group()


@fsdp2
@on_ranks([Job(3, "auto", 2)])
def test_nodes_of_different_sizes_are_refused(me: Rank):
    with pytest.raises(ConfigError, match=r"nodes of \[2, 1\] ranks have different meshes"):
        hvd.node_mesh()


@on_ranks([Job(2)])
def test_a_pytorch_without_fsdp2_is_named(me: Rank):
    with pytest.MonkeyPatch.context() as patch:
        if has("torch", "2.6"):
            patch.setattr("gossip_hvd.torch.core.operations.compat.HAS_FSDP2", False)
        with pytest.raises(ConfigError, match=r"has no FSDP2.*PyTorch 2\.6"):
            hvd.node_mesh()


@fsdp2
@on_ranks(NODES)
def test_lr_correction_measures_one_factor_from_the_shards(me: Rank) -> None:
    run = Run(fully, partial(torch.optim.AdamW, lr=1e-3), lr_correction=True)

    def noisy_backward(run):
        random = torch.Generator().manual_seed(100 * run.gossip.round + me.rank)
        inputs, signs = torch.randn(8, 5, generator=random), torch.randn(8, 1, generator=random)
        (run.model(inputs) * signs).mean().backward()

    factor = run.train(13, noisy_backward).gossip.lr_factor
    assert me.gather(factor) == [factor] * 4
    assert 1.05 < factor < 1.42
    assert run.optimizer.param_groups[0]["lr"] == 1e-3


@fsdp2
@on_ranks(NODES)
def test_horovods_nccl_waits_for_the_collectives_of_backward(me: Rank) -> None:
    """Horovod's thread would launch at any time, so ranks could differ in the order of launches."""
    run = Run(tensor_parallel, reader=me.node, method="crossover").train(1)
    reduction = run.gossip._training.reduction
    for library, kinds in ((contextlib.nullcontext(), {True, False}), (pretended_nccl(), {True})):
        spy = mock.patch.object(reduction, "_launch_early", wraps=reduction._launch_early)
        with library, spy as in_backward:
            run.train(1)
        assert {call.args[0].sharded for call in in_backward.call_args_list} == kinds
