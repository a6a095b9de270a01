"""timing="backward": rounds start during backward, and give the weights of blocking rounds."""

from __future__ import annotations

import copy
import gc
import itertools
import logging
import math
import time
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import torch
from gpu.stand_in import a_card, device_runs
from installed import has
from rank import Rank
from ranks import Job, on_ranks
from torch.optim import SGD, Adam, AdamW
from torch.utils.checkpoint import checkpoint

import gossip_hvd.torch as hvd
from gossip_hvd.transport.exchange import Exchange
from gossip_hvd.transport.mpi import MpiWire

pytestmark = [pytest.mark.large_model, pytest.mark.slow_link]

TWO = [Job(2)]
NODES = [Job(2), Job(3, "auto", 2), Job(4)]
STEPS = 5


class Run:
    """A model of several chunks, with other data on every rank."""

    def __init__(self, rank, make=None, dtype=torch.float32, device="cpu", **options):
        torch.manual_seed(0)
        widths = (5, 131, 257, 3)
        layers = [torch.nn.Linear(a, b) for a, b in itertools.pairwise(widths)]
        self.model = torch.nn.Sequential(*layers).to(device, dtype)
        self.parameters = list(self.model.parameters())
        plain = (make or momentum)(self.parameters)
        named = self.model.named_parameters()
        self.optimizer = hvd.DistributedOptimizer(plain, named, chunk_bytes=1 << 15, **options)
        self.rank, self.step, self.early = rank, 0, []

    def inputs(self):
        random = torch.Generator().manual_seed(100 * self.step + self.rank.rank)
        return torch.randn(16, 5, generator=random).to(self.parameters[0])

    def loss(self):
        return (self.model(self.inputs()) - 1).square().mean()

    def train(self, steps=STEPS, backward=None, between=None, step=None):
        """Notes for each step whether this rank had sent chunks before it."""
        for _ in range(steps):
            self.optimizer.zero_grad()
            (backward or (lambda run: run.loss().backward()))(self)
            early = self.optimizer.gossip._model.engine.rounds.early
            self.early.append(early is not None and not early.unadmitted)
            if between:
                between(self)
            (step or (lambda run: run.optimizer.step()))(self)
            self.step += 1
        return self

    def weights(self):
        self.optimizer.gossip.drain()
        return torch.cat([p.detach().flatten().cpu() for p in self.parameters])


def momentum(parameters):
    return SGD(parameters, 0.02, momentum=0.9)


def both(rank, loop=None, **arguments):
    """The run with the default timing, which must have the bits of a blocking one."""
    runs = [Run(rank, **arguments, **how).train(**loop or {}) for how in ({}, {"timing": "atc"})]
    assert runs[0].optimizer.gossip.options.timing == "backward"
    assert torch.equal(runs[0].weights(), runs[1].weights()), arguments
    return runs[0]


def groups(parameters):
    return [
        {"params": parameters[:2], "lr": 0.003, "weight_decay": 0.1},
        {"params": parameters[2:]},
    ]


OPTIMIZERS = (
    lambda p: SGD(p, 0.02),
    lambda p: SGD(p, 0.02, 0.9, 0.1, 0.01),
    lambda p: SGD(groups(p), 0.02, 0.9, nesterov=True, foreach=True),
    lambda p: SGD(p, 1e-4, 0.5, maximize=True),
    lambda p: Adam(groups(p), 1e-3),
    lambda p: Adam(p, 1e-3, amsgrad=True, weight_decay=0.01, foreach=True),
    lambda p: AdamW(groups(p), 1e-3, betas=(0.8, 0.9)),
)


@pytest.mark.release(except_rows="3x")
@on_ranks(NODES)
def test_predicted_steps_have_the_bits_of_blocking_ones(rank: Rank) -> None:
    def schedule(run):
        run.optimizer.step()
        for group in run.optimizer.param_groups:
            group["lr"] *= 0.9

    for make in OPTIMIZERS:
        assert both(rank, {"step": schedule}, make=make).early == [False, True, True, True, True]


@pytest.mark.extended
@on_ranks(TWO)
def test_several_threads_predict_the_same_bits(rank: Rank) -> None:
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        for make in OPTIMIZERS[1], OPTIMIZERS[-1]:
            assert all(both(rank, make=make).early[1:])
    finally:
        torch.set_num_threads(before)


