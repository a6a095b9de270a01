"""Programs that assume what holds with Horovod: one warning each, and none for ordinary scripts."""

from __future__ import annotations

import copy
import gc
import logging
import shutil
import tempfile

import pytest
import torch
import torch.distributed as dist
from installed import needs
from rank import Rank
from ranks import Job, on_ranks
from torch import nn
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.torch.core.checks.local_parameters import local_among

pytestmark = pytest.mark.large_model

NODES = [Job(2), Job(3, "auto", 2)]


def network(dtype=torch.float32):
    torch.manual_seed(0)
    layers = [nn.Linear(6, 12), nn.Tanh(), nn.Linear(12, 12), nn.Tanh(), nn.Linear(12, 4)]
    return nn.Sequential(*layers).to(dtype)


def loss_of(model, me, step):
    drawn = torch.Generator().manual_seed(100 * step + me.rank)
    points = torch.randn(8, 6, generator=drawn).to(next(model.parameters()).dtype)
    return (model(points) - points[:, :4].sin()).square().mean()


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.9)


def train(me, *, make=sgd, between=None, after=None, steps=6, model=None, **options):
    """``between`` comes before the step, which is skipped if it returns True."""
    model = model or network()
    options = options or {"method": "crossover"}
    optimizer = make(model.parameters())
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    for step in range(steps):
        optimizer.zero_grad()
        loss_of(model, me, step).backward()
        if not (between and between(model, optimizer, step)):
            optimizer.step()
        if after:
            after(model, optimizer, step)
    optimizer.gossip.drain()
    return model, optimizer


def owned(parameters):
    """Every matrix with the rank that owns it."""
    matrices = [p for p in parameters if p.dim() == 2]
    return [(p, (hvd.size() - 1 - i) % hvd.size()) for i, p in enumerate(matrices)]


# Work that is divided among ranks ----------------------------------------------------------------


def preconditions(model, *_):
    """As K-FAC: each rank scales the owner's result by a factor from its own gradient."""
    for p, owner in owned(model.parameters()):
        result = hvd.broadcast(p.grad / (p.grad.abs() + 0.05), owner)
        p.grad.copy_(result / (1 + (result * p.grad).sum().abs()))


def sums_the_owners(model, *_):
    for p, owner in owned(model.parameters()):
        p.grad = hvd.allreduce(p.grad * (owner == hvd.rank()), op=hvd.Sum)


def drops_others(model, *_):
    for p, owner in owned(model.parameters()):
        p.grad = p.grad if owner == hvd.rank() else None


def gets_weights(model, *_):
    for p, owner in owned(model.parameters()):
        hvd.broadcast_(p.data, owner)


class Gathering(torch.optim.Optimizer):
    """As distributed Muon and Shampoo: owners make the updates of matrices inside the step."""

    def __init__(self, params, lr=0.1):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        for p, owner in owned(group["params"]):
            update = hvd.allgather((p.grad / p.grad.norm())[None])[owner]
            p.mul_(0.999).sub_(update, alpha=group["lr"])
        for p in group["params"]:
            if p.dim() == 1:
                p.sub_(p.grad, alpha=group["lr"])


DIVIDED = [
    {"between": preconditions},
    {"between": sums_the_owners, "make": torch.optim.Adam},
    {"between": drops_others, "after": gets_weights},
    {"make": Gathering},
    {"make": Gathering, "method": "crossover", "timing": "awc"},
    {"make": Gathering, "method": "local_sgd", "period": 16},
]


@pytest.mark.release
@on_ranks(NODES)
def test_updates_that_an_owner_makes_for_all_are_named(me: Rank) -> None:
    for case in DIVIDED:
        with warned(me, "same gradient", 'recipe="accurate"', ".weight'"):
            train(me, **case)
    for case in DIVIDED[:4]:
        with warned(me):
            train(me, **case, recipe="accurate")


@pytest.mark.extended
@on_ranks([Job(2)])
def test_zero_over_torch_distributed_is_named(me: Rank) -> None:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        dist.init_process_group("gloo", me.new_store_url(), rank=me.rank, world_size=me.size)
    try:
        with warned(me, "same gradient", 'recipe="accurate"'):
            train(
                me,
                make=lambda p: ZeroRedundancyOptimizer(list(p), torch.optim.Adam),
                method="crossover",
                weight_copies=(),
            )
    finally:
        dist.destroy_process_group()
        me.settle()


