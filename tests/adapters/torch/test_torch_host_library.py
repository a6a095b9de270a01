"""``method="auto"`` averages over all ranks with Horovod itself, and changes to and from that."""

from __future__ import annotations

import copy
import os
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import horovod.torch as horovod
import pytest
import torch
from gpu.stand_in import a_card
from horovod.common.exceptions import HorovodInternalError
from pretended_nccl import pretended_nccl
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.adapter.host_reduction import Devices
from gossip_hvd.auto import policy
from gossip_hvd.auto.candidates import HostLibrary
from gossip_hvd.auto.sampling.windows import StepTimer
from gossip_hvd.auto.step_times.round_timer import RoundTimer
from gossip_hvd.auto.tuner import tuner_of
from gossip_hvd.buffer.device import Event
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.waits import current_waits, facts_of
from gossip_hvd.job import session
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.groups.default_group import init_process_group
from gossip_hvd.torch.core.reduction import host_library, host_operations
from gossip_hvd.torch.core.reduction.host_library import HostWait
from gossip_hvd.torch.core.reduction.scatter import SlicedTensors, put_slices

pytestmark = pytest.mark.large_model

UNEQUAL = Job(3, "auto", 2)
TO_AND_FRO = {0: "host", 1: "host", 4: "allreduce", 6: "host"}


class Net(torch.nn.Module):
    def __init__(self, *, sparse):
        super().__init__()
        self.rows = torch.nn.Embedding(50, 64, sparse=sparse)
        self.layers = torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(3)))

    def forward(self, step, rank, part=0):
        random = torch.Generator().manual_seed(1000 * step + 10 * rank + part)
        inputs = torch.randn(8, 64, generator=random)
        if (step + rank) % 3:  # Not every rank has a gradient of the rows.
            inputs = inputs + self.rows(torch.randint(50, (8,), generator=random))
        return (self.layers(inputs) - 1).square().mean()


class Run:
    """A model on all ranks, and as its control a copy that gets all ranks' samples in one process.

    Attributes:
        by_host: for each step, whether this library has sent no gradients to other nodes.
    """

    def __init__(self, me, *, sparse=False, passes=1, op=hvd.Average, **options):
        torch.manual_seed(0)
        self.me, self.model, self.passes = me, Net(sparse=sparse), passes
        self.control = copy.deepcopy(self.model)
        self.optimizer, self.plain = (
            torch.optim.SGD(one.parameters(), 0.02) for one in (self.model, self.control)
        )
        options = {"method": "auto", "backward_passes_per_step": passes, "op": op, **options}
        named = self.model.named_parameters()
        self.gossip = hvd.DistributedOptimizer(self.optimizer, named, **options).gossip
        self.divisor, self.by_host = 1 if op == hvd.Sum else me.size, []

    def train(self, steps):
        for _ in range(steps):
            before, step = self.gossip._model.engine.record.bytes_sent, len(self.by_host)
            self.optimizer.zero_grad()
            for part in range(self.passes):
                self.model(step, self.me.rank, part).backward()
            self.optimizer.step()
            self.by_host.append(self.gossip._model.engine.record.bytes_sent - before < 1000)
            self.step_control(step, range(self.me.size))
        return self

    def step_control(self, step, ranks):
        self.plain.zero_grad()
        losses = (self.control(step, rank, part) for rank in ranks for part in range(self.passes))
        (sum(losses) / self.divisor).backward()
        self.plain.step()

    @property
    def weights(self):
        return torch.nn.utils.parameters_to_vector(self.model.parameters()).detach()

    @property
    def error(self):
        expected = torch.nn.utils.parameters_to_vector(self.control.parameters())
        return (self.weights - expected).abs().max().item()

    @property
    def is_equal_everywhere(self):
        return len(set(self.me.gather(self.weights.numpy().tobytes()))) == 1

    @property
    def library(self):
        return self.gossip._model.host.library()