@pytest.mark.extended
@on_ranks([Job(4)])
def test_with_latency_the_order_keeps_the_bits_and_needs_no_timeout(rank: Rank) -> None:
    def far(comm, round_trip, sockets, fragment):
        return MpiWire(comm, 0.003, sockets, 4000)

    def small_window(self, least, piece, sharing):
        return 12_000

    with (
        mock.patch("gossip_hvd.transport.world.MpiWire", far),
        mock.patch("gossip_hvd.transport.traffic.Traffic.order_timeout", return_value=math.inf),
        mock.patch("gossip_hvd.transport.estimator.ASSUMED_RATE", 3e6),
        mock.patch("gossip_hvd.transport.traffic.Traffic._adaptive_window", small_window),
    ):
        for options in (
            {},
            {"method": "gossip", "topology": "ring"},
            {"wire_dtype": "int8"},
            {"wire_dtype": "int4", "method": "gossip", "topology": "ring"},
            {"progress": "hooks"},
        ):
            run = both(rank, **options)
            assert any(run.early), options
            assert run.optimizer.gossip._model.engine.ctx.wire.fragment == 4000


@on_ranks([Job(3)])
def test_a_step_ends_before_its_receiver_has_begun_the_round(rank: Rank) -> None:
    from mpi4py import MPI

    for options in ({}, {"timing": "blocking"}, {"timing": "delayed"}, {"wire_dtype": "int8"}):
        punctual = Run(rank, segments="one", **options).train(4).weights()
        run = Run(rank, segments="one", **options).train(2)
        engine, lag = run.optimizer.gossip._model.engine, int(options.get("timing") == "delayed")
        sender = engine.method.plan(engine.state, 2, 0).stages[0].receives[0].peer
        if rank.rank == sender:
            run.train(1 + lag)
            assert not engine.ctx.late_sends.poll()
            MPI.COMM_WORLD.send(None, 0)
        elif rank.rank == 0:  # It begins round 2 only once its sender has applied that round.
            MPI.COMM_WORLD.recv(source=sender)
        run.train(3 + lag - run.step)
        hvd.allreduce(torch.zeros(1))  # The sender's thread has to send meanwhile.
        assert torch.equal(run.train(4 - run.step).weights(), punctual), options


@pytest.mark.release
@on_ranks(NODES)
def test_methods_wires_and_dtypes_keep_their_bits(rank: Rank) -> None:
    for options in (
        {"method": "gossip", "topology": "ring"},
        {"method": "gossip_pga", "period": 3},
        {"method": "gossipgrad", "payload": "weights"},
        {"wire_dtype": "int8"},
        {"wire_dtype": "int4", "method": "gossip", "topology": "ring"},
        {"wire_dtype": "bfloat16"},
        {"dtype": torch.float64},
        {"progress": "hooks"},
    ):
        assert any(both(rank, **options).early), options
    for wire in None, "int8":
        both(rank, dtype=torch.bfloat16, wire_dtype=wire)


MEANS = (
    {"method": "allreduce"},
    {"method": "allreduce", "compression": hvd.Compression.fp16},
    {"recipe": "accurate"},
    {"method": "rotated_allreduce"},
)


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto")
@on_ranks(NODES)
def test_all_reduce_keeps_its_bits_with_any_optimizer_and_clipping(rank: Rank) -> None:
    for options in MEANS:
        run = both(rank, {"between": clip}, make=lambda p: torch.optim.RMSprop(p, 1e-3), **options)
        assert len({one.numpy().tobytes() for one in rank.gather(run.weights())}) == 1


@pytest.mark.extended(except_rows="3x|4x")
@on_ranks([Job(2), Job(4, "auto", 2)])
def test_bytes_travel_before_the_next_gradient_is_computed(rank: Rank) -> None:
    def await_bytes(gossip, before, _):
        until = time.monotonic() + 60
        while gossip.bytes_sent == before:
            assert time.monotonic() < until
            time.sleep(1e-3)
        seen.append(True)

    # A gradient that the node averages in fp16 is copied back by the next hook.
    seen, means = [], [one for one in MEANS if rank.size == 2 or "compression" not in one]
    for options in {}, *means:
        # Each rank of a node has a part of the last layer.
        wide = torch.nn.Sequential(*(torch.nn.Linear(600, n, bias=False) for n in (600, 3000)))
        optimizer = hvd.DistributedOptimizer(momentum(wide.parameters()), **options)
        for last in False, True:
            optimizer.zero_grad()
            hidden = wide[0](torch.ones(2, 600))
            if last:
                gossip = optimizer.gossip
                hidden.register_hook(partial(await_bytes, gossip, gossip.bytes_sent))
            wide[1:](hidden).square().mean().backward()
            optimizer.step()
    assert len(seen) == 1 + len(means)


