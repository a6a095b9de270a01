"""Habits of Horovod scripts. Each takes a job of ``jobs.py``, and trains in it."""

from __future__ import annotations

import io

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from gpu.habits.loops import (
    HALF,
    LATE,
    MIXED,
    adamw,
    autocast,
    expect_two_skips,
    graphed,
    needs_cuda,
    on_new_stream,
    overflowing,
    sgd,
    train,
    train_on_odd_steps,
    train_step,
)
from gpu.habits.models import (
    STEPS,
    Bag,
    BeforeBackward,
    TiedLSTM,
    TwoStreams,
    convolutions,
    keep_busy,
    loss_of,
    mlp,
    slowed,
    tokens,
)
from gpu.hosted import CUDA, DEVICE


def channels_last(job):
    """Convolutions in channels_last under bf16 autocast."""
    model = convolutions(lambda channels: nn.GroupNorm(8, channels))
    model.to(DEVICE, memory_format=torch.channels_last)
    train(job, model, job.wrap(model, sgd(model, 0.01)), dtype=MIXED)
    for tensor in model[4].weight, model[4].weight.grad:
        assert tensor.is_contiguous(memory_format=torch.channels_last), "the layout is lost"


def scaler_and_clipping(job):
    """fp16 autocast, GradScaler, synchronize, clipping and skip_synchronize."""
    model = mlp().to(DEVICE)
    optimizer, scaler = job.wrap(model, sgd(model)), torch.amp.GradScaler(DEVICE.type, 1024.0)
    for step in range(STEPS):
        optimizer.zero_grad()
        with autocast(HALF):
            loss = loss_of(model, job.batch(step))
        scaler.scale(overflowing(job, loss, step)).backward()
        optimizer.synchronize()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        with optimizer.skip_synchronize():
            scaler.step(optimizer)
        scaler.update()
    expect_two_skips(job, scaler)


def fused_adamw(job):
    """Fused AdamW, whose kernel itself unscales and skips for GradScaler."""
    model = mlp().to(DEVICE)
    optimizer = job.wrap(model, adamw(model, fused=True))
    scaler = torch.amp.GradScaler(DEVICE.type, 1024.0)
    for step in range(STEPS):
        optimizer.zero_grad()
        with autocast(HALF):
            loss = loss_of(model, job.batch(step))
        scaler.scale(overflowing(job, loss, step)).backward()
        optimizer.synchronize()
        with optimizer.skip_synchronize():
            scaler.step(optimizer)
        scaler.update()
    expect_two_skips(job, scaler)


def bf16_weights(job):
    """Weights, gradients and optimizer state all in bfloat16."""
    model = mlp().to(DEVICE, torch.bfloat16)
    train(job, model, job.wrap(model, adamw(model, foreach=True)))


def fp16_weights(job):
    """A model after half(), except for its last layer."""
    model = mlp().to(DEVICE, HALF)
    model[2].float().register_forward_pre_hook(lambda _, inputs: inputs[0].float())
    train(job, model, job.wrap(model, sgd(model)))


def sync_batch_norm(job):
    """hvd.SyncBatchNorm under autocast, so collectives run within backward."""
    model = convolutions(job.batch_norm).to(DEVICE)
    train(job, model, job.wrap(model, sgd(model, 0.01)), dtype=MIXED)


def accumulation(job):
    """backward_passes_per_step with re-entrant activation checkpoints."""
    model = mlp().to(DEVICE)
    optimizer = job.wrap(model, sgd(model), backward_passes_per_step=2)
    for step in range(STEPS):
        inputs, labels = job.batch(step)
        for some_inputs, some_labels in zip(inputs.chunk(2), labels.chunk(2), strict=True):
            hidden = checkpoint(model[1], model[0](some_inputs), use_reentrant=True)
            (cross_entropy(model[2](hidden), some_labels) / 2).backward()
        optimizer.step()
        model.zero_grad(set_to_none=False)


def sparse_table(job):
    """An embedding table with sparse gradients on the GPU."""
    model = Bag(sparse=True).to(DEVICE)
    train(job, model, job.wrap(model, sgd(model, 0.1, momentum=0), tokens))


