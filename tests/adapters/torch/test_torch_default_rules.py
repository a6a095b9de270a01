"""The scripts whose gradients the default does not round, however slow their link is."""

from __future__ import annotations

import copy
import functools
import os
import re
import time
from unittest import mock

import horovod.torch as horovod
import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from slow_link import slow_link
from torch import nn
from torch.nn.utils import parameters_to_vector
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd import messages
from gossip_hvd.auto.candidates import HOST, LOSSY, QUANTIZED
from gossip_hvd.torch.core.checks import unattached
from gossip_hvd.torch.core.operations.compat import GradScaler

pytestmark = [pytest.mark.default_method, pytest.mark.large_model]

STEPS = 40


class Whitening(torch.optim.SGD):
    """Steps by the orthogonal factor of each gradient, as Muon does."""

    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            left, _, right = torch.linalg.svd(parameter.grad, full_matrices=False)
            parameter.grad = left @ right
        super().step()


class Normalizing(torch.optim.SGD):
    """Has one factor for each tensor, as LARS has."""

    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            parameter.grad = parameter.grad / parameter.grad.norm()
        super().step()


class Script:
    def __init__(self, me, kind=torch.optim.SGD, library=hvd, dtype=torch.float32, **how):
        torch.manual_seed(0)
        self.model = nn.Sequential(*(nn.Linear(32, 32, bias=False) for _ in range(2))).to(dtype)
        own = kind(self.model.parameters(), lr=0.01)
        self.optimizer = library.DistributedOptimizer(own, self.model.named_parameters(), **how)
        self.random, self.dtype = torch.Generator().manual_seed(me.rank), dtype

    def loss(self):
        x, y = torch.randn(2, 8, 32, generator=self.random, dtype=self.dtype)
        return (self.model(x) - y).square().mean()

    def train(self, steps=STEPS, passes=1):
        for _ in range(steps):
            self.optimizer.zero_grad()
            for _ in range(passes):
                self.loss().backward()
            self.optimizer.step()
        return self

    @property
    def weights(self):
        return parameters_to_vector(self.model.parameters()).detach()

    @property
    def choice(self):
        return self.optimizer.gossip._model.tuner.state.present.method

    @property
    def ruled_out(self):
        return self.optimizer.gossip._model.factory.evidence.known.ruled_out


@on_ranks([Job(2), Job(2, "node")])
def test_few_bits_need_an_optimizer_that_treats_each_value_by_itself(me: Rank) -> None:
    mixing = [getattr(torch.optim, name, Whitening) for name in ("Muon", "Adafactor")]
    for kind in (*mixing, Normalizing, torch.optim.RMSprop, torch.optim.Adagrad):
        assert (Script(me, kind).ruled_out >= QUANTIZED) == (kind in mixing), kind
    with slow_link(1.0, 12.0) as told:
        assert Script(me, Normalizing).train().choice in QUANTIZED
        mixing = Script(me, Whitening).train()
    assert mixing.choice == ("bf16" if me.job.scope == "node" else "host-fp16")
    assert hvd.allgather(mixing.weights[None]).eq(mixing.weights).all()
    assert me.rank or "the step of Whitening mixes" in " ".join(told)


@on_ranks([Job(2)])
def test_two_thirds_of_the_stable_rate_give_horovods_loss(me: Rank) -> None:
    x = torch.rand(120, 32, 64, generator=torch.Generator().manual_seed(me.rank))
    y = x + 0.3 * torch.randn(x.shape, generator=torch.Generator().manual_seed(me.rank))
    curvature = 2 * (64 / 4 + 1 / 12) / 64  # along the mean of the inputs
    losses = []
    for library in (horovod, hvd):
        torch.manual_seed(0)
        model = nn.Linear(64, 64, bias=False)
        sgd = torch.optim.SGD(model.parameters(), 2 / 3 * 2 / curvature)
        with slow_link(1.0, 12.0):
            optimizer = library.DistributedOptimizer(sgd, model.named_parameters())
            for inputs, labels in zip(x, y, strict=True):
                optimizer.zero_grad()
                (model(inputs) - labels).square().mean().backward()
                optimizer.step()
        losses.append((model(x) - y).square().mean())
    assert optimizer.gossip.method.needs.quantized
    assert losses[1] < 1.05 * losses[0] < 0.15


