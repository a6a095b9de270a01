"""A step works on buckets, repeats no decision, and predicts only what backward can hide."""

from __future__ import annotations

import copy
import os
import statistics
import sys
import threading
from unittest import mock

import pytest
import torch
from blocked import causes_of_blocking
from installed import needs
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd
import gossip_hvd.torch as hvd
from benchmarks.race.thin_models import ThinResNet
from gossip_hvd.buffer.layout import MIN_BUCKET
from gossip_hvd.engine.flights import backward
from gossip_hvd.engine.progress import drive
from gossip_hvd.errors import NotFiniteError
from gossip_hvd.methods import Gossip, GossipPGA
from gossip_hvd.torch.core.step.prediction import Predictions
from gossip_hvd.torch.core.step.step_inputs import StepInputs
from gossip_hvd.transport.estimator import LinkEstimator
from gossip_hvd.transport.exchange import Exchange
from gossip_hvd.transport.recorder import Recorder

pytestmark = pytest.mark.large_model

PACKAGE = os.path.dirname(gossip_hvd.__file__)


class Calls(threading.local):
    """Counts the calls of the package's functions in the program's and the polling thread.

    How often a wait polls depends on the clock. So what lies between two polls does not count if
    it has recorded no event, and lies within one wait.
    """

    counts: list[int] = []  # noqa: RUF012 - shared by the threads
    since_poll, has_worked = 0, True

    def profile(self, frame, event, _):
        code = frame.f_code
        if event != "call" or not code.co_filename.startswith(PACKAGE):
            return
        self.since_poll += 1
        if code in (Recorder.__call__.__code__, drive.__code__) or "/core/" in code.co_filename:
            self.has_worked = True
        elif code is Exchange.poll.__code__:
            self.counts.append(self.since_poll if self.has_worked else 0)
            self.since_poll, self.has_worked = 0, False


def distributed(model, optimizer=None, **options):
    plain = optimizer or model.optimizer()
    return hvd.DistributedOptimizer(plain, model.named_parameters(), **options)


def step(model, optimizer):
    """Returns whether the whole model had been sent before the optimizer's step."""
    optimizer.zero_grad()
    model(*model.batch).backward()
    early = optimizer.gossip._model.engine.rounds.early
    is_predicted = early is not None and not early.unadmitted
    optimizer.step()
    return is_predicted


@pytest.mark.extended
@on_ranks([Job(2)])
def test_a_step_of_161_tensors_makes_at_most_6000_calls(rank: Rank) -> None:
    def fast_link(self, *_, **__):  # On a busy machine it would seem slow, and get small messages.
        self.rate = 1e8

    model, calls, counts = ThinResNet(16), Calls(), []
    assert len([*model.parameters()]) == 161
    threading.setprofile(calls.profile)
    sys.setprofile(calls.profile)
    try:
        optimizer = distributed(model, torch.optim.SGD(model.parameters(), 1e-9, 0.9))
        with mock.patch.object(LinkEstimator, "note_arrival", fast_link):
            for _ in range(20):
                calls.counts.clear()
                if step(model, optimizer):
                    counts.append(sum(calls.counts))
    finally:
        threading.setprofile(None)
        sys.setprofile(None)
    assert len(counts) > 10
    # In about half of the first steps, the ranks also compare their gradients and weights.
    assert 2000 < statistics.quantiles(counts)[0] <= 6000, counts


@pytest.mark.extended
@on_ranks([Job(4, "auto", 2)])
def test_a_rank_looks_up_only_the_tensors_of_its_shard(rank: Rank) -> None:
    model = ThinResNet(3).eval()
    optimizer = distributed(model)
    step(model, optimizer)
    with mock.patch.object(
        StepInputs, "look_up", autospec=True, side_effect=StepInputs.look_up
    ) as spy:
        assert step(model, optimizer)
    ctx = optimizer.gossip._model.engine.rounds.ctx
    shard = [i for span in ctx.shard for i, _, _ in ctx.layout.pieces(span.start, span.stop)]
    assert sorted(i for call in spy.call_args_list for i in call.args[1]) == shard


@pytest.mark.extended
@on_ranks([Job(2)])
def test_a_model_of_one_bucket_is_not_predicted(rank: Rank) -> None:
    with mock.patch.object(backward, "MIN_PREDICTED", MIN_BUCKET):
        for width, expected in ((2, False), (3, True)):
            model = ThinResNet(width).eval()
            optimizer = distributed(model)
            assert [step(model, optimizer) for _ in range(3)] == [False, expected, expected]