def logs(model, *_):
    norms = torch.stack([p.grad.norm() for p in model.parameters()])
    hvd.allgather(norms), hvd.allgather(torch.randn(12, 12)), hvd.broadcast(norms, 0)
    scale = 0.1 / hvd.allreduce(norms).norm()
    for p in model.parameters():
        p.grad.mul_(scale)


def averages(model, *_):
    for p in model.parameters():
        hvd.allreduce_(p.grad)
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)


def signs(model, *_):
    for p in model.parameters():
        p.grad.sign_().mul_(0.01)


def broadcasts(model, optimizer, step):
    hvd.broadcast_parameters(model.state_dict(), 0)
    hvd.broadcast_optimizer_state(optimizer, 0)


def warms_up(model, optimizer, step):
    optimizer.param_groups[0]["lr"] = 0.01 * min(step + 1, 5)


@pytest.mark.release
@on_ranks(NODES)
def test_ordinary_scripts_get_no_warning(me: Rank) -> None:
    normalized = network()
    normalized.insert(1, hvd.SyncBatchNorm(12, process_set=hvd.global_process_set))
    for case in (
        {"between": logs},
        {"between": averages},
        {"between": signs},
        {"between": lambda model, *_: nn.utils.clip_grad_value_(model.parameters(), 1e-4)},
        {"after": broadcasts},
        {"after": warms_up, "make": torch.optim.AdamW},
        {"model": normalized},
        {"model": network(torch.bfloat16), "make": torch.optim.Adam},
        {"make": lambda p: torch.optim.SGD(p, lr=1e-4, weight_decay=1e3)},
        *({"method": name} for name in ("sgp", "quasi_global", "decentlam", "gossipgrad")),
    ):
        with warned(me):
            train(me, steps=9, **case)


# Decisions that differ ---------------------------------------------------------------------------


def sets(key, value, *steps):
    """The last rank alone has another value in these steps."""

    def between(model, optimizer, step):
        if hvd.rank() == hvd.size() - 1:
            optimizer.param_groups[0][key] = value if step in steps else optimizer.defaults[key]

    return between


@pytest.mark.extended
@pytest.mark.release(except_rows="4x1-node")
@on_ranks([Job(2, "node"), Job(2, "world"), Job(2, "node", 2), Job(4, "node")])
def test_hyperparameters_and_step_counts_that_differ_are_named_once(me: Rank) -> None:
    last = me.size - 1
    for options in ({"method": "crossover"}, {"method": "allreduce"}):
        gossips = options["method"] == "crossover" and hvd.nodes() > 1

        def named(*words, gossips=gossips):
            """Ranks that share their gradients show it in their weights."""
            return warned(me, *words if gossips else (f" and {last} ", "have different weights"))

        with named("the learning rate", "has 0.1 and", f"rank {last} has 0.01", "after 6 "):
            # The step lies between two full reports.
            model, _optimizer = train(me, between=sets("lr", 0.01, 5), steps=8, **options)
        hvd.average_parameters(model)
        assert equal_everywhere(me, model[0].weight)
        with named("momentum", "has 0.9 and", f"rank {last} has 0.5"):
            train(me, between=sets("momentum", 0.5, *range(9)), steps=9, **options)
        with named("the number of optimizer steps"):
            train(me, between=lambda m, o, step: step == 2 and me.rank == last, **options)
    if hvd.nodes() == 1:
        with warned(me, "have different weights"):  # The merge compares what no step has.
            model, _optimizer = train(me, between=sets("lr", 0.01, 5))
            hvd.average_parameters(model)
        assert equal_everywhere(me, model[0].weight)
        return
    with warned(me):
        train(me, between=sets("lr", 0.01, 3, 4, 5), method="none")
    with warned(me):  # The program broadcasts its state after the first step.
        train(me, between=sets("lr", 0.01, 0))