@on_ranks([Job(2)])
def test_float64_and_determinism_give_the_bits_of_horovod(me: Rank) -> None:
    for dtype in (torch.float64, torch.float32):
        expected = Script(me, library=horovod, dtype=dtype).train().weights
        with slow_link(1.0, 12.0):
            script = Script(me, dtype=dtype)
            torch.use_deterministic_algorithms(dtype == torch.float32)
            try:
                script.train()
            finally:
                torch.use_deterministic_algorithms(False)
        assert script.choice == HOST
        assert torch.equal(script.weights, expected)


@on_ranks([Job(3)])
def test_determinism_holds_on_three_ranks_whenever_their_gradients_are_ready(me: Rank) -> None:
    def trained(pause):
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(8)))
        for layer in model:
            layer.weight.register_hook(lambda _: time.sleep(pause))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        hvd.DistributedOptimizer(optimizer, model.named_parameters(), groups=8)
        torch.manual_seed(me.rank)
        for _ in range(4):
            optimizer.zero_grad()
            model(torch.randn(2, 64)).square().mean().backward()
            optimizer.step()
        return parameters_to_vector(model.parameters()).detach()

    torch.use_deterministic_algorithms(True)
    try:
        assert torch.equal(trained(0), trained(0.02))
    finally:
        torch.use_deterministic_algorithms(False)


def trained_with(me, choice, transfer, **how):
    with mock.patch.dict(os.environ, GOSSIP_HVD_CHOICE=choice), slow_link(1.0, transfer):
        return Script(me, torch.optim.Adam, **how).train(12)


@on_ranks([Job(2)])
def test_the_printed_variable_repeats_a_choice_on_any_link(me: Rank) -> None:
    with slow_link(1.0, 12.0) as told:
        chosen = Script(me).train().choice
    assert me.rank or re.findall(r"GOSSIP_HVD_CHOICE=([\w-]+)", " ".join(told))[-1] == chosen
    of_default = {name: {} for name in (HOST, "allreduce", *sorted(LOSSY))}
    of_gossip = {"backward": {"recipe": "auto"}, "delayed-int4-one-peer": {"method": "auto"}}
    results = set()
    for choice, how in (of_default | of_gossip).items():
        fast, slow = (trained_with(me, choice, transfer, **how) for transfer in (1e-4, 12.0))
        assert slow.optimizer.gossip._model.tuner.state.present.name == choice
        assert torch.equal(fast.weights, slow.weights), choice
        results.add(slow.weights.numpy().tobytes())
    assert len(results) >= len(LOSSY) + len(of_gossip) + 1
    with pytest.raises(hvd.ConfigError, match=r"'delayed' is no candidate.* five-levels\."):
        trained_with(me, "delayed", 1.0)


@on_ranks([Job(2)])
def test_that_variable_also_holds_after_a_checkpoint_of_another_choice(me: Rank) -> None:
    for saved, how in (("host", {}), ("accurate-4", {}), ("delayed-int8", {"method": "auto"})):
        old, path = trained_with(me, saved, 1.0, **how), me.new_path()
        hvd.save_checkpoint(path, model=old.model, optimizer=old.optimizer)
        new = trained_with(me, "accurate", 1.0, **how)
        hvd.restore(path, model=new.model, optimizer=new.optimizer)
        assert new.train(2).choice == "accurate"
        assert len({*me.gather(new.weights.numpy().tobytes())}) == 1