@on_ranks([Job(2)])
def test_pointwise_convolutions_overlap_on_channels_last_images(rank: Rank) -> None:
    class Pointwise(torch.nn.Conv2d):
        def forward(self, images):
            return super().forward(images).square().mean()

    def train(**options):
        torch.manual_seed(0)
        model = Pointwise(256, 256, 1)
        model.batch = [torch.randn(16, 4, 4, 256).permute(0, 3, 1, 2) + hvd.rank()]
        optimizer = distributed(model, torch.optim.SGD(model.parameters(), 0.01, 0.9), **options)
        return [step(model, optimizer) for _ in range(4)][-1], model.weight

    has_overlapped, weight = train()
    assert has_overlapped
    assert torch.equal(weight, train(timing="blocking")[1])


@pytest.mark.slow_link
@on_ranks([Job(2)])
def test_most_of_half_a_megabyte_leaves_before_backward_ends(rank: Rank) -> None:
    def count_unsent(_):
        early = optimizer.gossip._model.engine.rounds.early
        unsent.append(early and len(early.unadmitted))

    model = torch.nn.Sequential(*(torch.nn.Linear(125, 125, bias=False) for _ in range(8)))
    optimizer = distributed(model, torch.optim.SGD(model.parameters(), 0.01), progress="hooks")
    unsent = []
    for _ in range(2):
        optimizer.zero_grad()
        hidden = model[0](torch.ones(2, 125))
        hidden.register_hook(count_unsent)
        model[1:](hidden).square().mean().backward()
        optimizer.step()
    assert unsent[-1] == 2


@pytest.mark.slow_link
@on_ranks([Job(3)])
def test_under_auto_a_finished_segment_leaves_before_its_neighbour(rank: Rank) -> None:
    def train(**options):
        """Return how many segments wait for the first layer's gradient, and the weights."""

        def count_unsent(_):
            early = optimizer.gossip._model.engine.rounds.early
            unsent.append(early and len(early.unadmitted))

        torch.manual_seed(0)
        model = torch.nn.Sequential(*(torch.nn.Linear(90, 90, bias=False) for _ in range(8)))
        plain = torch.optim.AdamW(model.parameters())
        optimizer = distributed(model, plain, progress="hooks", **options)
        unsent = []
        for _ in range(5):
            optimizer.zero_grad()
            hidden = model[0](torch.full((2, 90), 1.0 + rank.rank))
            hidden.register_hook(count_unsent)
            model[1:](hidden).square().mean().backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1e-4)
            optimizer.step()
        return unsent[-1], torch.nn.utils.parameters_to_vector(model.parameters())

    waiting, weights = train(recipe="auto", wire_dtype="float16")
    waiting_in_whole_bundles, expected = train(wire_dtype="float16")
    assert (waiting, waiting_in_whole_bundles) == (1, 4)
    assert torch.equal(weights, expected)


@pytest.mark.release
@on_ranks([Job(2), Job(3, "auto", 2), Job(4)])
def test_buckets_change_no_bit_and_span_segments_with_equal_peers(rank: Rank) -> None:
    def train(**options):
        torch.manual_seed(0)
        model = torch.nn.Sequential(*(torch.nn.Linear(67, 67) for _ in range(12)))
        optimizer = distributed(model, torch.optim.SGD(model.parameters(), 0.1, 0.9), **options)
        for _ in range(4):
            optimizer.zero_grad()
            model(torch.full((2, 67), 1.0 + rank.rank)).square().mean().backward()
            optimizer.step()
        events = optimizer.gossip._model.engine.record.events
        chunks = sum(event.what == "mixed" and event.flight == 1 for event in events)
        return torch.nn.utils.parameters_to_vector(model.parameters()), chunks

    for options, joins in (
        ({}, len(rank.nodes) == 2),
        ({"stream": 2}, False),
        ({"method": "gossipgrad", "payload": "weights", "timing": "blocking"}, True),
        ({"method": "gossip", "topology": "ring", "wire_dtype": "bfloat16"}, True),
        ({"method": "gossip_pga", "period": 3}, True),
    ):
        found, chunks = train(**options)
        with mock.patch("gossip_hvd.adapter.engine_factory.bucket_bytes", return_value=0):
            expected, grains = train(**options)
        assert torch.equal(found, expected), options
        assert (chunks < grains) == joins, options


