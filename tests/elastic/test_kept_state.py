"""DiLoCo and the sparse recipe keep their state when nodes are lost or join."""

from __future__ import annotations

import traceback
from collections import Counter, defaultdict

import losses_training
import numpy as np
import pytest
from repeats import repeats
from rows import ROWS

from gossip_hvd.anywhere.elastic import kept_state
from gossip_hvd.anywhere.elastic.catch_up import Piece
from gossip_hvd.anywhere.elastic.kept_state import KeepingNodes
from gossip_hvd.anywhere.elastic.transactions import Transactions
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.methods import DiLoCo, Sparse
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.topology.nodes import Cluster

STEPS = 16


@pytest.fixture(autouse=True)
def _longer_runs_and_small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(losses_training, "STEPS", STEPS)
    monkeypatch.setattr(kept_state, "SMALLEST_PIECE", 128)


def use(monkeypatch: pytest.MonkeyPatch, method) -> None:
    row = ROWS["diloco"]
    monkeypatch.setitem(ROWS, "tried", type(row)(method, row.dense))


def weights_of(engine: Engine) -> np.ndarray:
    return engine.ctx.values.memory[WEIGHTS].view(np.float64).copy()


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("timing", ["atc", "awc"])
def test_every_outer_step_has_the_momentum_of_those_before(timing, monkeypatch):
    """Whoever takes part, θ follows the paper's recursion, and no outer step is lost."""
    eta, mu, period = 0.8, 0.7, 4
    use(monkeypatch, DiLoCo(period=period, outer_rate=eta, outer_momentum=mu))
    apply, undo = KeepingNodes.apply_update, kept_state.Undo.apply
    seen, ends = defaultdict(dict), Counter()

    def recorded(nodes, update, steps):
        engine, before = nodes.engine, weights_of(nodes.engine)
        node, count = engine.ctx.node, len(engine.ctx.nodes)
        yield from apply(nodes, update, steps)
        if update.plan.stages:
            seen[update.plan.number][node] = before, weights_of(engine), count

    monkeypatch.setattr(KeepingNodes, "apply_update", recorded)
    monkeypatch.setattr(
        kept_state.Undo, "apply", lambda self: ends.update([undo(self) or "undone"])
    )
    for seed in range(repeats(24)):
        seen.clear()
        ends["joined"] += "joined" in losses_training.run("tried", timing, seed)
        theta = b = 0.0
        for number in range(period - 1, STEPS, period):
            if not seen[number]:  # One node was left; it may have been joined again.
                break
            before, (after, *others), (count, *_) = zip(*seen[number].values(), strict=True)
            assert all(np.array_equal(after, other) for other in others)
            if len(before) == count:
                delta = theta - np.mean(before, axis=0)
            else:  # A node was lost before it could tell what it has sent.
                delta = ((theta - after) / eta - mu * mu * b) / (1 + mu)
            b = mu * b + delta
            theta = theta - eta * (delta + mu * b)
            np.testing.assert_allclose(after, theta, atol=1e-12, err_msg=f"seed {seed}")
            ends["checked"] += 1
    assert ends["undone"]
    assert ends["joined"]
    assert ends["checked"] > 16


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize(("timing", "ratio"), [("atc", 20), ("awc", 20), ("awc", "auto")])
def test_sparse_nodes_share_one_model_without_a_dense_mean(timing, ratio, monkeypatch):
    """At the end each node takes its own θ, and ``run`` compares their bits."""
    use(monkeypatch, Sparse(compression_ratio=ratio, gain=1.0))
    start, take, ends = RoundRunner._start, KeepingNodes._take_piece, Counter()

    def no_dense(rounds, plan, *more, **options):
        assert plan.sparse or not plan.stages
        return start(rounds, plan, *more, **options)

    def counted(nodes):
        yield from take(nodes)
        ends["beside rounds"] += 0 < nodes._copied.nbytes < 512

    monkeypatch.setattr(RoundRunner, "_start", no_dense)
    monkeypatch.setattr(KeepingNodes, "_take_piece", counted)
    for seed in range(repeats(8)):
        losses_training.run("tried", timing, seed)
    assert ends["beside rounds"]


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("method", [Sparse(20, gain=1.0), DiLoCo(period=6)], ids=lambda m: m.name)
def test_a_new_node_gets_the_state_without_a_commit_whenever_another_dies(method, monkeypatch):
    """Its two ranks have equal weights after every step, and at the end all ranks have."""
    use(monkeypatch, method)
    monkeypatch.setattr(losses_training, "STEPS", 12)
    commit, apply, applied = Transactions.commit_in_two_phases, Piece.apply, Counter()

    def not_in_a_round(transactions):
        callers = {frame.f_code for frame, _ in traceback.walk_stack(None)}
        assert RoundRunner.run.__code__ not in callers
        return commit(transactions)

    def counted(piece):
        yield from apply(piece)
        applied[piece._ctx.rank] += piece.is_applied

    class Job(losses_training.Training):
        def commit(self, rank):
            weights[self.node_of(rank), self.left[rank]].add(self.memories[rank][WEIGHTS].tobytes())
            return super().commit(rank)

    monkeypatch.setattr(Transactions, "commit_in_two_phases", not_in_a_round)
    monkeypatch.setattr(Piece, "apply", counted)
    for delay in range(repeats(20)):
        weights, job = defaultdict(set), Job(3 * delay, Cluster.grouped(6, 2), "tried", "awc")
        applied.clear()
        new, _ = job.start_node()
        while not applied[new]:
            job.run_turn()
            assert job.now < 9000, losses_training.state_of(job)
        for _ in range(delay % 40):
            job.run_turn()
        for rank in job.node_of(2 * (delay % 2)):  # The node that sends the state, or another.
            job.end(rank, False)
        while not job.finished:
            job.run_turn()
            assert job.now < 9000, losses_training.state_of(job)
        assert all(len(found) == 1 for (node, _), found in weights.items() if new in node)
        assert len(job.living) == 6
        assert len({job.memories[rank][WEIGHTS].tobytes() for rank in job.living}) == 1


@pytest.mark.slow
def test_a_node_that_lags_applies_its_round_before_a_new_one_joins(monkeypatch):
    """With ``staleness``, nodes that wait at one commit may have applied different rounds."""
    use(monkeypatch, Sparse(compression_ratio=20, gain=1.0))
    finish, lagged = Engine.finish_in_flight, []
    monkeypatch.setattr(Engine, "finish_in_flight", lambda e: lagged.append(e.rank) or finish(e))
    monkeypatch.setattr(losses_training, "STEPS", 6)
    job = losses_training.Training(1, Cluster.grouped(3, 1), "tried", "awc")
    assert job.staleness == 1

    def slow(program, engine):
        for _ in program:
            yield from (engine.poll() for _ in range(25))

    # Rank 2 applies each round as late as it may. By then it has arrived on the slow rank 0.
    job.engines[2].rounds.progress.arrived = lambda flight: flight.poll() and False
    job.programs[0] = slow(job.programs[0], job.engines[0])
    job.start_node()
    while not job.finished:
        job.run_turn()
        assert job.now < 9000, losses_training.state_of(job)
    assert 2 in lagged
    assert len(job.living) == 4
    assert len({job.memories[rank][WEIGHTS].tobytes() for rank in job.living}) == 1
