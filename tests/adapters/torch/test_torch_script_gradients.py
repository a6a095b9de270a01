"""What a script does to its gradients and weights is part of the mean, or limits the choice."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from unittest import mock

import horovod.torch as horovod
import pytest
import torch
from findings import findings
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from torch import nn
from torch.nn.utils import parameters_to_vector, prune

import gossip_hvd.torch as hvd
from gossip_hvd.auto.candidates import ALL_REDUCES, LOSSY
from gossip_hvd.auto.findings import SHUFFLED_DATA
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.torch.core.checks import checked_steps

pytestmark = pytest.mark.large_model

JOBS = [Job(2), Job(3, "auto", 2)]


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 8))


def batch(rank, step):
    return torch.randn(8, 16, generator=torch.Generator().manual_seed(100 * step + rank))


def losses(model, x):
    return (model(x) - x[:, :8]).square().mean(0)


def weights(model):
    return parameters_to_vector(model.parameters()).detach()


def evidence_of(optimizer):
    return optimizer.gossip._model.factory.evidence


class MeanOfSum:
    compress = staticmethod(lambda tensor: (tensor, None))
    decompress = staticmethod(lambda tensor, _: tensor / hvd.size())


class MajorityVote:
    compress = staticmethod(lambda tensor: (tensor.sign().half(), tensor.dtype))
    decompress = staticmethod(lambda tensor, dtype: tensor.sign().to(dtype) / 100)


def with_compressor(library, rank, compression, **options):
    model = network()
    named = model.named_parameters(prefix=compression.__name__)
    optimizer = library.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), 0.1), named, compression, op=hvd.Sum, **options
    )
    for step in range(4):
        optimizer.zero_grad()
        losses(model, batch(rank, step)).mean().backward()
        optimizer.step()
    return model, optimizer


@on_ranks(JOBS)
def test_a_compressor_of_the_script_runs_as_under_horovod(me: Rank) -> None:
    for compression in (MajorityVote, MeanOfSum):
        expected = weights(with_compressor(horovod, me.rank, compression)[0])
        model, optimizer = with_compressor(hvd, me.rank, compression, method="auto")
        assert (weights(model) - expected).abs().max() < 1e-6
        assert evidence_of(optimizer).known.ruled_out == {*ALL_REDUCES}
        assert evidence_of(optimizer).known.forbids_gossip
    for options in ({"recipe": "accurate", "bits": 8}, {"method": "crossover"}):
        model, _ = with_compressor(hvd, me.rank, MeanOfSum, **options)
        hvd.average_parameters(model)
        assert (weights(model) - expected).norm() < 0.05 * (weights(network()) - expected).norm()


@on_ranks([Job(2, "node")])
def test_without_horovods_all_reduce_the_job_refuses_to_choose_for_a_compressor(me: Rank) -> None:
    with pytest.raises(ConfigError, match="cannot apply the compression MajorityVote"):
        with_compressor(hvd, me.rank, MajorityVote, method="auto")


@on_ranks(JOBS)
def test_a_gradient_that_the_script_replaces_is_averaged_over_all_ranks(me: Rank) -> None:
    model, control = network(), network()
    optimizer, plain = (torch.optim.SGD(one.parameters(), 0.1) for one in (model, control))
    with scripted({0: "host", 4: "allreduce"}):
        hvd.DistributedOptimizer(optimizer, method="auto")
        for step in range(8):
            optimizer.zero_grad()
            first, second, *_ = losses(model, batch(me.rank, step))
            own = torch.autograd.grad(second, [*model.parameters()], retain_graph=True)
            first.backward()
            for p, gradient in zip(model.parameters(), own, strict=True) if step > 1 else ():
                p.grad = p.grad + gradient
            optimizer.step()
            plain.zero_grad()
            rows = torch.cat([batch(rank, step) for rank in range(me.size)])
            losses(control, rows)[: 1 + (step > 1)].sum().backward()
            plain.step()
    assert len(set(me.gather(weights(model).numpy().tobytes()))) == 1
    assert (weights(model) - weights(control)).abs().max() < 1e-6


@on_ranks([Job(2)])
def test_a_gradient_that_is_computed_from_the_mean_is_not_sent_again(me: Rank) -> None:
    model, operations = network(), session.current().operations
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), method="auto")
    losses(model, batch(me.rank, 0)).mean().backward()
    for p in model.parameters():
        p.grad = p.grad.clamp(-0.01, 0.01)
    with mock.patch.object(operations, "compute", wraps=operations.compute) as compute:
        optimizer.step()
    assert [call.kwargs["op"] for call in compute.call_args_list] == ["max"]


def private(optimizer, model, rank):
    if not sys.modules.get("scipy"):  # It is hidden from ranks, so that they start sooner.
        sys.modules.pop("scipy", None)
    opacus = import_module("opacus")
    options = {"noise_multiplier": 1.0, "max_grad_norm": 0.5, "expected_batch_size": 8}
    generator = torch.Generator().manual_seed(rank)
    wrapped = opacus.optimizers.DPOptimizer(optimizer, generator=generator, **options)
    return wrapped, opacus.GradSampleModule(model)


@pytest.mark.skipif(not find_spec("opacus"), reason="it needs Opacus")
@pytest.mark.filterwarnings("ignore:Full backward hook")
@pytest.mark.slow
@on_ranks(JOBS)
def test_under_opacus_only_noised_gradients_leave_a_rank(me: Rank) -> None:
    model, twin = network(), network()
    inner = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), method="auto")
    pairs = (
        private(inner, model, me.rank),
        private(torch.optim.SGD(twin.parameters(), 0.1), twin, me.rank),
    )
    for step in range(6):
        before = weights(model)
        nn.utils.vector_to_parameters(before.clone(), twin.parameters())
        with mock.patch.object(checked_steps, "select") as sampled:
            for optimizer, module in pairs:
                optimizer.zero_grad()
                losses(module, batch(me.rank, step)).mean().backward()
            inner.synchronize()
        assert (inner.gossip.round, sampled.call_count) == (step, 0)
        assert all(map(torch.equal, *([p.grad for p in m.parameters()] for m in (model, twin))))
        for optimizer, _ in pairs:
            optimizer.step()
        intended = horovod.allreduce(weights(twin), name="private")
        assert (weights(model) - intended).abs().max() < 1e-6
    assert evidence_of(inner).known.forbids_gossip
    assert evidence_of(inner).known.ruled_out == LOSSY


class UnitRows(torch.optim.SGD):
    def step(self, closure=None):
        super().step()
        matrix = self.param_groups[0]["params"][0]
        matrix.data /= matrix.data.norm(dim=-1, keepdim=True)


def nothing(model):
    pass


def mask(model):
    model[2].weight.data[:, ::2] = 0


HABITS = {
    "": {"before": lambda model: nn.utils.clip_grad_norm_(model.parameters(), 1e-3)},
    "calls a collective": {"before": lambda model: hvd.allgather(model[0].bias.grad)},
    "collective inside": {"before": lambda model: horovod.allgather(model[0].bias.grad)},
    "masks or constrains '2.weight'": {"after": mask},
    "has the mask": {"prepare": lambda model: prune.l1_unstructured(model[0], "weight", 0.5)},
    "keeps the rows of '0.weight' at length 1": {"kind": UnitRows},
}


def causes_against_gossip(me, prepare=nothing, before=nothing, after=nothing, kind=torch.optim.SGD):
    """Return rank 0's cause when the data are first found to be shuffled, or else at the end."""
    model = network()
    prepare(model)
    optimizer = kind(model.parameters(), 0.1)
    with scripted({0: "allreduce"}), findings() as found:
        hvd.DistributedOptimizer(optimizer, model.named_parameters(), method="auto")
        for step in range(16):
            optimizer.zero_grad()
            losses(model, batch(me.rank, step)).mean().backward()
            before(model)
            optimizer.step()
            after(model)
            hvd.allreduce(torch.ones(1))  # as for a log
            if me.gather(SHUFFLED_DATA in found)[0]:
                break
    return me.gather((evidence_of(optimizer).against_gossip, SHUFFLED_DATA in found))[0]


@on_ranks([Job(2)])
def test_what_gossip_would_break_forbids_it_before_the_data_allow_it(me: Rank) -> None:
    for words, habit in HABITS.items():
        cause, is_shuffled = causes_against_gossip(me, **habit)
        assert words in cause, (words, cause)
        assert type(horovod.global_process_set).__module__.startswith("horovod.")  # unwatched
        assert words or (cause, is_shuffled) == ("", True)
