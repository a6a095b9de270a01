"""Methods in a real job have the same results as Horovod, the exact mean and the simulator."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import horovod.torch as horovod
import numpy as np
import pytest
import torch
from academic import assert_as_academic, assert_nodes_equal, batch, mlp, plain, sgd, vector
from installed import needs
from rank import Rank
from ranks import ALL, BOTH_SCOPES, PAIRS, UNEVEN, Job, on_ranks
from repeats import SOAK, half, in_turn, soak_only

import gossip_hvd.torch as hvd
from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

pytestmark = pytest.mark.large_model

VARIANTS = (
    {"method": "crossover"},
    {"method": "crossover", "peers": "uniform", "segments": 3},
    {"method": "crossover", "peers": "shift", "segments": "one"},
    {"method": "crossover", "peers": "unfair"},
    {"method": "crossover", "timing": "awc"},
    {"method": "crossover", "timing": "awc", "staleness": 2},
    {"method": "crossover", "wire_dtype": "bfloat16", "chunk_bytes": 64},
    {"method": "crossover", "timing": "awc", "wire_dtype": "float16"},
    {"method": "gossip"},
    {"method": "gossip", "topology": "ring", "timing": "awc"},
    {"method": "allreduce"},
    {"method": "allreduce", "segments": 5},
)


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-node")
@on_ranks(ALL)
def test_ranks_of_a_node_hold_the_same_bits(me: Rank) -> None:
    for options in me.in_this_scope(VARIANTS):
        model = mlp(torch.float32)
        optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), **options)
        for step in range(4):
            plain(model, optimizer, *batch(me.rank, step, torch.float32, 5, 3))
            assert_nodes_equal(me, model)
        optimizer.gossip.drain()
        assert_nodes_equal(me, model)
        assert torch.isfinite(vector(model)).all()
        momenta = [optimizer.state[p]["momentum_buffer"].tolist() for p in model.parameters()]
        every = me.gather(momenta)
        assert all(every[r] == every[ranks[0]] for ranks in me.nodes for r in ranks), options
        rounds = me.gather(optimizer.gossip.round)
        assert len(set(rounds)) == 1, (options, rounds)


@pytest.mark.release(except_rows="3x1-auto|4x2")
@on_ranks([*PAIRS, Job(3), *UNEVEN[:2], *soak_only(UNEVEN[2])])
def test_mixing_keeps_the_mean_and_contracts(me: Rank) -> None:
    for options in me.in_this_scope(VARIANTS):
        if options["method"] == "allreduce" or options.get("peers") == "unfair":
            continue
        model = mlp(torch.float64)
        with torch.no_grad():
            for p in model.parameters():
                p.copy_(torch.randn(p.shape, generator=torch.Generator().manual_seed(me.node)))
        optimizer = hvd.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.0), model.named_parameters(), **options
        )
        leaders = [ranks[0] for ranks in me.nodes]
        before = torch.stack(me.gather(vector(model)))[leaders]
        start = optimizer.gossip.consensus_distance()
        for step in range(20 if SOAK or len(me.nodes) > 2 else 10):
            plain(model, optimizer, *batch(me.rank, step, torch.float64, 5, 3))
        optimizer.gossip.drain()
        after = torch.stack(me.gather(vector(model)))[leaders]
        # A 16-bit wire dtype rounds the values that are sent, but nodes exchange differences, which
        # keeps the mean.
        torch.testing.assert_close(after.mean(0), before.mean(0), rtol=1e-12, atol=1e-12)
        end = optimizer.gossip.consensus_distance()
        exact = "wire_dtype" not in options
        assert end <= start * (0.05 if exact else 0.1), (options, start, end)
        assert start > 0


@pytest.mark.extended
@pytest.mark.release(except_rows="4x2-node")
@on_ranks(PAIRS)
def test_two_nodes_reach_the_exact_mean(me: Rank) -> None:
    for segments in ("blocks", "one", 4):
        for peers in ("fair", "uniform", "shift"):
            model = mlp(torch.float32)
            optimizer = hvd.DistributedOptimizer(
                sgd(model), model.named_parameters(), segments=segments, peers=peers
            )
            own: list[torch.Tensor] = []
            # This hook stores the result of the local step, so it must run before the gossip hook.
            optimizer.gossip  # noqa: B018
            optimizer._optimizer_step_post_hooks.move_to_end(
                optimizer.register_step_post_hook(
                    lambda *_, m=model, o=own: o.append(vector(m))
                ).id,
                last=False,
            )
            for step in range(3):
                plain(model, optimizer, *batch(me.rank, step, torch.float32, 5, 3))
                stepped = me.gather(own[-1].float())
                mean = (stepped[me.nodes[0][0]] + stepped[me.nodes[1][0]]) * 0.5
                assert not torch.equal(stepped[me.nodes[0][0]], stepped[me.nodes[1][0]])
                assert torch.equal(vector(model).float(), mean)


@pytest.mark.extended(except_rows="4x2-node")
@on_ranks([Job(1), *PAIRS, Job(5, "auto", 3)])
def test_training_equals_the_reference(me: Rank) -> None:
    uneven = len({len(ranks) for ranks in me.nodes}) > 1
    assert_as_academic(me, steps=6, methods=["allreduce"] if uneven else ["allreduce", "crossover"])


@on_ranks([Job(5, "node", 3), Job(5, "world", 3)])
def test_uneven_nodes_follow_the_mean_over_ranks(me: Rank) -> None:
    # Without momentum and decay, one step from equal weights equals a step with the mean gradient.
    def make(model: torch.nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=0.1)

    model, replica = mlp(), mlp()
    optimizer = hvd.DistributedOptimizer(make(model), model.named_parameters())
    plain(model, optimizer, *batch(me.rank, 0, torch.float64, 5, 3))
    data = [batch(rank, 0, torch.float64, 5, 3) for rank in range(me.size)]
    plain(replica, make(replica), torch.cat([x for x, _ in data]), torch.cat([y for _, y in data]))
    torch.testing.assert_close(vector(model), vector(replica), rtol=1e-12, atol=1e-12)


def horovods(
    me: Rank, dtype: torch.dtype, steps: int
) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
    """Weights and momenta after training with Horovod's DistributedOptimizer."""
    hvd.init(horovod_scope="world", node_size=me.size)
    model = mlp(dtype)
    optimizer = horovod.DistributedOptimizer(sgd(model), model.named_parameters())
    for step in range(steps):
        plain(model, optimizer, *batch(me.rank, step, dtype, 5, 3))
    hvd.shutdown()
    return outcome(model, optimizer)