@pytest.mark.extended(except_rows="4x2-auto")
@on_ranks([Job(2), Job(4, "auto", 2)])
def test_buffers_take_at_most_one_shard_more_than_blocking(rank: Rank) -> None:
    for options in {}, {"wire_dtype": "int8"}:
        held = []
        for timing in "backward", "blocking":
            ctx = Run(rank, timing=timing, **options).train(3).optimizer.gossip._model.engine.ctx
            held.append(sum(lane.incoming.nbytes + lane.outgoing.nbytes for lane in ctx.buffers))
        assert 0 < held[1] <= held[0] <= held[1] + ctx.shard[0].nbytes, options


def clip(run):
    assert torch.nn.utils.clip_grad_norm_(run.parameters, 0.05) > 0.05


@pytest.mark.extended
@on_ranks([Job(2), Job(4, "auto", 2)])
def test_clipped_steps_keep_the_mean_and_depend_on_no_timing(rank: Rank) -> None:
    def step(run):
        """The mean after the step is that of what plain optimizers would have made."""
        twin = copy.deepcopy(run.model)
        for mine, its in zip(run.parameters, twin.parameters(), strict=True):
            its.grad = mine.grad.clone()
        SGD(twin.parameters(), 0.1).step()
        run.optimizer.step()
        stepped = torch.cat([p.detach().flatten() for p in twin.parameters()])
        expected, found = (sum(rank.gather(one)) for one in (stepped, run.weights()))
        torch.testing.assert_close(found, expected, atol=1e-6, rtol=0)

    def made(**options):
        return Run(rank, lambda p: SGD(p, 0.1), **options)

    run = made().train(8, between=clip, step=step)
    assert all(run.early[1:])
    assert torch.equal(run.weights(), made(progress="hooks").train(8, between=clip).weights())
    blocking, start = made(timing="blocking").train(8, between=clip).weights(), made().weights()
    assert 0 < (run.weights() - blocking).norm() < 0.05 * (blocking - start).norm()


@on_ranks([Job(2), Job(4, "auto", 2)])
def test_a_step_that_was_predicted_and_left_out_keeps_the_mean(rank: Rank) -> None:
    means = []
    for timing in "backward", "blocking":
        run = Run(rank, timing=timing).train(2)
        run.train(1, step=lambda run: rank.node and run.optimizer.step())
        assert run.early[-1] == (timing == "backward")
        means.append(sum(rank.gather(run.weights())))
        assert run.optimizer.gossip.round == 3
    torch.testing.assert_close(*means, atol=1e-6, rtol=0)


@on_ranks(TWO)
def test_a_spike_that_clipping_removes_is_not_sent(rank: Rank) -> None:
    def backward(run):
        (run.loss() * (1e6 if (run.step, rank.rank) == (3, 0) else 1)).backward()

    def between(run):
        torch.nn.utils.clip_grad_norm_(run.parameters, 100.0)

    run = both(rank, {"backward": backward, "between": between, "steps": 4})
    assert run.early == [False, True, True, rank.rank != 0]


@on_ranks(TWO)
def test_a_loss_scaler_keeps_the_bits_also_if_one_node_overflows(rank: Rank) -> None:
    def backward(run):
        if not run.step:
            run.scale = 65536.0
        overflows = (run.step, rank.rank) == (3, 1)
        (run.loss() * (float("inf") if overflows else run.scale)).backward()

    def step(run):
        if all(p.grad.isfinite().all() for p in run.parameters):
            for p in run.parameters:
                p.grad.data.div_(run.scale)
            run.optimizer.step()
        else:
            run.scale /= 2

    run = both(rank, {"backward": backward, "step": step, "steps": 8})
    assert run.early[1:3] + run.early[-2:] == [True] * 4


def late_rate(run):
    run.optimizer.param_groups[0]["lr"] = 0.02 / (1 + run.step / 1000 + 1e-3)


def decay_by_hand(run):
    for p in run.parameters:
        p.data.mul_(0.999)


def clamp(run):
    for p in run.parameters:
        p.grad.data.clamp_(-1e-2, 1e-2)


def mask_one_weight(run):
    run.parameters[2].grad[-1, -8:] = 0


def every_second(run):
    if run.step % 2:
        run.optimizer.step()


@pytest.mark.extended
@on_ranks(TWO)
def test_loops_that_cannot_be_predicted_block(rank: Rank) -> None:
    for loop in (
        *({"between": f} for f in (late_rate, decay_by_hand, clamp, mask_one_weight)),
        {"step": every_second},
    ):
        assert not any(both(rank, loop).early), loop