@on_ranks([Job(2), UNEQUAL, Job(3, sites="0,1;2")])
def test_it_trains_as_one_process_with_the_scripts_arguments(me: Rank) -> None:
    cases = [
        {"sparse": True},
        {"passes": 2, "op": hvd.Sum},
        {"groups": 2, "gradient_predivide_factor": 4.0},
    ]
    for options in cases if me.job == UNEQUAL else cases[:2]:
        with scripted(TO_AND_FRO):
            run = Run(me, **options).train(8)
        assert run.by_host == [True] * 4 + [False] * 2 + [True] * 2, options
        assert run.error < 1e-6, options
        assert run.is_equal_everywhere
        assert run.library == HostLibrary("Horovod", offers_fp16=True)


@on_ranks([Job(2)])
def test_the_bytes_that_the_job_counts_include_those_of_horovod(me: Rank) -> None:
    with scripted({0: "host", 2: "host-fp16"}):
        run = Run(me).train(3)
    assert run.gossip.bytes_sent == 2.5 * run.gossip.layout.nbytes


@on_ranks([Job(2)])
def test_bfloat16_counts_as_the_float32_that_horovod_sends_and_may_go_in_fp16(me: Rank) -> None:
    sizes = torch.tensor([0.5, 2.0**40, 2.0**-40], dtype=torch.bfloat16)  # fp16 holds the first.
    parameters = [torch.nn.Parameter(sizes.new_zeros(1024)) for _ in sizes]
    optimizer = torch.optim.SGD(parameters, 0.0)
    with scripted({0: "host", 2: "host-fp16"}):
        gossip = hvd.DistributedOptimizer(optimizer, method="auto").gossip
        for _ in range(3):
            optimizer.zero_grad()
            loss = sum((p * size).sum() for p, size in zip(parameters, sizes, strict=True))
            (loss * (1 + me.rank)).backward()
            assert torch.equal(torch.stack([p.grad[0] for p in parameters]), 1.5 * sizes)
            optimizer.step()
    assert gossip.bytes_sent == 3 * 1024 * (4 + 4 + 2)
    tuner = tuner_of(gossip._model.engine)
    bits = {one.method: tuner.job_model().bits_with(one) for one in tuner.state.candidates}
    assert (bits["host"], bits["host-fp16"]) == (32, 16)


@on_ranks([UNEQUAL])
def test_the_largest_gradient_in_fp16_does_not_shrink_with_the_ranks(me: Rank) -> None:
    """The sum of three would overflow. Only fp16 loses the last 1."""
    parameter = torch.nn.Parameter(torch.zeros(1024))
    optimizer = torch.optim.SGD([parameter], 0.0)
    with scripted({0: "host", 1: "host-fp16"}):
        hvd.DistributedOptimizer(optimizer, method="auto")
        for size in (1.0, 1.0, 30_001.0, 70_001.0):
            optimizer.zero_grad()
            (size * parameter).sum().backward()
            error = abs(parameter.grad[0].item() - size)
            assert 0.5 < error < 50 if size == 30_001 else error < 0.1, (size, error)
            optimizer.step()


@contextmanager
def scattering(me, schedule):
    """Yield the sizes that Horovod reduce-scatters; MPI stands in for NCCL, on small tensors."""
    sizes, scatter = [], horovod.grouped_reducescatter_async

    def noting(tensors, **how):
        sizes.extend(map(len, tensors))
        return scatter(tensors, **how)

    with (
        scripted(schedule),
        pretended_nccl(),
        mock.patch("gossip_hvd.allreduce.slices.SMALLEST_SLICE", 1024),
        mock.patch.object(horovod, "grouped_reducescatter_async", noting),
        warned(me),
    ):
        yield sizes


