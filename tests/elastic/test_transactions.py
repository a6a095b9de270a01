"""No step waits for a commit, and yet all survivors apply the same rounds, wherever a node dies."""

from __future__ import annotations

import tracemalloc
from collections import Counter
from functools import partial
from itertools import product

import pytest
from repeats import SOAK, in_turn, repeats
from tolerant_job import LAYOUT, TolerantJob

from gossip_hvd.anywhere.elastic.transactions import Transactions
from gossip_hvd.engine.weights.values import Values
from gossip_hvd.methods import AllReduce, Crossover, DiLoCo, Sparse
from gossip_hvd.methods.plan import VARIANCE
from gossip_hvd.observe.account import Account
from gossip_hvd.observe.waits import with_waits_marked

SPARSE = Sparse(50, gain=1.0, turns=2)

JOBS = {
    "sparse": partial(TolerantJob, (1, 1, 1), SPARSE, "delayed"),
    "sparse, nodes of several ranks": partial(TolerantJob, (2, 1, 3), SPARSE, "delayed"),
    "sparse, blocking": partial(TolerantJob, (1, 2, 1), SPARSE, "blocking"),
    "all-reduce": partial(TolerantJob, (1, 2, 1), AllReduce(), "backward"),
}


@pytest.fixture
def fetched(monkeypatch):
    """Counts, by rank, the results that have been fetched."""
    counts, fetch = Counter(), Transactions.fetch

    def counted(transactions, missing):
        def take(results):
            counts[transactions._wire.rank] += 1
            missing.take(results)

        return fetch(transactions, missing._replace(take=take))

    monkeypatch.setattr(Transactions, "fetch", counted)
    return counts


def ticks_of_step(job: TolerantJob, step: int) -> range:
    """Run a job; return the ticks from the first rank's begin of a step to the last one's end."""
    while not any(len(ends) >= step for ends in job.ends.values()):
        job.tick()
    first = job.ticks
    while not all(len(job.ends[rank]) > step for rank in job.alive):
        job.tick()
    return range(first, job.ticks + 1)


def killed_at(job: TolerantJob, tick: int, node: int, *, cut: int = 0) -> TolerantJob:
    """Kill a node; ``cut`` ranks hear nothing more of it for a while before, as the others do."""
    while job.ticks < tick:
        job.tick()
    others = sorted(job.alive.difference(job.nodes[node]))
    deaf = [others[(tick + i) % len(others)] for i in range(cut)]
    job.board.reset = set(map(frozenset, product(job.nodes[node], deaf)))
    for _ in range(15 if cut else 0):
        job.tick()
    job.board.reset = set()
    job.kill(job.nodes[node])
    return job


def require_agreement(job: TolerantJob, undisturbed: TolerantJob | None = None) -> None:
    """Compare the survivors after every step, and with a job that has lost no node."""
    first, *others = job.survivors
    replicated = job.engines[first[0]].method.needs.replicated
    for node in job.survivors:
        assert job.shared_model(node) == job.shared_model(first), "the shared models differ"
        for rank in node:
            like = first[0] if replicated else node[0]
            assert job.weights[rank] == job.weights[like], "the weights differ"
    if others:
        assert len({job.weights[rank][-1] for rank in job.alive}) == 1, "the merged models differ"
    if undisturbed and not replicated:  # A round that was completed has its usual result.
        pairs = zip(job.shared_model(first), undisturbed.shared_model(first), strict=True)
        usual = next((step for step, (a, b) in enumerate(pairs) if a != b), job.steps)
        assert all(job.weights[r][:usual] == undisturbed.weights[r][:usual] for r in job.alive)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("name", JOBS)
