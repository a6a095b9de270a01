"""An observed job of four ranks: the content of its files, and the values that the program gets."""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import numpy as np
import pytest
import torch
from ranks import Job, on_ranks

import gossip_hvd.torch as hvd
from gossip_hvd.observe.observation import Observation
from gossip_hvd.tools.report.pairs import pairs
from gossip_hvd.tools.report.report import Report
from gossip_hvd.tools.report.run import Run, read_run

pytestmark = [pytest.mark.large_model, pytest.mark.slow_link]

STEPS = 6


def train(folder: str) -> tuple[dict[str, Any], list[tuple[dict[str, float], int]], Observation]:
    """Train on this rank.

    Returns:
        Facts of ``optimizer.gossip``, the callback's arguments, and the observation.
    """
    reported: list[tuple[dict[str, float], int]] = []
    torch.manual_seed(hvd.rank())
    model = torch.nn.Sequential(torch.nn.Linear(20, 30), torch.nn.ReLU(), torch.nn.Linear(30, 5))
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.01), model.named_parameters(), timing="awc"
    )
    observation = hvd.observe(
        folder,
        every=3,
        callback=lambda *both: reported.append(both),
        tensorboard=hvd.rank() == 0,
        segments=True,
    )
    for step in range(STEPS):
        optimizer.zero_grad()
        loss = model(torch.ones(4, 20)).square().mean()
        optimizer.gossip.report_loss(loss)
        loss.backward()
        optimizer.step()
        if step == 3:
            observation.reset()
    optimizer.gossip.drain()
    gossip = optimizer.gossip
    facts = {
        "sent": gossip.bytes_sent,
        "plans": [
            gossip.method.plan(gossip._model.engine.state, n, hvd.node()) for n in range(STEPS)
        ],
        "distance": gossip.consensus_distance(),
    }
    return facts, reported, observation


@on_ranks([Job(4)], bare=True)
def test_all_facts_of_a_job(rank: Any) -> None:
    folder = rank.gather(tempfile.mkdtemp() if rank.rank == 0 else "")[0]
    os.environ["GOSSIP_HVD_OBSERVE"] = f"{folder}/early"
    try:
        hvd.init(node_size=1)
        facts, reported, observation = train(f"{folder}/run")
        assert [step for _, step in reported] == [3, 6]
        assert reported[0][0]["gossip/steps"] == 3
        assert reported[1][0]["gossip/steps"] == 2, (
            "the reset was after step 4, so two steps must be counted"
        )
        assert reported[0][0]["gossip/loss"] > 0
        hvd.shutdown()
        every = rank.gather(facts)
        if rank.rank == 0:
            assert len(read_run(Path(folder, "early")).ranks) == 4
            run = read_run(Path(folder, "run"))
            require_facts(run, every)
            _, last = run.ranks[0].estimates[-1]
            name = "gossip/consensus_distance"
            wanted = {name: last.distance} | {f"{name}/{s}": d for s, d in last.segments.items()}
            values = observation.values()
            assert {n: v for n, v in values.items() if n.startswith(name)} == pytest.approx(wanted)
            assert list(Path(folder).glob("run/tensorboard/rank00000/events.out.tfevents.*"))
    finally:
        del os.environ["GOSSIP_HVD_OBSERVE"]
        rank.settle()
        if rank.rank == 0:
            shutil.rmtree(folder)


def require_facts(run: Run, every: list[dict[str, Any]]) -> None:
    """Check that the files of all ranks agree with each other and with the facts of the ranks."""
    assert not run.missing
    sent: Counter[tuple[int, int, int]] = Counter()
    received: Counter[tuple[int, int, int]] = Counter()
    (model,) = run.models
    for its, facts in zip(run.ranks.values(), every, strict=True):
        assert its.ended
        assert [step.number for step in its.main] == list(range(1, STEPS + 1))
        assert len(its.logged) == STEPS
        assert "gossip-progress" in its.threads
        mixing = [taken for taken in its.rounds[model] if taken.rule == "mix"]
        # A round that still sends to a late receiver may end after the next one.
        mixing.sort(key=lambda taken: taken.number)
        assert [taken.number for taken in mixing] == list(range(STEPS))
        assert [taken.late for taken in mixing] == [1] * (STEPS - 1) + [0]
        for taken in its.rounds[model]:
            sent.update({(its.rank, p.peer, p.stage): p.nbytes for p in taken.sent})
            received.update({(p.peer, its.rank, p.stage): p.nbytes for p in taken.received})
        for number, plan in enumerate(facts["plans"]):
            met = {t.peer for stage in plan.stages for t in stage.receives}
            assert met == {passage.peer for passage in mixing[number].received}
        for step in its.main:
            assert sum(step.waits.values()) + step.work <= step.seconds("rounds") + 1e-5
    assert sent == received
    assert sent.total() >= sum(facts["sent"] for facts in every) > 0
    assert np.isfinite(pairs(run).rate).sum() > 0
    assert [estimate.number for _, estimate in run.ranks[0].estimates] == [*range(1, STEPS + 1)]