@pytest.mark.default_method
@on_ranks([UNEQUAL, Job(3, "node", 2), Job(5, "auto", 4)])
def test_with_nccl_a_node_reduce_scatters_its_large_tensors(me: Rank) -> None:
    """The node's first rank, and others, join early; not every rank has a gradient of the rows."""
    steps, table, layers = [3, 6, 4, 5, 6][: me.size], [50 * 64], [64 * 64] * 3
    has_siblings = len(me.nodes[me.node]) > 1
    for options, expected in (
        ({"passes": 2}, table + layers),
        ({"op": hvd.Sum, "sparse": True}, layers),
        ({"gradient_predivide_factor": 4.0}, []),
    ):
        with scattering(me, {0: "allreduce"}) as sizes:
            run = Run(me, method=None, **options)
            sizes.clear()
            for step in range(steps[me.rank]):
                run.optimizer.zero_grad()
                for part in range(run.passes):
                    run.model(step, me.rank, part).backward()
                run.optimizer.step()
            hvd.join()
        for step in range(max(steps)):
            run.step_control(step, [rank for rank, count in enumerate(steps) if step < count])
        assert run.error < 1e-6, options
        assert run.is_equal_everywhere
        assert sorted(sizes) == sorted(expected * max(steps) * has_siblings), options

    with scattering(me, {0: "accurate-4"}):  # A gradient out of range is repeated exactly.
        run = Run(me, method=None)
        for model, ranks in ((run.model, [me.rank]), (run.control, range(me.size))):
            (1e-36 * sum(model(1, rank) for rank in ranks) / len(ranks)).backward()
        for found, expected in zip(run.model.parameters(), run.control.parameters(), strict=True):
            torch.testing.assert_close(found.grad, expected.grad, rtol=0, atol=1e-42)
        run.optimizer.step()


@pytest.mark.default_method
@on_ranks([UNEQUAL])
def test_a_reduce_scatter_gives_the_bits_of_the_nodes_all_reduce(me: Rank) -> None:
    """Candidates change, dtypes are mixed, and a hook edits a gradient after ours has run."""

    def double(parameter):
        parameter.grad *= 2

    def train(**options):
        torch.manual_seed(0)
        dtypes = torch.float32, torch.bfloat16, torch.float16, torch.float32, torch.float32
        tensors = [torch.zeros(16, 16, 3, 3, dtype=dtype) for dtype in dtypes]
        tensors[-1] = tensors[-1].to(memory_format=torch.channels_last)
        model = torch.nn.ParameterList([*tensors, torch.zeros(33, 65), torch.zeros(7)])
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
        model[3].register_post_accumulate_grad_hook(double)
        sizes.clear()
        torch.manual_seed(me.rank)
        for _ in range(7):
            optimizer.zero_grad()
            sum((p * torch.randint(-8, 8, p.shape) / 4).sum() for p in model).backward()
            optimizer.step()
        return torch.cat([p.detach().float().flatten() for p in model])

    schedule = {0: "allreduce", 2: "normalized-4", 4: "host", 5: "accurate-4"}
    stand_in = nullcontext() if torch.cuda.is_available() else a_card()
    for options, device in (({}, stand_in), ({"groups": 2}, nullcontext())):
        with scattering(me, schedule) as sizes:
            with device, mock.patch.object(host_operations, "put_slices", wraps=put_slices) as put:
                found = train(**options)
            is_aside = any(call.args[-1] for call in put.call_args_list)
            assert is_aside == (me.node == 0 and not isinstance(device, nullcontext))
            assert sizes == [16 * 16 * 9] * 4 * 6 * (me.node == 0)
            with mock.patch.object(SlicedTensors, "names", return_value=set()):
                assert torch.equal(found, train(**options))
            assert not sizes
        assert len(set(me.gather(found.numpy().tobytes()))) == 1


@pytest.mark.default_method
@on_ranks([UNEQUAL])
def test_no_node_reduce_scatters_if_one_rank_has_no_gpu(me: Rank) -> None:
    with (
        scattering(me, {0: "allreduce"}) as sizes,
        mock.patch.object(host_library, "has_nccl_for", return_value=me.node == 0),
    ):
        assert Run(me, method=None).train(2).error < 1e-6
    assert not sizes