def test_survivors_agree_after_every_step_whenever_a_node_dies(name, fetched):
    outcomes = Counter()
    for seed in range(repeats(4)):
        make = partial(JOBS[name], seed=seed, steps=4)
        ticks, undisturbed = ticks_of_step(make(), 1), make().finish()
        for tick in ticks:
            for node, cut in product(in_turn(range(3), tick), (0, 1)):
                fetched.clear()
                require_agreement(killed_at(make(), tick, node, cut=cut).finish(), undisturbed)
                outcomes["fetched" if fetched else "not fetched"] += 1
    assert outcomes.keys() == {"fetched", "not fetched"}


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("sizes", [(1, 1, 1), (2, 1, 2)], ids=str)
def test_survivors_take_the_same_outer_steps_whenever_a_node_dies_in_one(sizes, fetched):
    """The second outer step gives the same weights only if θ and its momentum have agreed."""
    make, outcomes = partial(TolerantJob, sizes, DiLoCo(period=2), "blocking", steps=4), set()
    for tick in ticks_of_step(make(), 1):
        for node, cut in product(in_turn(range(3), tick), (0, 1)):
            fetched.clear()
            job = killed_at(make(), tick, node, cut=cut).finish()
            assert len({(job.weights[r][1], job.weights[r][3]) for r in job.alive}) == 1
            outcomes.add(bool(fetched))
    assert outcomes == {False, True}