@on_ranks([Job(2)])
def test_a_nan_in_a_bucket_names_its_node_and_segments(rank: Rank) -> None:
    model = torch.nn.Sequential(*(torch.nn.Linear(3, 3) for _ in range(12)))
    optimizer = distributed(model, torch.optim.SGD(model.parameters(), 0.1), timing="blocking")
    model(torch.ones(2, 3)).sum().backward()
    if rank.rank:
        model[5].bias.grad[-1] = torch.nan
    with pytest.raises(NotFiniteError, match="segment '0' to '11': values of node 1"):
        optimizer.step()


def test_a_subclass_with_its_own_plan_keeps_its_segments_apart():
    class Own(Gossip):
        def plan(self, state, number, me):
            return super().plan(state, number, me)

    for kind, expected in ((Gossip, True), (Own, False)):
        assert kind(topology="ring").has_common_peers(0) == expected
        assert GossipPGA(base=kind(topology="ring")).has_common_peers(0) == expected


@needs("torch", "2.1", "hooks that follow the accumulation")
@on_ranks([Job(2)])
def test_a_small_late_gradient_that_holds_back_its_bucket_is_reported(rank: Rank) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(50, 50))
    optimizer = distributed(model, torch.optim.SGD(model.parameters(), 0.01), segments=1)
    model[0].bias.register_post_accumulate_grad_hook(lambda _: None)
    with causes_of_blocking() as causes:
        for _ in range(8):
            optimizer.zero_grad()
            model(torch.ones(2, 50)).square().mean().backward()
            optimizer.step()
    assert "a later hook" in causes[-1]


@pytest.mark.extended
@pytest.mark.slow_link
@on_ranks([Job(2)])
def test_a_hook_may_offload_gradients_that_have_yet_to_be_predicted(rank: Rank) -> None:
    def train(timing):
        def offload(source):  # the earliest time at which a hook could
            parameters = source._batch.parameters
            fields = release(source)
            for parameter in parameters:
                offloaded[parameter] = parameter.grad.clone()
                parameter.grad.data = torch.empty(0)
            return fields

        torch.manual_seed(0)
        model, offloaded, release = ThinResNet(3).eval(), {}, Predictions.release
        model.batch[0].add_(rank.rank / 10)
        optimizer = distributed(model, timing=timing)
        for _ in range(4):
            step(model, optimizer)
        optimizer.zero_grad()
        with mock.patch.object(Predictions, "release", offload):
            model(*model.batch).backward()
        assert bool(offloaded) == (timing == "backward")
        for parameter, gradient in offloaded.items():
            parameter.grad.data = gradient
        optimizer.step()
        return torch.nn.utils.parameters_to_vector(model.parameters())

    assert torch.equal(train("backward"), train("blocking"))


def move_weights(model, optimizer):
    model.head.weight.data = model.head.weight.data * 0.5


def move_state(model, optimizer):
    moment = optimizer.state[model.head.weight]["exp_avg"]
    moment.data = moment * 0.5


def load_state(model, optimizer):
    optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))


def set_one_count_back(model, optimizer):
    optimizer.state[model.head.weight]["step"].sub_(2)


def regroup(model, optimizer):
    (group,) = optimizer.param_groups
    optimizer.param_groups.append({**group, "params": [group["params"].pop()], "lr": 1e-5})


def reset_one_state(model, optimizer):
    del optimizer.state[model.head.bias]  # From now on its count of steps differs.


@pytest.mark.release
@on_ranks([Job(2), Job(3, "auto", 2)])
def test_tensors_are_checked_once_and_again_when_they_are_replaced(rank: Rank) -> None:
    found = []
    for timing in "backward", "blocking":
        torch.manual_seed(0)
        model = ThinResNet(3).eval()
        model.batch[0].add_(rank.rank / 10)
        plain = torch.optim.AdamW(model.parameters(), 1e-4, foreach=True)
        optimizer = distributed(model, plain, timing=timing)
        step(model, optimizer)
        changes = move_weights, move_state, load_state, set_one_count_back, regroup, reset_one_state
        for change in changes:
            step(model, optimizer)
            change(model, optimizer)
            assert step(model, optimizer) == (timing == "backward"), change
        step(model, optimizer)
        with mock.patch.object(StepInputs, "_check", side_effect=AssertionError):
            step(model, optimizer)
        found.append(torch.nn.utils.parameters_to_vector(model.parameters()))
    assert torch.equal(*found)