@on_ranks([Job(2)])
def test_with_nccl_it_reduces_after_a_backward_that_uses_torch_distributed(me: Rank) -> None:
    """Two communicators would run at once. A metric between the passes does no harm."""

    def early_reductions(*, in_backward):
        def at_last_gradient(_):
            begun.append(sums.call_count)
            if in_backward:
                torch.distributed.all_reduce(torch.ones(1))

        run, begun = Run(me, groups=4), []
        run.model.rows.requires_grad_(False)
        run.control.rows.requires_grad_(False)
        run.model.layers[0].weight.register_hook(at_last_gradient)
        for _ in range(3):
            sums.reset_mock()
            run.train(1)
            torch.distributed.all_reduce(torch.ones(1))
        assert run.error < 1e-6
        return sum(begun)

    init_process_group()
    grouped = horovod.grouped_allreduce_async_
    with (
        scripted({0: "host"}),
        pretended_nccl(),
        mock.patch.object(horovod, "grouped_allreduce_async_", wraps=grouped) as sums,
    ):
        assert early_reductions(in_backward=False)
        assert not early_reductions(in_backward=True)
    torch.distributed.destroy_process_group()


@on_ranks([Job(2)])
def test_fp16_is_the_scripts_own_compression_and_each_step_reports_its_wait(me: Rank) -> None:
    with scripted({1: "host-fp16"}), mock.patch.object(RoundTimer, "waited_for_host") as waited:
        ours = Run(me).train(1)
        waited.reset_mock()
        start = ours.weights
        ours.train(3)
    assert [call.args[0] >= 0 for call in waited.call_args_list] == [True] * 3
    with scripted({1: "host"}), warned(me):
        own = Run(me, compression=hvd.Compression.fp16).train(1)
        torch.nn.utils.vector_to_parameters(start.clone(), own.model.parameters())
        own.train(3)
    # It divides before the sum, which rounds subnormal values differently.
    torch.testing.assert_close(ours.weights, own.weights, rtol=0, atol=1e-7)
    assert 1e-7 < ours.error < 1e-3
    assert own.library == HostLibrary("Horovod", offers_fp16=False)


@on_ranks([UNEQUAL])
def test_it_changes_to_gossip_and_back_and_ends_with_one_model(me: Rank) -> None:
    with scripted({1: "host", 3: "gossip", 6: "host"}):
        run = Run(me).train(9)
    assert run.by_host[1:] == [True] * 2 + [False] * 4 + [True] * 2
    assert run.is_equal_everywhere


@on_ranks([UNEQUAL])
def test_a_restored_job_goes_on_with_its_method(me: Rank) -> None:
    with scripted({1: "host", 3: "gossip"}):
        run = Run(me).train(2)
        saved = [copy.deepcopy(one.state_dict()) for one in (run.model, run.control, run.gossip)]
        assert (run.gossip.method.name, run.gossip.method.options()) == ("allreduce", {})
        run.train(3)
    for one, state in zip((run.model, run.control, run.gossip), saved, strict=True):
        one.load_state_dict(state)
    with scripted({3: "host"}):
        run.train(4)
    assert run.by_host[-2:] == [True, True]
    assert run.error < 1e-6


@on_ranks([UNEQUAL])
def test_a_checkpoint_of_horovods_steps_resumes_with_any_all_reduce(me: Rank) -> None:
    folder = me.new_store_url().removeprefix("file://")
    with scripted({1: "host"}):
        first = Run(me).train(3)
        hvd.save_checkpoint(folder, model=first.model, optimizer=first.optimizer)
    for method in ("auto", "allreduce"):
        with scripted({4: "host"}):
            run = Run(me, method=method)
            hvd.restore(folder, model=run.model, optimizer=run.optimizer)
            run.control.load_state_dict(first.control.state_dict())
            run.train(3)
        assert run.gossip.round == 6
        assert run.by_host[-1] == (method == "auto")
        assert run.error < 1e-6