def exact_gradient(me, script):
    """Run one backward pass; return whether its average is exact, as only that of two ranks is."""
    loss, first = script.loss(), script.model[0].weight
    (own,) = torch.autograd.grad(loss, first, retain_graph=True)
    loss.backward()
    return torch.equal(first.grad, torch.tensor(me.gather(own.tolist())).mean(0))


@on_ranks([Job(2)])
def test_the_gradient_after_an_unused_one_is_exact_and_two_are_a_habit(me: Rank) -> None:
    clearings = (
        (torch.optim.SGD, lambda script: script.optimizer.zero_grad()),
        (torch.optim.SGD, lambda script: script.model.zero_grad(set_to_none=False)),
        (Whitening, lambda script: script.model.zero_grad()),  # in fp16
    )
    for kind, clear in clearings:
        with slow_link(1.0, 12.0):
            script, are_exact = Script(me, kind).train(), []
            for steps in (False, True, True, False, *[True] * 17):
                clear(script)
                are_exact.append(exact_gradient(me, script))
                if steps:
                    script.optimizer.step()
        assert are_exact == [False, True, False, False, *[True] * 17]
        assert script.choice not in LOSSY


@on_ranks([Job(2), Job(3, "auto", 2)])
def test_one_rank_that_finds_the_habit_gives_all_ranks_the_exact_mean(me: Rank) -> None:
    with mock.patch.dict(os.environ, GOSSIP_HVD_CHOICE="accurate-4"):
        script = Script(me).train(2)
    expected = Script(me, method="allreduce")
    expected.model.load_state_dict(script.model.state_dict())
    expected.random.set_state(script.random.get_state())
    if me.rank == 1:
        unused = script.optimizer.gossip._model.unused
        unused.is_on = True
        unused.keep_exact()
    assert torch.equal(script.train(2).weights, expected.train(2).weights)


def search(script, library, lbfgs):
    """Let L-BFGS minimize the loss of one batch on each rank."""
    state = script.random.get_state()

    def closure():
        script.random.set_state(state)
        script.optimizer.zero_grad()
        (loss := script.loss()).backward()
        script.optimizer.synchronize()
        return library.allreduce(loss.detach(), name="loss")

    lbfgs.step(closure)
    return script.weights


@on_ranks([Job(2)])
def test_lbfgs_gets_the_gradients_that_horovod_gives_it(me: Rank) -> None:
    with slow_link(1.0, 12.0):
        theirs, ours = Script(me, library=horovod), Script(me).train()
        assert ours.choice in QUANTIZED
        theirs.model.load_state_dict(ours.model.state_dict())
        theirs.random.set_state(ours.random.get_state())
        after_sgd = [
            search(script, library, torch.optim.LBFGS(script.model.parameters()))
            for script, library in ((theirs, horovod), (ours, hvd))
        ]
        theirs, ours = (Script(me, torch.optim.LBFGS, library) for library in (horovod, hvd))
        for _ in range(2):
            wrapped = search(theirs, horovod, theirs.optimizer), search(ours, hvd, ours.optimizer)
    assert torch.equal(*after_sgd)
    assert torch.equal(*wrapped)


@on_ranks([Job(2)])
def test_accumulated_gradients_and_skipped_steps_are_no_such_habit(me: Rank) -> None:
    script = Script(me)
    for _ in range(3):  # These warm a device up.
        script.loss().backward()
        script.optimizer.zero_grad()
    script.train(4, passes=3)
    for _ in range(6):
        script.optimizer.zero_grad()
        (torch.nan * script.loss()).backward()
    if GradScaler is getattr(torch.amp, "GradScaler", None):
        script.optimizer.zero_grad()
        scaler = GradScaler("cpu", init_scale=2.0**127)
        for _ in range(6):
            script.model.zero_grad()
            scaler.scale(1e6 * script.loss()).backward()
            scaler.step(script.optimizer)
            scaler.update()
    assert not script.ruled_out >= LOSSY