def test_drift_correction_goes_on_whenever_a_node_dies():
    """The fourth round is followed by an exchange of the second moment."""
    how = {"steps": 7, "wire_dtype": "int4", "drift_correction": True}
    make = partial(TolerantJob, (1, 2, 1), Crossover(), "delayed", **how)
    for tick in ticks_of_step(make(), 3)[::2]:
        job = killed_at(make(), tick, 2 * (tick // 2 % 2)).finish()
        assert len({job.weights[rank][-1] for rank in job.alive}) == 1, "the merged models differ"
        one, other = (job.engines[rank].memory[VARIANCE] for rank in job.nodes[1])
        assert one.any()
        assert (one == other).all(), "the ranks of a node have other second moments"


def until_one_is_behind(make, cut: int = 1):
    """Yield jobs in which a node has died such that a survivor must fetch a result."""
    for seed in range(8):
        for tick in ticks_of_step(make(seed=seed), 1):
            job = killed_at(make(seed=seed), tick, 0, cut=cut)
            while not all(job.members[rank].view.number for rank in job.alive):
                job.tick()
            if any(lacks_a_result(job, rank) for rank in job.alive):
                yield job


def lacks_a_result(job: TolerantJob, rank: int) -> bool:
    nodes = job.engines[rank].membership
    return nodes._transactions.behind and nodes._missing_result() is not None


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("method", "timing"), [(SPARSE, "delayed"), (AllReduce(), "blocking")])
def test_a_round_is_dropped_if_all_that_have_its_result_die_too(method, timing):
    make = partial(TolerantJob, (1, 1, 1, 1), method, timing, steps=4)
    for job in until_one_is_behind(make, cut=2):
        ahead = [n for n in job.survivors if not any(lacks_a_result(job, rank) for rank in n)]
        if len(ahead) == 1:
            break
    job.kill(*ahead)
    require_agreement(job.finish())
    last, before = (job.members[rank].view for rank in (min(job.alive), ahead[0][0]))
    assert last.start.transactions == before.start.transactions - 1


@pytest.mark.slow
def test_a_survivor_sends_the_result_while_its_program_does_something_else(fetched):
    """It may compute for long, or wait in an operation of all ranks for the one that is behind."""
    job = next(until_one_is_behind(JOBS["sparse"]))
    (behind,) = (rank for rank in job.alive if lacks_a_result(job, rank))
    programs, job.programs = job.programs, {behind: job.programs[behind]}
    while not fetched:
        job.tick()
    job.programs = programs
    require_agreement(job.finish())


@pytest.mark.slow
def test_the_check_fails_if_survivors_drop_a_round_that_one_has_applied(monkeypatch):
    job = next(until_one_is_behind(JOBS["sparse"]))
    monkeypatch.setattr(Transactions, "behind", False)
    with pytest.raises(AssertionError, match="shared models differ"):
        require_agreement(job.finish())


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("staleness", [1, 2])
def test_survivors_agree_also_if_they_apply_rounds_in_different_steps(staleness):
    make = partial(TolerantJob, (2, 1, 2), SPARSE, "delayed", staleness=staleness, steps=7)
    for tick in range(5, 65, 1 if SOAK else 6):
        job = killed_at(make(seed=tick), tick, tick % 3, cut=1).finish()
        assert len({job.weights[rank][-1] for rank in job.alive}) == 1
        assert all(job.weights[r] == job.weights[node[0]] for node in job.survivors for r in node)


@pytest.mark.extended
@pytest.mark.slow
def test_a_merge_ends_alike_on_all_survivors_whenever_a_node_dies():
    make = partial(TolerantJob, (2, 1, 2), SPARSE, "delayed", steps=2)
    last_step, undisturbed = ticks_of_step(make(), 1), make().finish()
    for tick in range(last_step.stop - 1, undisturbed.ticks, 1 if SOAK else 2):
        require_agreement(
            killed_at(make(), tick, tick % 3, cut=tick // 2 % 2).finish(), undisturbed
        )


# What fault tolerance costs -----------------------------------------------------------------------

DELAYED = {
    "int8": (Crossover(), "int8"),
    "sparse": (SPARSE, None),
}
"""The recommended options that are delayed: the method, and its ``wire_dtype``."""

CONDITIONS = {
    "200 ms": {"sizes": (1, 1, 1), "round_trip": 0.2, "compute": lambda draw: 0.5},
    "uneven steps": {
        "sizes": (1, 1, 1, 1),
        "round_trip": 0.04,
        "compute": lambda draw: 0.5 * draw.lognormvariate(0, 0.4),
    },
}


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("condition", CONDITIONS)
@pytest.mark.parametrize("option", DELAYED)
def test_a_fault_tolerant_step_takes_at_most_3_percent_longer(option, condition):
    method, wire_dtype = DELAYED[option]
    how = {"method": method, "timing": "delayed", "wire_dtype": wire_dtype, "steps": 8}
    seconds = {}
    for tolerant in (False, True):
        job = TolerantJob(**CONDITIONS[condition], **how, tolerant=tolerant).finish()
        seconds[tolerant] = sum(ends[-1] - ends[1] for ends in job.ends.values())
    assert seconds[True] < 1.03 * seconds[False]


def test_sparse_rounds_and_their_merge_copy_no_weights(monkeypatch):
    monkeypatch.setattr(Values, "snapshot", None)
    require_agreement(TolerantJob((2, 1, 1), SPARSE, "delayed", steps=2).finish())


def test_a_merge_that_sends_no_weights_needs_no_more_memory_than_without_fault_tolerance():
    peaks = {}
    for tolerant in (False, True):
        job = TolerantJob((1, 1), SPARSE, "delayed", steps=2, tolerant=tolerant)
        ticks_of_step(job, 1)
        tracemalloc.start()
        try:
            job.finish()
            peaks[tolerant] = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert peaks[True] < peaks[False] + LAYOUT.nbytes / 2


def test_the_copy_of_a_mean_is_freed_once_all_ranks_have_committed():
    job = TolerantJob((1, 1, 1), AllReduce(), "blocking", steps=2, compute=lambda draw: 0.5)
    ticks_of_step(job, 1)
    transactions = [engine.membership._transactions for engine in job.engines.values()]
    assert any(one._kept for one in transactions)
    for _ in range(10):
        job.tick()
    assert not any(one._kept for one in transactions)


# How waits are booked -----------------------------------------------------------------------------


class ObservedJob(TolerantJob):
    """Marks the operations of its ranks as an adapter does; work takes no virtual time."""

    def run(self, engine, operation):
        engine.record.mark("reduced")
        engine.record.mark("enter")
        yield from with_waits_marked(operation, engine.record)
        engine.record.mark("leave", number=engine.number)
        engine.record.mark("stepped", number=engine.number)


@pytest.mark.parametrize("lost", [False, True])
def test_waits_for_a_commit_or_a_lost_node_are_booked_with_their_peer(lost, monkeypatch):
    """DiLoCo's outer step waits for all nodes, and the merge commits in two phases."""
    job = ObservedJob((1, 1, 1), DiLoCo(period=2), "blocking", steps=4, round_trip=0.2)
    monkeypatch.setattr("time.monotonic", job.network.clock)
    account = Account(job.engines[0].record)
    if lost:
        killed_at(job, 1, 2, cut=2)
    job.finish()
    monkeypatch.undo()
    steps, _ = account.read()
    waits = sum((Counter(step.waits) for step in steps), Counter())
    assert waits.keys() == {1, 2}
    assert waits[2] > 0.1
    # The end of a wait is known to within one poll.
    assert sum(step.work for step in steps) < 0.05 * sum(waits.values())
