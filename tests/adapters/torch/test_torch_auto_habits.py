"""Scripts that are right under Horovod stay right while ``method="auto"`` changes its method."""

from __future__ import annotations

import copy
import math
import os
import random
from unittest import mock

import horovod.torch as horovod
import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from repeats import repeats
from scripted import GOSSIP, scripted
from slow_link import slow_link
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.advice import advise_for_attach
from gossip_hvd.engine import finite_vote
from gossip_hvd.engine.weights.equal_replicas import PERIOD
from gossip_hvd.torch import ddp
from gossip_hvd.torch.core.operations.compat import GradScaler

pytestmark = pytest.mark.large_model
needs_scaler = pytest.mark.skipif(not hasattr(torch.amp, "GradScaler"), reason="none for the CPU")

BESIDE_HOROVOD = [Job(2, "world")]
THERE_AND_BACK = {4: "gossip", 8: "gossip-delayed", 14: "allreduce"}
BAD_BATCHES = {2, 4, 6, 7, 9, 13}
"""Among them are the first and the last step of gossip."""


def with_auto(model, optimizer):
    return hvd.DistributedOptimizer(optimizer, model.named_parameters(), method="auto")


def with_horovod(model, optimizer):
    return horovod.DistributedOptimizer(optimizer, model.named_parameters())


def attached(model, optimizer):
    ddp.attach(model, optimizer, method="auto")
    advise_for_attach(False)
    return optimizer


class Script:
    """A regression that never reads its gradients; the last rank meets the bad batches."""

    def __init__(self, me, wrap=with_auto, bad_batches=(), width=16):
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(2)))
        self.me, self.wrap, self.bad_batches, self.width = me, wrap, bad_batches, width
        self.batches = self.updates = 0
        self.new_optimizer()
        self.random = torch.Generator().manual_seed(1 + me.rank)

    def new_optimizer(self):
        self.optimizer = self.wrap(self.model, torch.optim.Adam(self.model.parameters(), 1e-3))

    def loss(self):
        inputs, noise = torch.randn(2, 8, self.width, generator=self.random)
        if self.batches in self.bad_batches and self.me.rank == self.me.size - 1:
            inputs[0, 0] = math.nan
        return (self.model(inputs) - inputs - 4 * noise).square().mean()

    def step(self):
        self.loss().backward()
        self.optimizer.step()

    def step_if(self, condition):
        if condition:
            with self.optimizer.skip_synchronize():
                self.optimizer.step()
            self.updates += 1

    def train(self, steps):
        """Return what the script has decided after each step."""
        decisions = []
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.step()
            self.batches += 1
            decisions.append(self.decisions)
        return decisions

    @property
    def decisions(self):
        return self.updates, self.optimizer.param_groups[0]["lr"]

    @property
    def gradient(self):
        return torch.cat([p.grad.flatten() for p in self.model.parameters() if p.grad is not None])

    @property
    def engine(self):
        return self.optimizer.gossip._model.engine

    @property
    def is_equal_everywhere(self):
        trained = [p for p in self.model.parameters() if p.requires_grad]
        state = [value for p in trained for _, value in sorted(self.optimizer.state[p].items())]
        values = torch.cat([one.detach().flatten() for one in (*trained, *state)])
        assert values.isfinite().all()
        return len(set(self.me.gather(values.numpy().tobytes()))) == 1


class SkipsBadSteps(Script):
    """Counts its updates, and evaluates after every third one."""

    def step(self):
        self.loss().backward()
        self.optimizer.synchronize()
        is_finite = torch.nn.utils.clip_grad_norm_(self.model.parameters(), 10.0).isfinite()
        self.step_if(is_finite)
        if is_finite and self.updates % 3 == 0 and self.wrap is not with_horovod:
            hvd.average_parameters(self.model)