def outcome(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer
) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
    parameters = list(model.parameters())
    momenta = [optimizer.state[p]["momentum_buffer"].clone() for p in parameters]
    return [p.detach().clone() for p in parameters], momenta


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto")
@on_ranks([Job(2), Job(4, "auto", 2), Job(3, "auto", 2)], bare=True)
def test_allreduce_equals_horovods_own_optimizer(me: Rank) -> None:
    for dtype, close in in_turn([(torch.float32, 3e-6), (torch.float64, 1e-13)], me.size > 2):
        expected = horovods(me, dtype, steps=50)
        assert max(float(t.abs().max()) for t in expected[1]) > 1e-2, (
            "the reference has not trained"
        )
        for scope in ("node", "world"):
            hvd.init(horovod_scope=scope, node_size=me.job.node_size)
            model = mlp(dtype)
            optimizer = hvd.DistributedOptimizer(
                sgd(model), model.named_parameters(), method="allreduce"
            )
            for step in range(50):
                plain(model, optimizer, *batch(me.rank, step, dtype, 5, 3))
            for mine, theirs in zip(outcome(model, optimizer), expected, strict=True):
                for a, b in zip(mine, theirs, strict=True):
                    torch.testing.assert_close(a, b, rtol=close, atol=close)
            bits = me.gather(vector(model))
            assert all(torch.equal(bits[0], other) for other in bits)
            hvd.shutdown()


SIMULATED = tuple(
    {"method": method, "timing": timing, "wire_dtype": wire, **more}
    for method, more in (
        ("crossover", {"segments": 5}),
        ("crossover", {"peers": "shift", "chunk_bytes": 64}),
        ("gossip", {}),
        ("gossip", {"topology": "ring", "segments": "one"}),
    )
    for timing in ("atc", "awc")
    for wire in (None, "bfloat16", "float16", "int8", "int4")
)