@pytest.mark.extended
@needs("torch", "2.3", "a GradScaler for the CPU")
@on_ranks([Job(2)])
def test_a_schedule_may_lag_where_a_loss_scaler_has_skipped_a_step(me: Rank) -> None:
    for factor, words in ((1.0, ()), (0.5, ("the learning rate",))):
        model, scaler = network(), torch.amp.GradScaler("cpu")
        optimizer = sgd(model.parameters())
        hvd.DistributedOptimizer(optimizer, model.named_parameters(), method="crossover")
        taken = 0
        with warned(me, *words):
            for step in range(33):
                optimizer.param_groups[0]["lr"] = 0.01 * min(taken + 1, 9) * factor**me.rank
                optimizer.zero_grad()
                overflows = me.rank == 1 and step in (2, 4)
                scaler.scale(loss_of(model, me, step) * (1e38 if overflows else 1)).backward()
                scaler.step(optimizer)
                scaler.update()
                taken += not overflows


@pytest.mark.extended(except_rows="2x1-node")
@on_ranks([Job(2, "node"), Job(2, "world"), Job(2, "node", 2)])
def test_ranks_that_have_joined_are_not_compared(me: Rank) -> None:
    model = network()
    optimizer = torch.optim.Adam(model.parameters())
    method = "allreduce" if me.job.scope == "world" else "crossover"
    hvd.DistributedOptimizer(optimizer, model.named_parameters(), method=method)
    with warned(me):
        for epoch in range(3):
            optimizer.param_groups[0]["lr"] = 0.1 / (1 + epoch)
            for step in range(3 + 2 * me.rank):
                optimizer.zero_grad()
                loss_of(model, me, step).backward()
                optimizer.step()
            last = hvd.join()
            if method == "allreduce":  # As in Horovod, ranks that have joined take no steps.
                hvd.broadcast_optimizer_state(optimizer, last)


# Rank-local parameters ---------------------------------------------------------------------------


class Hybrid(nn.Module):
    def __init__(self, rank, rows=5):
        super().__init__()
        self.dense = network()
        torch.manual_seed(rank)
        self.table = nn.Embedding(rows, 6)
        self.frozen = nn.Parameter(torch.full((2,), float(rank)), requires_grad=False)
        self.teacher = nn.Parameter(torch.full((2,), float(rank)))
        self.register_buffer("statistic", torch.full((2,), float(rank)))

    def optimizers(self):
        shared = sgd(self.dense.parameters())
        hvd.DistributedOptimizer(
            shared, self.dense.named_parameters(), method="local_sgd", period=9
        )
        return {"shared": shared, "own": torch.optim.Adam(self.table.parameters())}

    def steps(self, optimizers):
        for _ in range(2):
            self.dense(self.table(torch.arange(3))).square().mean().backward()
            for optimizer in optimizers.values():
                optimizer.step()
                optimizer.zero_grad()


def equal_everywhere(me, tensor):
    return all(one == tensor.tolist() for one in me.gather(tensor.tolist()))


@on_ranks([Job(2), Job(2, "auto", 2)])
def test_a_merge_leaves_rank_local_parameters_alone(me: Rank) -> None:
    for keeps_optimizers in (True, False):
        model = Hybrid(me.rank, rows=5 + me.rank * keeps_optimizers)
        optimizers = model.optimizers()
        model.steps(optimizers)
        optimizers = optimizers if keeps_optimizers else None
        table = model.table.weight.clone()
        with warned(me, "'table.weight'", "local to a rank"):
            hvd.average_parameters(model, buffers=True)
            hvd.average_parameters(model)
        assert torch.equal(model.table.weight, table)
        assert equal_everywhere(me, model.dense[0].weight)
        for tensor in (model.frozen, model.teacher, model.statistic):
            assert tensor.tolist() == [0.5, 0.5]
    with warned(me):  # It is asked for by itself.
        hvd.average_parameters(model.table)
    assert equal_everywhere(me, model.table.weight)


@on_ranks([Job(2)])
def test_a_table_whose_gradients_were_not_seen_is_left_alone_or_named(me: Rank) -> None:
    model = copy.deepcopy(Hybrid(me.rank))  # PyTorch reports no module of a copy.
    optimizers = model.optimizers()
    model.steps(optimizers)
    with warned(me, "'table.weight'", "local to a rank"):
        hvd.average_parameters(model)
    assert not equal_everywhere(me, model.table.weight)

    model = Hybrid(me.rank)  # No gradient was seen, and the table's optimizer is gone.
    shared = model.optimizers()["shared"]
    gc.collect()
    with warned(me, "'table.weight'", "far from their mean"):
        hvd.average_parameters(model)
    assert shared.gossip.round == 0