@on_ranks([UNEQUAL])
def test_the_node_keeps_its_set_for_other_optimizers_and_the_script(me: Rank) -> None:
    node, ranks = hvd.node_process_set(), me.nodes[me.node]
    own = torch.tensor([float(me.rank)])
    with scripted({2: "host", 5: "allreduce"}):
        auto, fixed = Run(me), Run(me, method="allreduce")
        for _ in range(7):
            handles = [hvd.allreduce_async(own, op=hvd.Sum, name="world")]
            if node is not None:
                handles.append(hvd.broadcast_async(own, ranks[-1], process_set=node))
            auto.train(1)
            fixed.train(1)
            found = [hvd.synchronize(handle).item() for handle in handles]
            assert found == [3, ranks[-1]][: len(handles)]
    assert auto.by_host[2:] == [True] * 3 + [False] * 2
    assert max(auto.error, fixed.error) < 1e-6


@on_ranks([Job(2, "node")])
def test_in_scope_node_the_baseline_is_the_exact_all_reduce(me: Rank) -> None:
    run = Run(me).train(2)
    assert run.library is None
    assert not any(run.by_host)
    assert run.error < 1e-6


@on_ranks([Job(2), UNEQUAL])
def test_horovod_never_restarts_and_its_own_calls_see_all_ranks(me: Rank) -> None:
    basics = horovod.mpi_ops._basics
    stops = mock.patch.object(basics, "shutdown", side_effect=AssertionError)
    with scripted({0: "host", 2: "gossip", 4: "host"}), stops:
        run = Run(me)
        for _ in range(6):
            run.train(1)
            assert (horovod.rank(), horovod.size()) == (me.rank, me.size)
            assert horovod.allreduce(torch.ones(1), name="direct", op=hvd.Sum) == me.size
    assert run.by_host[-1]


@on_ranks([Job(2), UNEQUAL, Job(4, "auto", 2)])
def test_ranks_that_have_joined_count_as_zeros(me: Rank) -> None:
    steps = [7, 3, 5, 3][: me.size]
    with scripted({1: "allreduce", 4: "host"}), warned(me):
        run = Run(me, sparse=True)
        for step in range(steps[me.rank]):
            run.optimizer.zero_grad()
            run.model(step, me.rank).backward()
            run.optimizer.step()
        assert hvd.join() == 0
        for step in range(max(steps)):
            run.step_control(step, [rank for rank, count in enumerate(steps) if step < count])
        assert run.error < 1e-6
        assert run.train(2).by_host == [True, True]
    assert run.error < 1e-6


@on_ranks([UNEQUAL])
def test_two_optimizers_of_one_backward_change_in_different_rounds(me: Rank) -> None:
    with scripted({1: "host", 4: "allreduce"}):
        older, younger = Run(me).train(2), Run(me, op=hvd.Sum)
        older.optimizer.zero_grad()
        for step in range(6):
            (older.model(step + 2, me.rank) + younger.model(step, me.rank)).backward()
            for run, number in ((older, step + 2), (younger, step)):
                run.optimizer.step()
                run.optimizer.zero_grad()
                run.step_control(number, range(me.size))
    assert max(older.error, younger.error) < 1e-6


@on_ranks([Job(2)])
def test_an_elastic_restore_goes_on_as_one_process(me: Rank) -> None:
    with scripted({1: "host", 3: "gossip", 5: "host"}):
        run = Run(me).train(2)
        state = hvd.elastic.TorchState(run.model, run.optimizer)
        state.commit()
        committed = copy.deepcopy(run.control.state_dict())
        run.train(3)
        state.restore()
        run.control.load_state_dict(committed)
        run.train(3)
    assert run.by_host[-2:] == [True, True]
    assert run.error < 1e-6