@pytest.mark.extended(except_rows="3x1-auto")
@pytest.mark.release(except_rows="3x1-auto|3x2")
@pytest.mark.slow
@on_ranks(
    [
        Job(2),
        Job(3),
        Job(4, "auto", 2),
        Job(4, "world", 2),
        UNEVEN[0],
    ]
)
def test_mpi_equals_the_simulated_wire_bit_by_bit(me: Rank) -> None:
    # Three nodes have all cases. Two jobs of two nodes divide them.
    second = me.job in (Job(4, "world", 2), UNEVEN[0])
    cases = half(SIMULATED, second) if len(me.nodes) == 2 else SIMULATED
    runs = [Products(options) for options in cases]
    every = me.gather([run.train(me.rank) for run in runs])
    for number in me.share(len(runs)):
        start, *known = runs[number].simulated(me.nodes, number)
        for rank, real in enumerate(every):
            for step, weights in enumerate(known):
                same = np.array_equal(real[number][step], weights[rank])
                assert same, (runs[number].options, rank, step)
            changed = not np.array_equal(real[number][-1], start[rank])
            assert changed


class Products:
    """A model whose loss is Σ c x² with other random factors c on each rank and in each step.

    Its gradient is one product, which NumPy rounds as PyTorch does.
    """

    def __init__(self, options: dict[str, Any]) -> None:
        # The simulator also mixes the gaps between tensors, so a model for residues has none.
        self.options, narrow = options, options["wire_dtype"] in WIDTHS
        model = torch.nn.Linear(4, 16) if narrow else mlp(torch.float32)
        # The learning rate is a power of two, so PyTorch's fused multiply-add rounds as NumPy does.
        self.optimizer = hvd.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.25),
            model.named_parameters(),
            seed=9,
            **options,
        )
        self.gossip = self.optimizer.gossip
        self.parameters = dict(model.named_parameters())
        self.start = self.weights()

    def train(self, rank: int, steps: int = 5) -> list[np.ndarray]:
        """The weights of this rank after each step, and after the end."""
        seen = []
        for step in range(steps):
            self.optimizer.zero_grad()
            mine = self.factors(rank, step)
            sum((p * mine[n] * p).sum() for n, p in self.parameters.items()).backward()
            self.optimizer.step()
            seen.append(self.weights())
        self.gossip.drain()
        return [*seen, self.weights()]

    def simulated(
        self, nodes: list[list[int]], order: int, steps: int = 5
    ) -> Iterator[list[np.ndarray]]:
        """The weights of all ranks at the start, after each step, and after the end."""
        cluster = Cluster(tuple(map(tuple, nodes)))
        simulation = Simulation(
            cluster,
            self.gossip.method,
            self.gossip.layout,
            seed=9,
            order=order,
            timing=self.options["timing"],
            wire_dtype=self.options["wire_dtype"],
            largest=self.gossip.options.largest,
        )
        simulation.fill(np.stack([self.start] * len(nodes)))

        def weights() -> list[np.ndarray]:
            return [simulation.values(rank).copy() for ranks in nodes for rank in ranks]

        def update(node: int, values: np.ndarray) -> None:
            ranks, scale = nodes[node], np.float32(cluster.gradient_scale(node))
            factors = [self.flat(self.factors(rank, step)) for rank in ranks]
            gradients = [2 * (c * values) * scale for c in factors]
            mean = gradients[0]
            if len(ranks) == 2:
                mean = (gradients[0] + gradients[1]) * np.float32(0.5)
            values -= np.float32(0.25) * mean

        yield weights()
        for step in range(steps):  # noqa: B007 - ``update`` reads it
            simulation.step(update)
            yield weights()
        simulation.drain()
        assert simulation.board.idle()
        yield weights()

    def weights(self) -> np.ndarray:
        """All weights of this rank."""
        return self.flat({name: p.detach() for name, p in self.parameters.items()})

    def factors(self, rank: int, step: int) -> dict[str, torch.Tensor]:
        """The factors c."""
        random = torch.Generator().manual_seed(100 * step + rank)
        return {n: torch.randn(p.shape, generator=random) for n, p in self.parameters.items()}

    def flat(self, values: dict[str, torch.Tensor]) -> np.ndarray:
        """One array in the order of the layout."""
        layout = self.gossip.layout
        out = np.zeros(layout.nbytes // 4, np.float32)
        for field, start in zip(layout.fields, layout.offsets, strict=True):
            out[start // 4 : start // 4 + field.size] = values[field.name].numpy().reshape(-1)
        return out


@on_ranks([Job(4), *BOTH_SCOPES])
def test_bytes_are_counted_and_every_rank_sends_its_share(me: Rank) -> None:
    model = torch.nn.Linear(64, 64, bias=False)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters(), segments=4
    )
    model(torch.ones(1, 64)).sum().backward()
    optimizer.step()
    assert optimizer.gossip.bytes_sent == 64 * 64 * 4 // len(me.nodes[me.node])


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto")
@needs("torch", "2.3", "a GradScaler for the CPU")
@on_ranks([Job(1), *BOTH_SCOPES, Job(3, "auto", 2)])
def test_an_infinity_on_one_rank_makes_its_node_skip_the_step_and_no_rank_hangs(me: Rank) -> None:
    cases = [
        (zero, options)
        for zero in ("optimizer", "model")
        for options in (
            {"method": "crossover"},
            {"method": "crossover", "timing": "awc"},
            {"method": "gossip"},
            {"method": "allreduce"},
        )
    ]
    for zero, options in cases:
        model = mlp(torch.float32)
        optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), **options)
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        stepped: list[torch.Tensor] = []
        optimizer.register_step_pre_hook(lambda *_, s=stepped: s.append(torch.ones(1)))
        for step in range(6):
            (optimizer if zero == "optimizer" else model).zero_grad()
            x, y = batch(me.rank, step, torch.float32, 5, 3)
            loss = (model(x) - y).square().mean()
            # Step 5 is the last one: its round can only run at the end of training.
            if step in (2, 5) and me.rank == 0:
                loss = loss * float("inf")
            scaler.scale(loss).backward()
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
        hit = options["method"] == "allreduce" or me.node == me.nodes.index(me.nodes[0])
        assert len(stepped) == (4 if hit else 6), (options, len(stepped))
        assert scaler.get_scale() == (2.0 if hit else 8.0)
        optimizer.gossip.average_parameters()
        assert torch.isfinite(vector(model)).all()
        rounds = me.gather(optimizer.gossip.round)
        busy = len(me.nodes) > 1 and options["method"] != "allreduce"
        assert set(rounds) == ({6} if busy else set(rounds[:1])), (options, rounds)
        bits = me.gather(vector(model))
        assert all(torch.equal(bits[0], other) for other in bits)