@on_ranks([Job(2)], bare=True)
def test_a_merging_restore_leaves_rank_local_parameters_alone(me: Rank) -> None:
    folder = me.gather(tempfile.mkdtemp() if me.rank == 0 else None)[0]
    hvd.init(node_size=1)
    saved = Hybrid(me.rank, rows=5 + me.rank)
    optimizers = saved.optimizers()
    saved.steps(optimizers)
    hvd.save_checkpoint(folder, model=saved, optimizer=optimizers)
    moment = optimizers["own"].state[saved.table.weight]["exp_avg"]
    model = Hybrid(7, rows=5 + me.rank)
    optimizers = model.optimizers()
    assert hvd.restore(folder, model=model, optimizer=optimizers, merge=True).merged
    assert torch.equal(model.table.weight, saved.table.weight)
    assert torch.equal(optimizers["own"].state[model.table.weight]["exp_avg"], moment)
    assert equal_everywhere(me, model.dense[0].weight)
    assert model.frozen.tolist() == [0.5, 0.5]
    hvd.shutdown()
    hvd.init([me.rank])  # a job of one rank
    model = Hybrid(7)
    table, lines, handler = model.table.weight.clone(), [], logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("gossip_hvd").addHandler(handler)
    hvd.restore(folder, model=model, optimizer=model.optimizers())
    logging.getLogger("gossip_hvd").removeHandler(handler)
    assert torch.equal(model.table.weight, table)
    assert model.frozen.tolist() == [0.5, 0.5]
    assert sum("restore leaves out 'table.weight'" in line for line in lines) == 1
    hvd.shutdown()
    me.settle()
    shutil.rmtree(folder, ignore_errors=True)


# Rare rows ---------------------------------------------------------------------------------------


def table_after(me, kind, rows=1000, *, sparse=True, frequent=0, steps=4, **options):
    table = nn.Embedding.from_pretrained(torch.zeros(rows, 8), freeze=False, sparse=sparse)
    optimizer = kind(table.parameters(), lr=0.1)
    hvd.DistributedOptimizer(optimizer, [("table", table.weight)], **options)
    for step in range(steps):
        used = [*range(40 * step + 8 * me.rank, 40 * step + 8 * me.rank + 8), *[999] * frequent]
        optimizer.zero_grad()
        (table(torch.tensor(used)) - 1).square().sum().backward()
        optimizer.step()
    hvd.average_parameters(table)
    return table.weight[0, 0].item()


@pytest.mark.extended
@on_ranks([Job(2)])
def test_rare_rows_are_named_and_the_remedies_work(me: Rank) -> None:
    adam, gossip = torch.optim.SparseAdam, {"method": "crossover"}
    with warned(me, "'table'", "8 of the 1000 rows", "SparseAdam", 'method="auto"'):
        assert table_after(me, adam, **gossip) == pytest.approx(0.1 / me.size, rel=1e-3)
    with warned(me, "'table'", "learn more slowly"):
        table_after(me, torch.optim.Adam, sparse=False, **gossip)
    with warned(me, "'table'", "sends the whole table"):
        table_after(me, torch.optim.SGD, rows=1 << 17, steps=3, **gossip)
    with warned(me):
        assert table_after(me, adam, recipe="accurate") == pytest.approx(0.1, rel=1e-3)
        exact = table_after(me, torch.optim.SGD, method="allreduce")
        assert table_after(me, torch.optim.SGD, **gossip) == pytest.approx(exact)
        table_after(me, adam, frequent=8, **gossip)  # as in text, where few words are most of it


def test_a_parameter_with_a_distributed_master_copy_is_not_local() -> None:
    model = torch.nn.Sequential(torch.nn.Linear(4, 8, bias=False), torch.nn.LayerNorm(8))
    model(torch.ones(4)).sum().backward()
    named, direct = dict(model.named_parameters()), list(model[1].parameters())
    assert list(local_among(named, direct)) == ["0.weight"]
    assert not local_among(named, [*direct, model[0].weight.detach().clone()])
