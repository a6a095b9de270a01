"""No lossy all-reduce makes a finite gradient infinite or a tensor zero."""

from __future__ import annotations

import math
from unittest import mock

import horovod.torch as horovod
import numpy as np
import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from torch import nn
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.auto import policy
from gossip_hvd.auto.candidates import LOSSY
from gossip_hvd.auto.guards.data_skew import DataSkew
from gossip_hvd.torch.core.operations import compat

pytestmark = pytest.mark.large_model

JOBS = [Job(2), Job(3, "auto", 2)]
EXPONENTS = {
    torch.float16: (-3, 4),
    torch.bfloat16: (-30, 30),
    torch.float32: (-30, 30),
    torch.float64: (-60, 60),
}
"""Of ten: the sizes of gradients whose exact mean is finite and not zero."""


def drawn(seed, step, rank, parameters):
    """Return a rank's gradients: of any scale, with spikes, and zero on some ranks or on all."""
    common, own = (np.random.default_rng([seed, step, *more]) for more in ((), (rank,)))
    gradients = []
    for p in parameters:
        least, most = EXPONENTS[p.dtype]
        is_usual, exponent = step % 2 == 0, common.uniform(least, most)
        values = own.normal(size=p.shape) * 10.0 ** (-1 if is_usual else exponent)
        if own.random() < 0.15:
            values.flat[own.integers(values.size)] = 10.0**most * own.choice([-1, 1])
        is_zero = common.random() < 0.1, own.random() < 0.2
        gradients.append(torch.from_numpy(values * (not any(is_zero))).to(p.dtype))
    return gradients