@on_ranks([Job(2)])
def test_side_jobs_that_fail_cost_one_warning_each(rank: Any) -> None:
    model = torch.nn.Linear(2, 1)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.01), model.named_parameters()
    )
    offline = Mock(side_effect=ConnectionError("offline"))
    with (
        tempfile.TemporaryDirectory() as own,
        patch.object(logging.getLogger("gossip_hvd"), "warning") as warn,
    ):
        observation = hvd.observe(rank.gather(own)[0], every=1, callback=offline, tensorboard=True)
        with open("/dev/full", "wb") as full:  # The disk fills up after the file was opened.
            os.dup2(full.fileno(), observation._scalars._file.fileno())
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.ones(2)).backward()
            optimizer.step()
        observation.close()
        rank.settle()
    disk, callback = (call.args[0] for call in warn.call_args_list)
    assert "No space left" in disk
    assert "offline" in callback
    assert offline.call_count == 3


def observed(rank: Any, iteration: Any, count: int, **how: Any) -> tuple[Report, dict[str, float]]:
    """Observe so many iterations; return the report, and this rank's values."""
    folder = rank.new_path()
    observation = hvd.observe(folder, **how)
    for _ in range(count):
        iteration()
    observation.close()
    rank.gather(None)
    return Report(read_run(folder)), observation.values()


def wrapped(prefix: str, **options: Any) -> tuple[Any, Any]:
    model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return model, hvd.DistributedOptimizer(optimizer, model.named_parameters(prefix), **options)


@pytest.mark.default_method
@on_ranks([Job(2, "world")])
def test_an_iteration_of_a_gan_is_one_step_with_every_exchange(rank: Any) -> None:
    for options in ({}, {"method": "allreduce"}, {"method": "crossover"}):
        (generator, g), (critic, d) = wrapped("g", **options), wrapped("d", **options)

        def iteration(generator=generator, g=g, critic=critic, d=d) -> None:
            fake = generator(torch.randn(4, 8))
            d.zero_grad()
            critic(fake.detach()).mean().backward()
            d.step()
            g.zero_grad()
            critic(fake).mean().backward()
            g.step()
            d.synchronize()

        report, values = observed(rank, iteration, STEPS)
        assert report.steps == values["gossip/steps"] == STEPS, options
        parts = (values[f"gossip/{name}_seconds"] for name in ("compute", "mixing", "exposed_wait"))
        assert sum(parts) == pytest.approx(values["gossip/step_seconds"])
        assert values["gossip/node_average_seconds"] == 0 < values["gossip/exposed_wait_seconds"]
        assert report.measured["megabytes_sent"] > 0 < values["gossip/megabytes_sent"]
        assert report.run.gossips == (options.get("method") == "crossover")
        for optimizer in (g, d):
            optimizer.gossip.close()


@on_ranks([Job(3)])
def test_a_callback_gets_the_consensus_distance_of_its_own_step(rank: Any) -> None:
    (model, optimizer), told, exact = wrapped("m", timing="blocking"), {}, {}

    def iteration() -> None:
        optimizer.zero_grad()
        (0.5 ** len(exact) * model(torch.randn(4, 8)).square().mean()).backward()
        optimizer.step()
        exact[len(exact) + 1] = optimizer.gossip.consensus_distance()

    def note(values: dict[str, float], step: int) -> None:
        told[step] = values.get("gossip/consensus_distance")

    torch.manual_seed(rank.rank)
    observed(rank, iteration, STEPS, every=2, callback=note)
    expected = {step: pytest.approx(exact[step], rel=1e-4) for step in (2, 4, 6)}
    assert told == (dict.fromkeys(expected) if rank.rank else expected)
