"""``method="auto"`` on real ranks under PyTorch: what it finds, and the merge after gossip."""

from __future__ import annotations

import copy
import os
from unittest import mock

import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from slow_link import slow_link
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.adapter import options as adapter_options
from gossip_hvd.advice import advise_for_attach
from gossip_hvd.auto.findings import DATA_SKEW, Finding
from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.auto.tuner import ALARM
from gossip_hvd.torch import ddp
from gossip_hvd.torch.core.operations.compat import GradScaler

pytestmark = pytest.mark.large_model

FAST, SLOW = (1.0, 0.001), (1.0, 12.0)


def wrapped(model, optimizer, **options):
    return hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options).gossip


class Training:
    """A regression with AdamW; with ``skew`` the inputs of each node have a mean of their own."""

    def __init__(self, me, *, wrap=wrapped, make=torch.optim.AdamW, skew=0.0, **options):
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(3)))
        self.optimizer = make(self.model.parameters(), 1e-3)
        self.gossip = wrap(self.model, self.optimizer, **{"method": "auto", **options})
        torch.manual_seed(1 + me.node)
        self.me, self.shift = me, skew * torch.randn(64)
        torch.manual_seed(100 + me.rank)

    def loss(self):
        inputs = torch.randn(8, 64) + self.shift
        return (self.model(inputs) - inputs).square().mean()

    def step(self):
        self.loss().backward()
        self.optimizer.step()

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.step()
            self.me.settle()  # The samples of the checks have arrived by the next step.
        return self

    def until_gossip(self):
        for _ in range(6 * TRIAL):
            choice = self.train(1).gossip.choice
            if choice and choice.gossips:
                return self
        raise AssertionError("it goes on with all-reduce")

    def until_all_reduce(self):
        self.gossip._model.engine.tuner.take_finding(Finding(DATA_SKEW, 0, "the data have changed"))
        for _ in range(2 * ALARM):
            if self.train(1).gossip.method.needs.replicated:
                return self
        raise AssertionError("it goes on with gossip")

    @property
    def values(self):
        state = [v for one in self.optimizer.state.values() for v in one.values()]
        return torch.cat([one.detach().flatten() for one in (*self.model.parameters(), *state)])

    @property
    def is_equal_everywhere(self):
        return len(set(self.me.gather(self.values.numpy().tobytes()))) == 1


@on_ranks([Job(2), Job(3, "auto", 2)])
def test_on_a_fast_link_it_stays_with_horovod(me: Rank) -> None:
    for op in (hvd.Average, hvd.Sum):
        with slow_link(*FAST) as told:
            auto = Training(me, op=op).train(2 * TRIAL)
            exact = Training(me, op=op, method="allreduce").train(2 * TRIAL)
        torch.testing.assert_close(auto.values, exact.values, rtol=1e-3, atol=1e-5)
        assert auto.gossip._model.engine.record.bytes_sent == 0
        assert any(line.startswith("method='auto' keeps Horovod's all-reduce") for line in told)
        choice = auto.gossip.choice
        assert (choice.exchange, choice.gossips, choice.since) == (choice.baseline, False, 0)
        assert choice.step == choice.baseline_step == pytest.approx(1.0, rel=0.01)


@on_ranks([Job(2), Job(4, "auto", 2)])
def test_shuffled_data_gossip_with_the_correction_and_end_with_one_state(me: Rank) -> None:
    with slow_link(*SLOW) as told, warned(me):
        run = Training(me).until_gossip().train(TRIAL)
        assert run.gossip.lr_factor > 1.1
        assert not run.is_equal_everywhere
        run = Training(me).until_gossip().until_all_reduce()
        assert run.train(1).is_equal_everywhere
        assert run.train(2 * TRIAL).is_equal_everywhere
        assert run.gossip.lr_factor == 1
    assert any(line.endswith("not gossip, since the data have changed.") for line in told)


@on_ranks([Job(2), Job(3)])
def test_skew_is_found_before_any_gossip_also_without_checks(me: Rank) -> None:
    for checks in ("on", "off"):
        environ = {"GOSSIP_HVD_METHOD": "auto", "GOSSIP_HVD_CHECKS": checks}
        with slow_link(*SLOW) as told, warned(me), mock.patch.dict(os.environ, environ):
            run = Training(me, skew=1.0, method=None).train(3 * TRIAL)
        assert run.is_equal_everywhere
        assert run.gossip.method.name == "rounded_allreduce"
        assert sum("since the nodes' data differ" in line for line in told) == (me.rank == 0)


@on_ranks([Job(2)])
def test_rare_rows_keep_the_all_reduce(me: Rank) -> None:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Embedding(4000, 8), torch.nn.Linear(8, 8))
    optimizer = torch.optim.Adam(model.parameters())
    with slow_link(*SLOW) as told, warned(me):
        gossip = wrapped(model, optimizer, method="auto")
        torch.manual_seed(me.rank)
        for _ in range(3 * TRIAL):
            optimizer.zero_grad()
            model(torch.randint(4000, (32,))).square().mean().backward()
            optimizer.step()
    assert gossip.method.needs.replicated
    assert any("of the 4000 rows" in line for line in told) == (me.rank == 0)


class WithCodes(torch.optim.SGD):
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["codes"] = torch.zeros_like(parameter, dtype=torch.uint8)
        super().step()