@on_ranks([Job(2)])
def test_a_script_goes_back_some_steps_after_a_nan(me: Rank) -> None:
    found = []
    for library in (horovod, hvd):
        script = Script(me, library=library).train(28)
        saved = copy.deepcopy(script.model.state_dict())
        script.model[0].weight.data[0, 0] = torch.nan
        script.train(8).model.load_state_dict(saved)
        found.append(script.train(4).weights)
    assert found[1].isfinite().all()
    torch.testing.assert_close(*found, atol=1e-3, rtol=0)


@on_ranks([Job(2, "world")])
def test_adasum_and_the_attributes_are_horovods(me: Rank) -> None:
    found = [Script(me, library=one, op=hvd.Adasum).train(3).weights for one in (horovod, hvd)]
    assert torch.equal(*found)
    theirs, ours = (Script(me, library=one, op=hvd.Sum).optimizer for one in (horovod, hvd))
    for optimizer in (theirs, ours):
        optimizer.set_backward_passes_per_step(3)
    for name in ("backward_passes_per_step", "op", "gradient_predivide_factor", "process_set"):
        assert getattr(ours, name) == getattr(theirs, name), name


class Holding(torch.optim.Optimizer):
    """Holds another optimizer, and never calls the constructor of its base class."""

    def __init__(self, parameters, lr=0.01):
        self.inner = torch.optim.SGD(parameters, lr)
        self.param_groups, self.defaults = self.inner.param_groups, self.inner.defaults

    def step(self, closure=None):
        self.inner.step(closure)

    def zero_grad(self):
        self.inner.zero_grad()


class Tripling(horovod.Compression.none):
    compress = staticmethod(lambda tensor: (3 * tensor, None))
    decompress = staticmethod(lambda tensor, _: tensor / 3)


WITH_MOMENTUM = functools.partial(torch.optim.SGD, momentum=0.9)


def freeze_another_layer(me, script):
    script.model[me.rank].requires_grad_(False)


def freeze_on_one_rank(me, script):
    script.model[0].requires_grad_(not me.rank)


def append_local(me, script):
    script.model.append(nn.LayerNorm(32))
    script.optimizer.param_groups[0]["params"] += script.model[-1].parameters()


def convert(me, script):
    script.model.to(torch.float64)
    script.optimizer.state.clear()
    script.dtype = torch.float64


@on_ranks([Job(2)], bare=True)
def test_the_baseline_has_horovods_bits_also_on_a_long_link(me: Rank) -> None:
    def trained(library, kind=torch.optim.SGD, *, start=0.0, **how):
        script = Script(me, kind, library, **how)
        script.model[0].weight.data += start
        return script.train(36).weights

    with (
        mock.patch.dict(os.environ, GOSSIP_HVD_METHOD="baseline"),
        mock.patch("gossip_hvd.job.scope.FAR", 1e-12),
    ):
        hvd.init(node_size=1)
        cases = {"op": hvd.Adasum}, {"compression": Tripling}, {"kind": Holding}
        with slow_link(1.0, 12.0):
            for how in ({}, *cases, {"start": 0.1 * me.rank}):
                assert torch.equal(trained(hvd, **how), trained(horovod, **how)), how
        assert Script(me).train(2).optimizer.gossip.round == 2
        for change in (freeze_another_layer, freeze_on_one_rank, append_local, convert):
            ours, theirs = (Script(me, WITH_MOMENTUM, one).train(2) for one in (hvd, horovod))
            for script in (ours, theirs):
                change(me, script)
                script.train(34)
            assert torch.equal(ours.weights, theirs.weights), change
            assert ours.optimizer.gossip.round == 36
        unlike = (torch.optim.SGD, torch.optim.Adam)[me.rank]  # Our optimizer refuses that.
        assert torch.equal(trained(hvd, unlike), trained(horovod, unlike))
        hvd.shutdown()


