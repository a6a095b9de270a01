"""``method="auto"`` averages over all ranks with Horovod itself, and changes to and from that."""

from __future__ import annotations

import copy
import os
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import horovod.torch as horovod
import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.adapter.host_reduction import MOST_REFUSALS, Devices
from gossip_hvd.buffer.device import Event
from gossip_hvd.engine.autotune.round_timer import RoundTimer
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import host_span, session
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.reduction.host_library import HostWait
from gossip_hvd.tuning.config import HostLibrary

pytestmark = pytest.mark.large_model

UNEQUAL = Job(3, "node", 2)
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


def spans_all_ranks():
    return session.current().host_spans["torch"]._spanned() == hvd.size()


@on_ranks([Job(2), UNEQUAL, Job(3, "world", 2), Job(3, sites="0,1;2")])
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
    assert torch.equal(ours.weights, own.weights)
    assert 1e-7 < ours.error < 1e-3
    assert own.library == HostLibrary("Horovod", offers_fp16=False)


@on_ranks([UNEQUAL])
def test_gossip_has_a_horovod_for_each_node_and_ends_with_one_model(me: Rank) -> None:
    with scripted({1: "host", 3: "gossip", 6: "host"}):
        run = Run(me).train(5)
        assert not spans_all_ranks()
        run.train(4)
    assert run.by_host[1:] == [True] * 2 + [False] * 4 + [True] * 2
    assert run.is_equal_everywhere


@on_ranks([UNEQUAL])
def test_a_restored_job_goes_on_with_the_span_of_its_method(me: Rank) -> None:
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
    assert not spans_all_ranks()


@on_ranks([Job(4, "node", 2)])
def test_sync_batch_norm_and_roots_mean_the_same_in_the_worlds_horovod(me: Rank) -> None:
    node, norm = hvd.node_process_set(), hvd.SyncBatchNorm(1)
    inputs = torch.tensor([[me.rank], [2.0 * me.rank]])
    before = norm(inputs)
    with scripted({1: "host"}):
        run = Run(me).train(2)
    assert spans_all_ranks()
    assert torch.equal(norm(inputs), before)
    last = me.nodes[me.node][-1]
    assert hvd.broadcast(torch.tensor(me.rank), last, process_set=node) == last
    direct = horovod.allreduce(torch.tensor(me.rank), op=hvd.Sum, process_set=node)
    assert direct == sum(me.nodes[me.node])
    with warned(me):
        assert horovod.broadcast(torch.tensor(me.rank), 1, process_set=node) == last
        assert horovod.broadcast_object(me.rank, 1, process_set=node) == last
    assert spans_all_ranks()
    assert run.error < 1e-6


@on_ranks([UNEQUAL])
def test_an_operation_that_stays_pending_keeps_horovod_inside_the_node(me: Rank) -> None:
    def begin():
        return hvd.allreduce_async(torch.ones(1), op=hvd.Sum, process_set=hvd.node_process_set())

    handle = begin() if me.rank == 0 else None
    with scripted({1: "host"}), mock.patch.object(host_span, "GRACE", 0.01):
        run = Run(me, op=hvd.Sum).train(MOST_REFUSALS + 1)
    if me.node == 0:
        assert hvd.synchronize(handle or begin()) == 2
    assert not any(run.by_host)
    assert run.library is None
    assert run.error < 1e-6


@on_ranks([Job(2)])
def test_direct_calls_of_horovod_keep_seeing_the_node(me: Rank) -> None:
    assert horovod.size() == 1
    with scripted({1: "host"}):
        run = Run(me).train(MOST_REFUSALS + 1)
    assert horovod.size() == 1
    assert run.library is None
    assert run.error < 1e-6


@on_ranks([Job(3, sites="0;1,2")])
def test_direct_calls_see_the_node_while_horovod_spans_all_ranks(me: Rank) -> None:
    ranks, own = me.nodes[me.node], torch.tensor([float(me.rank)], requires_grad=True)
    with scripted({0: "host"}):
        run = Run(me).train(2)
        assert (horovod.rank(), horovod.size()) == (ranks.index(me.rank), len(ranks))
        assert horovod.allreduce(own) == sum(ranks) / len(ranks)
        assert horovod.allgather_object(me.rank) == [*ranks]
        assert horovod.broadcast_object(me.rank) == ranks[0]
        if me.node:  # No other node takes part.
            parts, _ = horovod.alltoall(torch.full((3,), me.rank), torch.IntTensor([1, 2]))
            assert parts.tolist() == sorted([*ranks] * me.rank)
        last = horovod.broadcast(own, len(ranks) - 1)
        last.backward()
        assert (last.item(), own.grad.item()) == (ranks[-1], me.rank == ranks[-1])
        assert all(run.train(2).by_host)
    assert run.error < 1e-6


@on_ranks([Job(2)])
def test_a_horovod_that_lacks_ranks_is_an_error(me: Rank) -> None:
    with scripted({1: "host"}):
        run = Run(me).train(2)
        session.current().host_spans["torch"]._restart(False)
        with pytest.raises(ConfigError, match="gradients of all 2 ranks, but has 1"):
            run.train(1)


@on_ranks([Job(2), UNEQUAL, Job(3, "world", 2)])
def test_ranks_that_have_joined_count_as_zeros(me: Rank) -> None:
    steps = [7, 3, 5][: me.size]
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
        spans = []
        for step in range(6):
            (older.model(step + 2, me.rank) + younger.model(step, me.rank)).backward()
            for run, number in ((older, step + 2), (younger, step)):
                run.optimizer.step()
                run.optimizer.zero_grad()
                run.step_control(number, range(me.size))
            spans.append(spans_all_ranks())
    assert spans == [True] * 3 + [False] * 3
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


def test_on_a_gpu_the_wait_is_that_of_the_last_complete_step() -> None:
    marks, reached = iter([0, 5, 20, 27, 40, 49]), [0]

    def here(work):
        at = next(marks)
        stamp = SimpleNamespace(at=at, elapsed_time=lambda end: end.at - at)
        return Event(lambda: at <= reached[0], pytest.fail, [work()], stamp)

    device, wait, found = torch.device("cuda", 0), HostWait(), []
    with mock.patch.object(cuda, "streams_of", lambda d: SimpleNamespace(device=d, here=here)):
        for milliseconds in (0, 10, 50):
            reached[0] = milliseconds
            wait.start(device)
            found.append(wait.stop())
    assert found == [None, 0.005, 0.009]


@on_ranks([Job(2)], bare=True)
def test_no_restart_overwrites_a_timeline(me: Rank) -> None:
    path = Path(me.gather(me.new_store_url().removeprefix("file://"))[0])
    with mock.patch.dict(os.environ, HOROVOD_TIMELINE=f"{path}"), scripted({1: "host"}):
        hvd.init(node_size=1)
        Run(me).train(3)
        hvd.shutdown()
    me.settle()
    written = {one.name.removeprefix(path.name): one for one in path.parent.glob(f"{path.name}*")}
    assert written.keys() == {"", ".node1", ".restart1"}
    assert "ALLREDUCE" in written[".restart1"].read_text()