@on_ranks([Job(2)])
def test_a_state_without_a_mean_keeps_the_all_reduce(me: Rank) -> None:
    with slow_link(*SLOW) as told:
        assert Training(me, make=WithCodes).train(3 * TRIAL).gossip.method.needs.replicated
    assert any("the state 'codes' of WithCodes has no mean" in line for line in told)


class Scaled(Training):
    overflows = False

    def step(self):
        self.scaler.scale(self.loss() * (torch.inf if self.overflows else 1)).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()


@on_ranks([Job(2)])
def test_it_works_with_attach_and_goes_on_when_a_layer_is_frozen(me: Rank) -> None:
    with slow_link(*SLOW):
        run = Training(me, wrap=ddp.attach).until_gossip()
        run.model[0].requires_grad_(False)
        assert run.train(2).gossip.method.name == "crossover"
        assert run.until_all_reduce().train(1).gossip.consensus_distance() == 0
    advise_for_attach(False)


@on_ranks([Job(2)])
def test_a_resumed_job_gossips_on_with_the_same_bits(me: Rank) -> None:
    with slow_link(*SLOW):
        first, second = Training(me).until_gossip(), Training(me)
        second.model.load_state_dict(first.model.state_dict())
        second.optimizer.load_state_dict(copy.deepcopy(first.optimizer.state_dict()))
        second.gossip.load_state_dict(first.gossip.state_dict())
        for run in (first, second):
            torch.manual_seed(me.rank)
            run.train(3).gossip.drain()
    assert second.gossip.method.name == "crossover"
    assert torch.equal(first.values, second.values)


@on_ranks([Job(2)])
def test_a_resume_at_a_round_merges_the_states_that_gossip_has_left(me: Rank) -> None:
    with slow_link(*SLOW), warned(me):
        first, second = Training(me).until_gossip(), Training(me)
        second.optimizer.load_state_dict(copy.deepcopy(first.optimizer.state_dict()))
        second.gossip.begin_at(20)
        assert not second.is_equal_everywhere
        assert second.train(3).is_equal_everywhere


@on_ranks([Job(2)])
def test_a_state_without_a_mean_refuses_to_resume_gossip(me: Rank) -> None:
    saved = Training(me, make=WithCodes, method="crossover").train(2).gossip.state_dict()
    run = Training(me, make=WithCodes).train(1)
    with pytest.raises(hvd.CheckpointError, match="Resume with method='crossover'"):
        run.gossip.load_state_dict(saved)


class FromFirstWeights(torch.optim.SGD):
    """Computes the weights from values outside its state."""

    def step(self):
        parameters = [p for group in self.param_groups for p in group["params"]]
        own = self.__dict__.setdefault("own", [p.detach().clone() for p in parameters])
        for parameter, value in zip(parameters, own, strict=True):
            parameter.data.copy_(value.sub_(parameter.grad, alpha=1e-3))


@on_ranks([Job(2)])
def test_an_optimizer_that_overwrites_the_weights_keeps_the_all_reduce(me: Rank) -> None:
    with slow_link(*SLOW) as told:
        assert Training(me, make=FromFirstWeights).train(3 * TRIAL).is_equal_everywhere
    assert any("FromFirstWeights would overwrite mixed weights" in line for line in told), told


@pytest.mark.skipif(not hasattr(torch.amp, "GradScaler"), reason="no loss scaler for the CPU")
@on_ranks([Job(2), Job(2, "auto", 2)])
def test_a_node_out_of_data_ends_with_the_state_of_those_that_had_data(me: Rank) -> None:
    for method in ("auto", "allreduce"):
        with slow_link(*SLOW):
            run = Scaled(me, make=torch.optim.SGD, method=method)
            run.scaler = GradScaler("cpu")
            for _ in range(3 if me.node else 3 * TRIAL):
                run.optimizer.zero_grad()
                run.step()
            hvd.join()
        assert run.gossip.method.needs.replicated
        assert run.is_equal_everywhere
        assert run.values.abs().max() < 0.2
        del run


@on_ranks([Job(2)])
def test_a_merge_waits_until_no_node_is_out_of_data(me: Rank) -> None:
    with slow_link(*SLOW):
        run = Training(me).until_gossip().until_all_reduce()
        for _ in range(0 if me.node else 3):
            run.optimizer.zero_grad()
            run.step()
        hvd.join()
        assert not run.gossip._model.engine.has_equal_replicas
        assert run.train(1).gossip._model.engine.has_equal_replicas
        assert run.is_equal_everywhere


@on_ranks([Job(2)])
def test_it_corrects_drift_from_so_many_nodes_on_and_says_so(me: Rank) -> None:
    cases = (8, {}, False), (2, {}, True), (2, {"drift_correction": False}, False)
    for nodes, options, is_on in cases:
        pays = mock.patch.object(adapter_options, "DRIFT_CORRECTION_PAYS", nodes)
        with pays, slow_link(*SLOW) as told:
            training = Training(me, **options).until_gossip()
            assert (
                training.gossip._model.engine.rounds.drift_correction.shares_second_moment == is_on
            )
            assert training.until_all_reduce().train(2).is_equal_everywhere
        assert any("drift_correction=True" in line for line in told) == is_on