@on_ranks(JOBS)
def test_any_finite_gradients_stay_finite_and_no_tensor_vanishes(me: Rank) -> None:
    for seed, name in enumerate(2 * sorted(LOSSY)):
        random = np.random.default_rng(seed)
        dtypes = [torch.float32, *random.choice([*EXPONENTS], 3)]
        parameters = [nn.Parameter(torch.zeros(random.integers(20, 400), dtype=d)) for d in dtypes]
        parameters[2].requires_grad_(False)
        timing = "blocking" if seed >= len(LOSSY) else None
        with scripted({0: name}):
            optimizer = torch.optim.SGD(parameters[:3], 0.0)
            hvd.DistributedOptimizer(optimizer, method="auto", timing=timing)
            for step in range(12):
                parameters[2].requires_grad_(step >= 4)
                if step == 8:
                    optimizer.add_param_group({"params": parameters[3:]})
                trained = parameters[: 2 + step // 4]
                every = [drawn(seed, step, rank, trained) for rank in range(me.size)]
                optimizer.zero_grad()
                torch.autograd.backward([p * 1 for p in trained], every[me.rank])
                for p, *terms in zip(trained, *every, strict=True):
                    terms, found = torch.stack(terms).double(), p.grad.double()
                    where = name, seed, step, p.dtype
                    assert found.isfinite().all(), where
                    assert found.any() == terms.any(), where
                    assert found.abs().max() <= 64 * terms.abs().max(), where
                    assert len(set(me.gather(found.numpy().tobytes()))) == 1, where
                optimizer.step()


def backward_that_raises(parameters):
    """Compute ordinary gradients, and raise when all of them are ready."""
    source = torch.ones((), requires_grad=True) * 1
    source.register_hook(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        sum((p * source).sum() for p in parameters).backward()


@on_ranks(JOBS)
def test_a_gradient_of_many_chunks_is_averaged_exactly_only_if_out_of_range(me: Rank) -> None:
    size = 700_001
    parameters = [nn.Parameter(torch.zeros(size)) for _ in range(2)]
    usual = torch.randn(size, generator=torch.Generator().manual_seed(0))

    def is_exact(gradient):
        """Return whether the mean is exact if only the last rank has this gradient."""
        optimizer.zero_grad()
        own = gradient * (me.rank == me.size - 1)
        torch.autograd.backward([p * 1 for p in parameters], [usual.clone(), own])
        found = parameters[1].grad.clone()
        optimizer.step()
        assert found.isfinite().all()
        return torch.allclose(found, gradient / me.size, rtol=1e-5, atol=0)

    with scripted({0: "five-levels"}):
        optimizer = torch.optim.SGD(parameters, 0.0)
        # With these options each gradient leaves in its own hook.
        hvd.DistributedOptimizer(optimizer, method="auto", chunk_bytes=1 << 19, progress="hooks")
        assert not [is_exact(usual) for _ in range(4)][-1]
        for place in (0, size // 2, size - 1):
            spiked, is_there = usual.clone(), torch.arange(size) == place
            spiked[place] = -1e36
            assert is_exact(spiked)
            assert not is_exact(torch.where(is_there, 1, 1e-30 * usual))
        assert is_exact(1e-30 * usual)
        for gradient in (spiked, 1e-30 * usual):
            backward_that_raises(parameters)
            assert is_exact(gradient)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
def test_peaks_have_either_sign_and_contiguous_values_are_read_by_the_c_loop(dtype) -> None:
    tiny = torch.finfo(dtype).tiny
    rows = [[1, 3], [2, -6], [0, -0.0], [0, -tiny], [1, -math.inf], [math.nan, 1]]
    rows = torch.tensor(rows, dtype=dtype).repeat_interleave(33, dim=1)
    with mock.patch.object(torch.Tensor, "amin", side_effect=AssertionError):
        found = compat.peaks([*rows, rows[1, -1]])
    expected = torch.tensor([3, 6, 0, tiny, math.inf, math.nan, 6], dtype=dtype)
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)
    assert compat.peaks([rows[:2, 0], rows[:2, -1]]).tolist() == [2, 6]


def clipped_training(wrap, rank, spike, factor=1.0):
    """Return the weights after steps with clipping, one of which has a spike on rank 1."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 16))
    named = model.named_parameters(prefix=f"{spike}")
    optimizer = wrap(torch.optim.SGD(model.parameters(), 0.05 / factor), named)
    torch.manual_seed(1 + rank)
    for step in range(8):
        x = torch.randn(32, 32)
        optimizer.zero_grad()
        loss = factor * (model(x) - x[:, :16]).square().mean()
        (loss * (spike if (step, rank) == (4, 1) else 1)).backward()
        optimizer.synchronize()
        nn.utils.clip_grad_norm_(model.parameters(), factor) if spike > 1 else None
        with optimizer.skip_synchronize():
            optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@on_ranks(JOBS)
def test_spikes_and_tiny_gradients_train_as_under_horovod(me: Rank) -> None:
    def ours(optimizer, named):
        return hvd.DistributedOptimizer(optimizer, named, method="auto")

    for spike, factor in ((1e8, 1.0), (1e13, 1.0), (1, 1e-18)):
        expected = clipped_training(horovod.DistributedOptimizer, me.rank, spike, factor)
        for name in ("host-fp16", "five-levels"):
            with scripted({0: name}):
                found = clipped_training(ours, me.rank, spike, factor)
            is_exact = factor < 1 or name == "host-fp16"
            assert (found - expected).norm() < (1e-4 if is_exact else 0.05), (name, spike)


@on_ranks([Job(2)])
def test_a_tensor_whose_usual_values_would_vanish_in_fp16_is_exact(me: Rank) -> None:
    parameters = [nn.Parameter(torch.zeros(999)) for _ in range(2)]
    usual = torch.randn(999, generator=torch.Generator().manual_seed(0))
    with scripted({0: "host-fp16"}):
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(parameters, 0.0), method="auto")
        torch.autograd.backward([p * 1 for p in parameters], [usual.clone(), 3e-7 * usual])
        assert torch.equal(parameters[0].grad, usual.half().float())
        assert torch.equal(parameters[1].grad, 3e-7 * usual)
        optimizer.step()


class Fit:
    """A linear fit with Adam."""

    def __init__(self, me, **options):
        torch.manual_seed(0)
        self.me, self.model = me, nn.Linear(128, 64)
        self.model.bias.requires_grad_(False)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 1e-6)
        self.gossip = hvd.DistributedOptimizer(self.optimizer, method="auto", **options).gossip
        torch.manual_seed(1 + me.rank)

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            errors = self.model(torch.randn(16, 128)) - torch.randn(16, 64)
            errors.square().mean().backward()
            self.optimizer.step()
            self.me.settle()  # The samples have arrived by the next step.
        return self

    @property
    def evidence(self):
        return self.gossip._model.factory.evidence.known


@on_ranks([Job(2)])
def test_the_evidence_outlives_an_engine_and_is_saved_whole(me: Rank) -> None:
    with mock.patch.object(policy, "_next_trial", return_value=None):
        run = Fit(me)
        run.gossip._model.factory.evidence.rule_out(frozenset(["accurate-4"]), "a finding")
        run.gossip._model.factory.evidence.allow("five-levels")
        found = run.train(9).evidence
        run.model.bias.requires_grad_(True)
        engine = run.gossip._model.engine
        assert run.train(1).gossip._model.engine is not engine
        assert run.gossip._model.engine.tuner.evidence.known == found
        resumed = Fit(me)
        resumed.model.bias.requires_grad_(True)
        resumed.gossip.load_state_dict(run.gossip.state_dict())
    assert resumed.evidence == found


@on_ranks([Job(2)])
def test_a_guard_that_cannot_start_forbids_what_it_guards(me: Rank) -> None:
    with mock.patch.object(DataSkew, "start", side_effect=MemoryError):
        assert Fit(me).evidence.forbids_gossip


@on_ranks([Job(2)])
def test_a_weight_that_is_not_finite_is_named_once_under_every_all_reduce(me: Rank) -> None:
    for name in ("host", "host-fp16", "allreduce", "five-levels"):
        with scripted({0: name}):
            run = Fit(me).train(19)
            if me.rank:
                run.model.weight.data[5, 7] = math.nan
            when = "one of steps 1 to 3" if name in ("host", "allreduce") else "of step 20."
            with warned(me, "are not finite", when):
                run.train(40)
    with scripted({0: "host"}), warned(me):
        mask = nn.Parameter(torch.tensor([0.0, 0.0, -math.inf]))
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD([mask], 0.1), method="auto")
        for _ in range(33):
            optimizer.zero_grad()
            mask.softmax(0)[0].backward()
            optimizer.step()
        assert mask[0] < mask[1]
        run = Fit(me, nan_policy="ignore")
        run.model.bias.data[0] = math.nan
        assert run.train(33).model.weight.isnan().any()