@on_ranks([Job(2, "world")])
def test_the_baseline_resumes_a_checkpoint_of_the_default_with_a_frozen_layer(me: Rank) -> None:
    old, path = Script(me).train(1), me.new_path()
    old.model[0].requires_grad_(False)
    hvd.save_checkpoint(path, model=old.train(1).model, optimizer=old.optimizer)
    with mock.patch.dict(os.environ, GOSSIP_HVD_METHOD="baseline"):
        new = Script(me)
    new.model[0].requires_grad_(False)
    hvd.restore(path, model=new.model, optimizer=new.optimizer)
    new.random.set_state(old.random.get_state())
    assert torch.equal(new.train(1).weights, old.train(1).weights)


@on_ranks([Job(2, "world")])
def test_the_default_resumes_with_a_layer_that_is_frozen_after_restore(me: Rank) -> None:
    for choice in ("allreduce", "normalized-4"):
        with mock.patch.dict(os.environ, GOSSIP_HVD_CHOICE=choice):
            old, new = Script(me).train(1), Script(me)
        old.model[0].requires_grad_(False)
        hvd.save_checkpoint(
            path := me.new_path(), model=old.train(2).model, optimizer=old.optimizer
        )
        assert hvd.restore(path, model=new.model, optimizer=new.optimizer).rounds == {"": 3}
        new.model[0].requires_grad_(False)
        new.random.set_state(old.random.get_state())
        saved = old.weights
        error = (new.train(1).weights - old.train(1).weights).norm()
        assert error <= (choice != "allreduce") * 0.5 * (old.weights - saved).norm()
        assert hvd.allgather(new.weights[None]).eq(new.weights).all()


@on_ranks([Job(2, "world")])
def test_the_baseline_resumes_with_a_layer_that_is_now_frozen_before_wrapping(me: Rank) -> None:
    def with_a_frozen_layer(parameters, lr=0.01):
        parameters = [*parameters]
        parameters[0].requires_grad_(False)
        return torch.optim.SGD(parameters, lr)

    with mock.patch.dict(os.environ, GOSSIP_HVD_METHOD="baseline"):
        old, new = Script(me).train(1), Script(me, with_a_frozen_layer)
    old.model[0].weight.requires_grad_(False)
    hvd.save_checkpoint(path := me.new_path(), model=old.train(1).model, optimizer=old.optimizer)
    assert hvd.restore(path, model=new.model, optimizer=new.optimizer).rounds == {"": 2}
    new.random.set_state(old.random.get_state())
    assert torch.equal(new.train(1).weights, old.train(1).weights)


@on_ranks([Job(2, "world")])
def test_the_default_runs_a_class_that_it_cannot_follow_and_unequal_passes(me: Rank) -> None:
    passes = 1 + me.rank
    for how in ({"kind": Holding}, {}):
        both = (
            Script(me, library=one, backward_passes_per_step=passes, **how)
            for one in (horovod, hvd)
        )
        assert torch.equal(*(script.train(3, passes).weights for script in both)), how


@on_ranks([Job(2)])
def test_one_line_says_that_horovods_own_optimizer_is_not_accelerated(me: Rank) -> None:
    Script(me)  # ``warned`` needs a job with a model.
    with mock.patch.object(unattached, "_hooks", []):  # as in a new process
        unattached.watch_for_unattached_steps()
        with warned(me, "nothing is accelerated", "gossip_hvd.torch.DistributedOptimizer"):
            Script(me, library=horovod).train(3)
        messages.forget()
        with warned(me):
            Script(me, op=hvd.Adasum).train(3)


@on_ranks([Job(2)])
def test_nothing_refuses_for_the_sake_of_gossip(me: Rank) -> None:
    def tied(library, **how):
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(4, 4, bias=False) for _ in range(2)))
        model[1].weight.data = model[0].weight.data
        sgd = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = library.DistributedOptimizer(sgd, model.named_parameters(), **how)
        model(torch.full((4,), 1.0 + me.rank)).sum().backward()
        optimizer.step()
        return model[0].weight

    assert torch.equal(tied(hvd), tied(horovod))
    with pytest.raises(hvd.ConfigError, match="memory"):
        tied(hvd, method="auto")