class ScalesByHand(Script):
    scale = 1024.0

    def step(self):
        (self.scale * self.loss()).backward()
        self.optimizer.synchronize()
        for parameter in self.model.parameters():
            parameter.grad.data /= self.scale
        is_finite = math.isfinite(self.gradient.sum())
        self.step_if(is_finite)
        self.scale /= 1 if is_finite else 2

    @property
    def decisions(self):
        return *super().decisions, self.scale


class UsesGradScaler(Script):
    """Its schedule waits when the scaler skips a step."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.scaler = GradScaler("cpu", 1024.0, growth_interval=3)

    def step(self):
        self.optimizer.param_groups[0]["lr"] = 1e-3 * 0.99**self.updates
        scale = self.scaler.get_scale()
        self.scaler.scale(self.loss()).backward()
        self.optimizer.synchronize()
        with self.optimizer.skip_synchronize():
            self.scaler.step(self.optimizer)
        self.scaler.update()
        self.updates += self.scaler.get_scale() >= scale

    @property
    def decisions(self):
        return *super().decisions, self.scaler.get_scale()


class ReadsOneGradient(Script):
    """As under DDP, it calls nothing before it reads; and it knows only infinities."""

    def loss(self):
        is_bad = self.batches in self.bad_batches and self.me.rank == 1
        return self.model(torch.ones(self.width)).sum() * (math.inf if is_bad else 1.0)

    def step(self):
        self.loss().backward()
        if self.wrap is with_horovod:
            self.optimizer.synchronize()
        self.step_if(not self.model[1].bias.grad.isinf().any())


def assert_decides_as_under_horovod(me, habit, wrap=with_auto):
    expected = habit(me, with_horovod, BAD_BATCHES).train(18)
    assert expected[-1][0] == 18 - len(BAD_BATCHES)
    with scripted(THERE_AND_BACK), warned(me):
        script = habit(me, wrap, BAD_BATCHES)
        assert script.train(18) == expected
    assert script.engine.finite_vote.is_on
    assert script.is_equal_everywhere


@on_ranks(BESIDE_HOROVOD)
def test_all_ranks_skip_the_steps_that_horovod_skips(me: Rank) -> None:
    assert_decides_as_under_horovod(me, SkipsBadSteps)
    assert_decides_as_under_horovod(me, ScalesByHand)
    with mock.patch.object(finite_vote, "MOST_DIRECT", 1):
        assert_decides_as_under_horovod(me, ReadsOneGradient, attached)


@needs_scaler
@on_ranks(BESIDE_HOROVOD)
def test_a_loss_scaler_and_a_schedule_that_waits_for_it_are_those_of_horovod(me: Rank) -> None:
    assert_decides_as_under_horovod(me, UsesGradScaler)


@on_ranks([Job(2)])
def test_a_script_pays_for_votes_only_once_some_rank_reads_its_gradients(me: Rank) -> None:
    run = finite_vote.FiniteVote.run
    counting = mock.patch.object(finite_vote.FiniteVote, "run", autospec=True, side_effect=run)
    with scripted({4: "gossip"}), counting as votes:
        script = Script(me)
        script.train(68)
        assert [call.args[1] for call in votes.call_args_list] == [4, 5]
        assert not script.engine.finite_vote.is_on
        script.loss().backward()
        if me.rank == 1:
            assert script.gradient.norm() > 0
            assert type(script.model[0].bias.grad) is torch.Tensor
        script.optimizer.step()
        script.train(15)
        assert [call.args[1] for call in votes.call_args_list][2:] == [81, 82, 83]


@on_ranks([Job(2)])
def test_a_job_that_resumes_under_gossip_shares_its_first_bad_batches(me: Rank) -> None:
    with scripted({2: "gossip"}):
        first = ScalesByHand(me)
        first.train(4)
        second = ScalesByHand(me, bad_batches={0, 1, 2})
        second.optimizer.gossip.load_state_dict(first.optimizer.gossip.state_dict())
        assert second.train(4)[-1] == (1, 1e-3, 128.0)


@on_ranks([Job(2)])
def test_other_ranks_get_one_bad_value_in_each_bad_gradient(me: Rank) -> None:
    torch.manual_seed(0)
    model = torch.nn.ModuleList([torch.nn.Embedding(4, 2, sparse=True), torch.nn.Linear(2, 2)])
    with scripted({1: "gossip"}):
        optimizer = with_auto(model, torch.optim.SGD(model.parameters(), 0.1))
        for factor in (1.0, 1.0, math.nan):
            optimizer.zero_grad()
            rows = torch.tensor([1] * me.rank, dtype=torch.long)
            dense = model[1].weight.sum() * (factor if me.rank else 1) + model[1].bias.sum()
            (model[0](rows).sum() * factor + dense).backward()
            bad = [int(p.grad.to_dense().isnan().sum()) for p in model.parameters()]
            if not any(bad):
                optimizer.step()
        optimizer.zero_grad()
    assert bad == ([2, 4, 0] if me.rank else [1, 1, 0])


class SkipsLargeNorms(Script):
    limit = math.inf

    def step(self):
        self.loss().backward()
        self.optimizer.synchronize()
        self.norm = float(self.gradient.norm())
        self.step_if(self.norm < self.limit)


@on_ranks(BESIDE_HOROVOD)
def test_a_limit_of_the_norm_that_suits_horovod_ends_the_gossip(me: Rank) -> None:
    control, steps = SkipsLargeNorms(me, with_horovod, width=64), 100
    limit = 1.02 * max(control.train(1) and control.norm for _ in range(steps))
    with slow_link(1.0, 12.0) as told, warned(me):
        script = SkipsLargeNorms(me, width=64)
        script.limit = limit
        script.train(steps)
    assert any("the script has skipped" in line for line in me.gather(told)[0])
    assert steps - 20 <= script.updates < steps
    assert script.engine.method.needs.replicated
    assert script.is_equal_everywhere


@needs_scaler
@on_ranks([Job(2)])
def test_rates_that_have_parted_are_named_also_beside_a_loss_scaler(me: Rank) -> None:
    with scripted({4: "gossip"}), warned(me, "ranks differ in the learning rate"):
        script = UsesGradScaler(me)
        script.train(6)
        script.updates -= me.rank
        script.train(4)


@on_ranks([Job(2)])
def test_a_step_that_one_rank_skips_is_named_and_puts_off_the_merge(me: Rank) -> None:
    with scripted({2: "gossip", 34: "allreduce"}), warned(me, "ranks differ in", "step"):
        script = Script(me)
        for batch in range(35):
            script.optimizer.zero_grad()
            script.loss().backward()
            assert batch < 34 or not script.engine.has_equal_replicas
            script.step_if(not (me.rank and batch in (3, 33)))
    assert script.is_equal_everywhere


@on_ranks([Job(2), Job(3, "auto", 2)])
def test_the_first_all_reduce_after_gossip_starts_from_equal_replicas(me: Rank) -> None:
    with scripted({2: "gossip-delayed", 6: "allreduce"}), warned(me):
        script = Script(me)
        script.train(5)
        assert not script.is_equal_everywhere
        script.train(1)
        assert script.is_equal_everywhere


@on_ranks([Job(2)])
def test_a_restore_and_a_new_optimizer_merge_what_gossip_has_left_apart(me: Rank) -> None:
    with scripted({2: "gossip-delayed", 6: "allreduce", 12: "gossip-int4"}), warned(me):
        script = Script(me)
        script.train(5)
        state = hvd.elastic.TorchState(script.model, script.optimizer)
        script.train(4)
        state.restore()
        assert not script.is_equal_everywhere
        script.train(1)
        assert script.is_equal_everywhere
        script.train(5)
        script.new_optimizer()
        assert not script.is_equal_everywhere
        script.train(1)
        assert script.is_equal_everywhere


@needs_scaler
@on_ranks([Job(2)])
def test_the_merge_also_gives_all_ranks_the_largest_loss_scale(me: Rank) -> None:
    with scripted({2: "gossip", 5: "allreduce"}):
        script = UsesGradScaler(me)
        script.train(4)
        script.scaler.update(64.0 * (1 + me.rank))
        script.train(1)
    assert me.gather(script.scaler.get_scale()) == [128, 128]


@on_ranks([Job(2)])
def test_replicas_that_part_for_an_unknown_reason_are_merged_with_a_warning(me: Rank) -> None:
    without_checks = mock.patch.dict(os.environ, GOSSIP_HVD_CHECKS="off")
    with scripted({}), without_checks, warned(me, "still had different weights", "has merged"):
        script = Script(me)
        script.train(PERIOD - 1)
        with torch.no_grad():
            script.model[1].bias += 0.1 * me.rank
        script.train(2)
        assert script.is_equal_everywhere


class EventfulScript(UsesGradScaler):
    """Does at random steps all that a script may do; ``draws`` is equal on all ranks."""

    def __init__(self, me, draws):
        super().__init__(me, bad_batches=set())
        self.draws, self.saved, self.expected = draws, None, 0
        self.commit()

    def commit(self):
        state = {"scaler": self.scaler, "updates": self.updates, "expected": self.expected}
        self.state = hvd.elastic.TorchState(self.model, self.optimizer, **state)

    def restore(self):
        self.state.restore()
        self.updates, self.expected = self.state.updates, self.state.expected

    def save(self):
        parts = self.model, self.optimizer, self.scaler, self.optimizer.gossip
        self.saved = [(part, copy.deepcopy(part.state_dict())) for part in parts]

    def load(self):
        for part, state in self.saved or ():
            part.load_state_dict(copy.deepcopy(state))

    def freeze_or_unfreeze(self):
        self.model[0].requires_grad_(not self.model[0].bias.requires_grad)
        self.saved = None

    def meet_bad_batch(self):
        self.bad_batches.add(self.batches)

    def skip(self):
        self.optimizer.zero_grad()
        self.loss().backward()

    def join(self):
        longer, steps = self.draws.randrange(self.me.size), self.draws.randint(1, 3)
        batches = self.batches
        self.train(steps if self.me.rank == longer else 0)
        hvd.join()
        decided = hvd.broadcast_object((self.scaler.state_dict(), self.updates), longer)
        self.scaler.load_state_dict(decided[0])
        self.updates, self.batches, self.expected = decided[1], batches, self.expected + steps


EVENTS = ("commit", "restore", "save", "load", "freeze_or_unfreeze", "skip", "join")
ALL_REDUCES = ("host", "host-fp16", "allreduce", "accurate-4", "normalized-4", "five-levels")


@needs_scaler
@on_ranks([Job(2), Job(3, "auto", 2)])
def test_the_invariants_hold_whatever_happens_around_the_changes_of_method(me: Rank) -> None:
    for seed in range(repeats(24)):
        draws = random.Random(f"{seed} {me.size}")
        changes = sorted(draws.sample(range(1, 50), 14))
        schedule = {n: draws.choice(draws.choice([[*GOSSIP], ALL_REDUCES])) for n in changes}
        with scripted(schedule):
            script, history = EventfulScript(me, draws), [seed, schedule]
            for _ in range(36):
                event = draws.choice([*EVENTS, *3 * ["meet_bad_batch"], *6 * [None]])
                history.append((script.engine.reductions, event))
                getattr(script, event)() if event else None
                (decisions,) = script.train(1)
                script.expected += event != "meet_bad_batch"
                script.optimizer.zero_grad()
                assert me.gather(decisions) == me.size * [decisions], history
                assert script.updates == script.expected, history
                if event != "meet_bad_batch" and script.engine.method.needs.replicated:
                    assert script.is_equal_everywhere, history
            hvd.average_parameters(script.model)
        del script