@on_ranks([Job(2)])
def test_replicas_that_drift_apart_are_still_named(me: Rank) -> None:
    with scripted({1: "host"}):
        run = Run(me).train(4)
        run.model.layers[0].bias.data += 0.01 * me.rank
        with warned(me, "ranks 0 and 1", "still have different weights"):
            assert all(run.train(20).by_host[1:])


@on_ranks([UNEQUAL])
def test_it_cannot_serve_unlike_devices_or_nodes_that_share_a_gpu(me: Rank) -> None:
    def fit(kinds, gpus):
        devices = Devices.of([(kinds[me.rank], me.rank)], [gpus[me.rank]])
        return devices.fit_all_ranks(session.current())

    assert fit(["cuda"] * 3, "abc")
    assert not fit(["cuda"] * 3, "aba")
    assert not fit(["cuda", "cuda", "cpu"], "abc")


@on_ranks([Job(2)], bare=True)
def test_it_cannot_serve_an_emulated_link(me: Rank) -> None:
    with mock.patch.dict(os.environ, GOSSIP_HVD_EMULATE_LINK="10Gbit"):
        hvd.init()
        run = Run(me).train(2)
    assert run.library is None
    assert run.error < 1e-6


class Gpu:
    """A clock for a GPU whose host runs ahead; it waits only when an event is synchronized."""

    def __init__(self):
        self.device, self.queued_until, self.reached, self.waits = None, 0.0, 0.0, 0

    def here(self, work):
        at = self.queued_until

        def synchronize():
            self.reached, self.waits = at, self.waits + 1

        stamp = SimpleNamespace(at=at, elapsed_time=lambda end: 1000 * (end.at - at))
        return Event(lambda: at <= self.reached, synchronize, [work()], stamp)


@on_ranks([Job(2)])
def test_on_a_gpu_each_step_has_its_own_wait_and_only_a_review_blocks_the_host(me: Rank) -> None:
    """Each step computes for 1 s and waits for 0.15 s. The first also starts NCCL, for 3 s."""
    gpu, reviews, start, stop = Gpu(), [], HostWait.start, HostWait.stop

    def end_backward(wait, device):
        gpu.queued_until += 1.0
        with mock.patch.object(cuda, "streams_of", return_value=gpu):
            gpu.device = device
            start(wait, device)

    def end_average(wait):
        gpu.queued_until += 0.15 if run.by_host else 3.15
        return stop(wait)

    def keep_baseline(state, review):
        reviews.append(review.steps)
        return policy.postponed(state)

    with (
        mock.patch.multiple(HostWait, start=end_backward, stop=end_average),
        mock.patch.object(policy, "update", keep_baseline),
    ):
        run = Run(me)
        run.train(2)
        assert gpu.waits == 0
        run.train(1)
    (steps,) = reviews
    assert (steps.timed, steps.compute, steps.step) == pytest.approx((2, 1.0, 1.15))


@on_ranks([Job(2), UNEQUAL, Job(3, "node", 2)])
def test_nccl_connects_every_set_when_the_optimizer_is_wrapped(me: Rank) -> None:
    """The all-reduces have the sizes of a number and of the model, since algorithms differ."""
    node = [tuple(range(2))] * (len(me.nodes[me.node]) > 1)
    world = [tuple(range(me.size))] * (session.current().scope == "world")
    for method, expected in (("auto", world + node), ("crossover", node)):
        with (
            pretended_nccl(),
            mock.patch.object(horovod, "allreduce_async_", wraps=horovod.allreduce_async_) as sums,
            mock.patch.object(horovod, "broadcast_async_", wraps=horovod.broadcast_async_) as sent,
        ):
            run = Run(me, method=method)
        sizes = [(1, len(run.weights) + 1), (1,)]
        for spy, lengths in zip((sums, sent), sizes, strict=True):
            found = [(tuple(how["process_set"].ranks), len(x)) for (x,), how in spy.call_args_list]
            assert found == [(ranks, length) for ranks in expected for length in lengths]
        run.train(1)