@on_ranks(TWO)
def test_a_step_with_a_closure_is_predicted(rank: Rank) -> None:
    def step(run):
        def closure():
            run.loss().backward()
            early = run.optimizer.gossip._model.engine.rounds.early
            sent.append(early is not None and not early.unadmitted)

        run.optimizer.step(closure)

    sent = []
    both(rank, {"backward": lambda _: None, "step": step})
    assert sent[:STEPS] == [False, True, True, True, True]


@on_ranks(TWO)
def test_a_backward_through_a_critic_that_has_stepped_is_not_predicted(rank: Rank) -> None:
    def step(run):
        run.optimizer.step()
        run.loss().backward()

    both(rank, {"step": step})


@pytest.mark.extended
@on_ranks([Job(2), Job(3, "auto", 2)])
def test_accumulation_and_unused_parameters_keep_the_bits(rank: Rank) -> None:
    def twice(run):
        run.loss().backward()
        (run.loss() / 2).backward()

    def partly(run):
        first = (run.step + rank.rank) % 2
        (run.model[0](run.inputs()).square().mean() / 9 if first else run.loss()).backward()

    for options in {}, MEANS[2]:
        both(rank, {"backward": twice}, backward_passes_per_step=2, **options)
        both(rank, {"backward": partly}, **options)


@pytest.mark.extended
@on_ranks(TWO)
def test_gradients_that_change_during_backward_keep_the_bits(rank: Rank) -> None:
    def shared(run):
        """Reentrant checkpoints add to one gradient twice."""
        inputs = run.inputs().requires_grad_()
        outputs = [checkpoint(run.model, inputs * k, use_reentrant=True) for k in (1, 2)]
        sum(outputs).square().mean().backward()

    for options in {}, *MEANS[::2]:
        both(rank, {"backward": shared}, **options)


def failing(run):
    """A backward that raises after the last layers."""

    def fail(_):
        raise MemoryError

    hidden = run.model[0](run.inputs() * 3)
    hidden.register_hook(fail)
    with pytest.raises(MemoryError):
        run.model[1:](hidden).square().mean().backward()
    run.optimizer.zero_grad()


@on_ranks(TWO)
def test_all_reduce_forgets_a_backward_that_raised_on_one_node(rank: Rank) -> None:
    def retried(run):
        if (run.step, rank.rank) == (2, 1):
            failing(run)
        run.loss().backward()

    for options in MEANS[::2]:
        both(rank, {"backward": retried}, groups=3, **options)


@on_ranks(TWO)
def test_a_gpu_and_a_host_quantize_one_mean_also_after_a_backward_that_raised(rank: Rank) -> None:
    def retried(run):
        if run.step == 3 + rank.rank:
            failing(run)
        run.loss().backward()

    options = {"recipe": "accurate", "groups": 3}
    expected = Run(rank, timing="blocking", **options).train(6).weights()
    with a_card() if rank.rank else nullcontext("cpu") as device:
        run = Run(rank, device=device, **options)
        with device_runs(*["all_reduce_stages"] * rank.rank):
            found = run.train(6, backward=retried).weights()
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-3 * torch.cuda.is_available())


@on_ranks(TWO)
def test_an_average_after_a_backward_that_raised_sees_no_round(rank: Rank) -> None:
    for options in {}, MEANS[0]:
        found = []
        for timing in "backward", "blocking":
            run = Run(rank, timing=timing, groups=3, **options).train(2)
            failing(run)
            hvd.average_parameters(run.model)
            found.append(run.train(2).weights())
        assert torch.equal(*found)


@on_ranks(TWO)
def test_an_optimizer_that_is_deleted_before_its_step_disturbs_no_other(rank: Rank) -> None:
    run = Run(rank)
    run.loss().backward()
    del run
    gc.collect()
    both(rank)


@on_ranks(TWO)
def test_a_clipped_run_resumes_to_the_bit(rank: Rank) -> None:
    first, second = Run(rank).train(3, between=clip), Run(rank)
    second.model.load_state_dict(first.model.state_dict())
    second.optimizer.load_state_dict(copy.deepcopy(first.optimizer.state_dict()))
    second.optimizer.gossip.load_state_dict(first.optimizer.gossip.state_dict())
    second.step = first.step
    assert torch.equal(*(run.train(3, between=clip).weights() for run in (first, second)))


@pytest.mark.extended
@on_ranks([Job(2), Job(3, "auto", 2)])
def test_the_gpu_path_keeps_its_bits(rank: Rank) -> None:
    with a_card() as device:
        for options in {}, {"wire_dtype": "int8"}, {"dtype": torch.bfloat16}, MEANS[2]:
            run = both(rank, make=OPTIMIZERS[-1], device=device, **options)
            assert run.optimizer.gossip._model.engine.ctx.values.device is not None
            assert options.keys() & {"recipe", "dtype"} or all(run.early[1:])