@needs_cuda
def table_on_cpu(job):
    """A table that stays on the CPU, in one optimizer with layers on the GPU."""
    model = Bag(sparse=False)
    model.head.to(DEVICE)
    train(job, model, job.wrap(model, sgd(model, 0.03), tokens))
    assert model.table.weight.device.type == "cpu", "the table has moved"


def flat_lstm(job):
    """cuDNN's LSTM, whose weights are views of one buffer, and tied weights."""
    model = TiedLSTM().to(DEVICE)
    train(job, model, job.wrap(model, sgd(model, 0.05), tokens))


def forked_loader(job):
    """DataLoader workers that are forked anew in each epoch, with pin_memory."""
    model = mlp().to(DEVICE)
    optimizer = job.wrap(model, sgd(model))
    for epoch in slice(0, LATE), slice(LATE, STEPS):
        rows = TensorDataset(*(part.cpu() for part in job.data.rows(epoch, job.ranks)))
        workers = job.loader_workers
        for batch in DataLoader(rows, job.batch_size, num_workers=workers, pin_memory=CUDA):
            train_step(model, optimizer, [part.to(DEVICE, non_blocking=True) for part in batch])


def resume(job):
    """Rank 0 alone loads Adam's state with map_location=cuda, and broadcasts it."""
    model, file = mlp().to(DEVICE), io.BytesIO()
    optimizer = job.wrap(model, adamw(model, capturable=CUDA))
    train(job, model, optimizer, range(6))
    job.merge()
    torch.save([model.state_dict(), optimizer.state_dict()], file)
    job.close()
    model = mlp().to(DEVICE)
    optimizer = job.wrap(model, adamw(model, capturable=CUDA))
    if job.has_rank(0):
        weights, state = torch.load(io.BytesIO(file.getvalue()), map_location=DEVICE)
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    if job.hvd:
        job.hvd.broadcast_parameters(model.state_dict(), root_rank=0)
        job.hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    train(job, model, optimizer, range(6, STEPS))
    counts = {int(state["step"]) for state in optimizer.state.values()}
    assert counts == {STEPS}, f"Adam has counted {counts} steps"


def metrics(job):
    """Collectives of CUDA metrics that the GPU has not finished yet."""
    model = mlp().to(DEVICE)
    optimizer, wrong = job.wrap(model, sgd(model)), []
    for step in range(STEPS):
        train_step(model, optimizer, job.batch(step))
        if job.hvd and step % 7 == 1:
            wrong += wrong_collectives(job, step)
    assert not wrong, f"wrong results of {sorted(set(wrong))}"


def wrong_collectives(job, step):
    def late(tensor):
        if CUDA:
            keep_busy()
        return tensor + 0

    hvd, rank, both = job.hvd, job.rank, job.data.labels[step]
    own, uneven = both[rank], torch.cat([both[0, :5], both[1, :6]])
    mean = hvd.allreduce_async(late(own.float()), name="mean")
    results = {
        "allreduce_": (hvd.allreduce_(late(own), op=hvd.Sum), both.sum(0)),
        "Max": (hvd.allreduce(late(own.float()), op=hvd.Max), both.float().amax(0)),
        "allgather": (hvd.allgather(late(own[: 5 + rank])), uneven),
        "allgather_object": (torch.stack(hvd.allgather_object(late(own))), both),
        "broadcast_object": (hvd.broadcast_object({"best": late(own)}, 1)["best"], both[1]),
        "allreduce_async": (hvd.synchronize(mean), both.float().mean(0)),
    }
    return [name for name, (a, b) in results.items() if a.device != b.device or not a.equal(b)]


@needs_cuda
def prefetcher(job):
    """A stream that copies the next batch while the present one trains."""
    model = slowed(mlp()).to(DEVICE)
    optimizer = job.wrap(model, sgd(model, momentum=0))
    pinned = [[part.cpu().pin_memory() for part in batch] for batch in job.batches()]
    train_on_odd_steps(model, optimizer, prefetched(pinned))