@on_ranks([Job(2)])
def test_the_start_of_nccl_is_watched_and_its_failure_names_a_remedy(me: Rank) -> None:
    """``torch.distributed`` connects inside the call, and hangs there on a wrong interface."""
    awaited = []

    def connect(*args, **how):
        awaited.extend(f"{facts_of(wait)}" for wait in current_waits())
        raise HorovodInternalError("ncclCommInitRank failed: unhandled system error")

    with (
        pretended_nccl(),
        mock.patch.object(horovod, "allreduce_async_", connect),
        pytest.raises(ConfigError, match=r"unhandled system error.*NCCL_SOCKET_IFNAME"),
    ):
        Run(me)
    assert any("NCCL_SOCKET_IFNAME" in text for text in awaited)


@on_ranks([Job(2)], bare=True)
def test_one_timeline_has_the_gradients_and_the_scripts_operations(me: Rank) -> None:
    path = Path(me.gather(me.new_store_url().removeprefix("file://"))[0])
    with mock.patch.dict(os.environ, HOROVOD_TIMELINE=f"{path}"), scripted({1: "host"}):
        hvd.init(node_size=1)
        Run(me).train(3)
        hvd.allreduce(torch.ones(1), name="a_metric")
        hvd.shutdown()
    me.settle()
    assert [*path.parent.glob(f"{path.name}*")] == [path]
    assert "gossip_hvd." in path.read_text()
    assert "a_metric" in path.read_text()


def settled(state, review):
    brief = review.steps._replace(step=1e-3, compute=1e-3)
    usual = replace(state, usual=brief, timings={state.present: brief})
    return replace(usual, is_first_look=False, rounds_to_review=20)


@on_ranks([Job(2)])
def test_checks_that_rest_still_count_every_pass_and_find_infinite_weights(me: Rank) -> None:
    with mock.patch.object(policy, "update", side_effect=settled):
        run, empty = Run(me), []

        def step(passes):
            run.optimizer.zero_grad()
            for _ in range(passes):
                run.model(1, me.rank).backward()
                empty.append(run.gossip._model.had_empty_round)
            run.optimizer.step()

        for _ in range(3):
            step(10)
        assert sum(empty[20:]) >= 5, empty
        run.model.layers[0].bias.data.fill_(torch.inf)
        with warned(me, "are not finite"):
            for _ in range(33):
                step(1)


@on_ranks([Job(2)])
def test_a_function_of_after_mixing_also_follows_a_step_whose_round_is_only_counted(me: Rank):
    with mock.patch.object(policy, "update", side_effect=settled):
        run, calls = Run(me), []
        run.gossip.after_mixing(lambda: calls.append(run.gossip.round))
        run.train(35)
    assert calls == [*range(1, 36)]


@on_ranks([Job(2)])
def test_a_window_counts_the_steps_in_which_the_checks_rest(me: Rank) -> None:
    step = mock.patch.object(StepTimer, "step", autospec=True, return_value=None)
    as_under_run = mock.patch.object(session.current(), "status", mock.Mock())
    with mock.patch.object(policy, "update", side_effect=settled), as_under_run, step as timer:
        Run(me).train(64)
    counts = [call.args[1] for call in timer.call_args_list]
    assert sum(counts) == 64
    assert max(counts) > 1


@on_ranks([Job(2), UNEQUAL])
def test_short_steps_of_a_settled_job_only_count_their_rounds(me: Rank) -> None:
    with mock.patch.object(policy, "update", side_effect=settled) as update:
        run, empty = Run(me), []
        for _ in range(45):
            empty.append(run.train(1).gossip._model.had_empty_round)
    # Rounds 4 and 32 compare the replicas, and eight are timed before each review.
    assert [i for i in range(43) if empty[i]] == [3, *range(5, 15), *range(23, 32), 33, 34]
    assert [call.args[1].number for call in update.call_args_list] == [3, 23, 43]
    assert (run.gossip.round, run.by_host) == (45, [True] * 45)
    assert run.error < 1e-5
    assert run.is_equal_everywhere