def scaled_backward(run):
    (1024 * run.loss()).backward()


def give_loss_scale(run):
    """As ``GradScaler`` does for a fused optimizer, which divides by it in its step."""
    run.optimizer.grad_scale = run.parameters[0].new_full((), 1024.0)


def fused_adam(parameters):
    return Adam(parameters, 1e-3, fused=True)


@pytest.mark.extended
@on_ranks(TWO)
def test_a_gpu_judges_each_step_as_the_cpu_does(rank: Rank) -> None:
    def once(edit):
        return {"between": lambda run: run.step == 1 and edit(run)}

    cases = [({"between": clip}, None, True)]
    cases += [(once(edit), None, False) for edit in (late_rate, decay_by_hand, clamp)]
    if has("torch", "2.4"):  # Its fused steps run on a CPU too.
        cases.append(({"backward": scaled_backward, "between": give_loss_scale}, fused_adam, True))
    for loop, make, is_regular in cases:
        runs = [Run(rank, make).train(3, **loop)]
        with a_card() as device:
            runs.append(Run(rank, make, device=device).train(3, **loop))
        assert runs[0].early == runs[1].early == [False, True, is_regular], loop
        expected, found = (run.optimizer.gossip.state_dict()["prediction"] for run in runs)
        assert found == pytest.approx(expected, rel=1e-3), loop


@pytest.mark.extended
@on_ranks(TWO)
def test_a_gpu_notices_a_load_and_reads_the_loss_in_the_step_of_the_cpu(rank: Rank) -> None:
    def backward(run):
        if run.step == 2:
            run.saved = copy.deepcopy(run.model.state_dict())
        if run.step == 4:
            run.model.load_state_dict(run.saved)
        run.optimizer.gossip.report_loss(loss := run.loss())
        loss.backward()
        loss.detach().zero_()

    def trained(**options):
        run = Run(rank, **options)
        engine, losses = run.optimizer.gossip._model.engine, []
        with mock.patch.object(engine, "replaced", wraps=engine.replaced) as replaced:
            for step in range(6):
                run.train(1, backward)
                assert replaced.call_count == (step >= 4), options
                losses.append(engine.loss or 0)
        return torch.cat([run.weights(), torch.tensor(losses)])

    for options in (
        {"timing": "delayed"},
        {"wire_dtype": "int8"},
        {"method": "gossip_aga", "wire_dtype": "int8"},
    ):
        expected = trained(**options)
        with a_card() as device:
            found = trained(device=device, **options)
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-3 * torch.cuda.is_available())


@pytest.mark.extended
@on_ranks([Job(3, "node", 2), Job(4, "world", 2)])
def test_shards_on_gpus_pass_through_horovod(rank: Rank) -> None:
    post, sent = Exchange._post, []

    def counted(self, what, piece):
        if "send" in what and piece.message.peer in siblings:
            sent.append(piece.data.nbytes)
        post(self, what, piece)

    for options in {}, {"recipe": "sparse"}, {"method": "allreduce", "timing": "blocking"}:
        expected = Run(rank, **options).train().weights()
        with a_card() as device, mock.patch.object(Exchange, "_post", counted):
            run = Run(rank, device=device, **options)
            siblings = run.optimizer.gossip._model.engine.ctx.siblings
            found = run.train().weights()
        assert (found - expected).norm() < 1e-3 * expected.norm()
        assert bool(sent) == bool(siblings)
        assert max(sent, default=0) <= 24  # Only votes go through the host, and no weights.


@on_ranks(TWO, bare=True)
def test_the_first_line_says_which_timing_a_run_has_and_why(rank: Rank) -> None:
    class Lines(logging.Handler):
        def emit(self, record):
            lines.append(record.getMessage())

    log, handler = logging.getLogger("gossip_hvd"), Lines()
    for arguments, timing, words in (
        ({}, "backward", "overlap with backward."),
        ({"timing": "delayed"}, "awc", "overlap with the next step."),
        ({"make": torch.optim.RMSprop}, "atc", "each exchange, since only steps of SGD"),
        ({"method": "sgp", "timing": "backward"}, "atc", "each exchange, since what method 'sgp'"),
    ):
        lines = []
        hvd.init(node_size=1)
        log.addHandler(handler)
        level = log.level
        log.setLevel(logging.INFO)
        assert Run(rank, **arguments).optimizer.gossip.options.timing == timing
        log.setLevel(level)
        log.removeHandler(handler)
        hvd.shutdown()
        assert rank.rank or words in lines[0], lines