def prefetched(batches):
    stream, ready = torch.cuda.Stream(), None
    for batch in batches:
        with torch.cuda.stream(stream):
            keep_busy()
            coming = [part.to(DEVICE, non_blocking=True) for part in batch]
        if ready:
            yield ready
        torch.cuda.current_stream().wait_stream(stream)
        for part in coming:
            part.record_stream(torch.cuda.current_stream())
        ready = coming
    yield ready


@needs_cuda
def side_stream(job):
    """The optimizer is wrapped on the default stream, and trains on another."""
    model = slowed(mlp()).to(DEVICE)
    optimizer = job.wrap(model, sgd(model, momentum=0))
    with on_new_stream():
        train_on_odd_steps(model, optimizer, job.batches())


@needs_cuda
def wrapped_on_side_stream(job):
    """The optimizer is wrapped on a side stream, and trains on the default."""
    model = slowed(mlp()).to(DEVICE)
    with on_new_stream():
        optimizer = job.wrap(model, sgd(model, momentum=0))
    train_on_odd_steps(model, optimizer, job.batches())


@needs_cuda
def two_streams(job):
    """The gradients of one model are computed on two streams."""
    model = TwoStreams().to(DEVICE)
    train_on_odd_steps(model, job.wrap(model, sgd(model, momentum=0)), job.batches())


@needs_cuda
def visit_to_cpu(job):
    """Between two steps the model makes room on the GPU, and returns."""
    model = mlp().to(DEVICE)
    optimizer = job.wrap(model, sgd(model))
    train(job, model, optimizer, range(LATE))
    model.cpu()
    torch.cuda.empty_cache()
    model.to(DEVICE)
    train(job, model, optimizer, range(LATE, STEPS))


@needs_cuda
def moved_after_wrapping(job):
    """The model goes to the GPU after its optimizer is made and wrapped."""
    model = mlp()
    optimizer = job.wrap(model, sgd(model))
    model.to(DEVICE)
    train(job, model, optimizer)


def caught_oom(job):
    """Out of memory in backward; the loop empties the cache and drops the batch."""

    def allocate():
        if step == LATE:
            torch.empty(1 << 50, dtype=torch.uint8, device=DEVICE)

    model, step, caught = mlp().to(DEVICE), None, []
    model.insert(1, BeforeBackward(allocate))
    optimizer = job.wrap(model, sgd(model))
    for step in range(STEPS):
        try:
            train_step(model, optimizer, job.batch(step))
        except RuntimeError as error:
            if step != LATE or "allocate" not in str(error):
                raise
            caught.append(step)
            optimizer.synchronize()
            optimizer.zero_grad()
            torch.cuda.empty_cache()
    assert caught == [LATE], "no error has reached the loop"


def reduce_overhead(job):
    """torch.compile(mode="reduce-overhead"), which replays CUDA graphs."""
    model = mlp().to(DEVICE)
    optimizer = job.wrap(model, sgd(model))
    train(job, job.compiled(model), optimizer)


@needs_cuda
def graph_before_wrapping(job):
    """make_graphed_callables, whose gradients come from static buffers."""
    model = graphed(mlp().to(DEVICE), job)
    train(job, model, job.wrap(model, sgd(model)))


@needs_cuda
def graph_after_warm_up(job):
    """The model is captured after some steps of training."""
    model = mlp().to(DEVICE)
    optimizer = job.wrap(model, sgd(model))
    train(job, model, optimizer, range(LATE))
    job.drain()
    train(job, graphed(model, job), optimizer, range(LATE, STEPS))


HABITS = [
    channels_last,
    scaler_and_clipping,
    fused_adamw,
    bf16_weights,
    fp16_weights,
    sync_batch_norm,
    accumulation,
    sparse_table,
    flat_lstm,
    resume,
    metrics,
    prefetcher,
    side_stream,
    wrapped_on_side_stream,
    two_streams,
    table_on_cpu,
    visit_to_cpu,
    moved_after_wrapping,
    forked_loader,
    caught_oom,
    reduce_overhead,
    graph_before_wrapping,
    graph_after_warm_up,
]