@on_ranks(BOTH_SCOPES)
def test_shutdown_runs_a_round_that_is_still_due(me: Rank) -> None:
    model = mlp(torch.float32)
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), timing="blocking")
    plain(model, optimizer, *batch(me.rank, 0, torch.float32, 5, 3))
    optimizer.zero_grad()
    x, y = batch(me.rank, 1, torch.float32, 5, 3)
    (model(x) - y).square().mean().backward()
    if me.node == 1:
        optimizer.step()
    hvd.shutdown()
    assert optimizer.gossip.round == 2
    bits = me.gather(vector(model))
    assert all(torch.equal(bits[0], other) for other in bits)


@on_ranks([Job(4)])
def test_methods_are_chosen_by_argument_or_environment(me: Rank) -> None:
    names = []
    with pytest.MonkeyPatch.context() as patch:
        for environment, argument in ((None, None), ("gossip", None), ("gossip", "allreduce")):
            if environment:
                patch.setenv("GOSSIP_HVD_METHOD", environment)
            model = mlp()
            optimizer = hvd.DistributedOptimizer(sgd(model), method=argument)
            names.append(optimizer.gossip.method.name)
    assert names == ["crossover", "gossip", "allreduce"]


@pytest.mark.extended
@on_ranks([Job(4), Job(3)])
def test_the_seed_decides_which_nodes_are_peers(me: Rank) -> None:
    def trained(**options: object) -> list[float]:
        model = mlp(torch.float32)
        optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), **options)
        for step in range(3):
            plain(model, optimizer, *batch(me.rank, step, torch.float32, 5, 3))
        return vector(model).tolist()

    assert trained(seed=4) == trained(seed=4)
    assert any(me.gather(trained(seed=4) != trained(seed=5)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GOSSIP_HVD_SEED", "5")
        assert trained() == trained(seed=5)
