"""Habits under DDP and the trainers. Each takes a job of ``jobs.py``, and trains in it."""

from __future__ import annotations

import contextlib
import logging
import tempfile

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.utils.data import DataLoader, TensorDataset

from gpu.habits.loops import (
    HALF,
    MIXED,
    adamw,
    autocast,
    expect_two_skips,
    graphed,
    needs_cuda,
    needs_package,
    on_new_stream,
    overflowing,
    sgd,
    train,
    train_on_odd_steps,
)
from gpu.habits.models import (
    BATCH,
    RANKS,
    STEPS,
    VOCABULARY,
    convolutions,
    loss_of,
    mlp,
    slowed,
    tokens,
)
from gpu.hosted import CUDA, DEVICE


def compression_hook(job):
    """DDP's fp16 hook, gradients as views of buckets, and channels_last."""
    net = convolutions(lambda channels: nn.GroupNorm(8, channels))
    net.to(DEVICE, memory_format=torch.channels_last)
    optimizer = sgd(net, 0.01)
    model = job.parallel(net, optimizer, fp16_compress_hook, gradient_as_bucket_view=True)
    for batch in job.batches():
        loss_of(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)


def overflow_in_no_sync(job):
    """GradScaler and fused AdamW; one rank overflows while it accumulates."""
    net = mlp().to(DEVICE)
    optimizer, scaler = adamw(net, fused=True), torch.amp.GradScaler(DEVICE.type, 1024.0)
    model = job.parallel(net, optimizer)

    def half_loss(batch, half):
        with autocast(HALF):
            return loss_of(model, [part.chunk(2)[half] for part in batch]) / 2

    for step, batch in enumerate(job.batches()):
        optimizer.zero_grad()
        with getattr(model, "no_sync", contextlib.nullcontext)():
            scaler.scale(overflowing(job, half_loss(batch, 0), step)).backward()
        scaler.scale(half_loss(batch, 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    expect_two_skips(job, scaler)


@needs_cuda
def sync_batch_norm(job):
    """PyTorch's SyncBatchNorm under autocast, with collectives in backward."""
    net = convolutions(job.batch_norm).to(DEVICE)
    optimizer = sgd(net, 0.01)
    train(job, job.parallel(net, optimizer), optimizer, dtype=MIXED)


@needs_cuda
def side_stream(job):
    """DDP is built and trained on a stream that is not the default one."""
    net = slowed(mlp()).to(DEVICE)
    optimizer = sgd(net, momentum=0)
    with on_new_stream():
        train_on_odd_steps(job.parallel(net, optimizer), optimizer, job.batches())


@needs_cuda
def built_on_side_stream(job):
    """DDP is built on a side stream, so its hooks run there, unlike the loop."""
    net = slowed(mlp()).to(DEVICE)
    optimizer = sgd(net, momentum=0)
    with on_new_stream():
        model = job.parallel(net, optimizer)
    train_on_odd_steps(model, optimizer, job.batches())


@needs_package("transformers")
def hugging_face(job):
    """Trainer with bf16, activation checkpoints, accumulation and tied weights."""
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 128, "intermediate_size": 384, "num_attention_heads": 4}
    config = LlamaConfig(
        vocab_size=VOCABULARY, num_hidden_layers=3, tie_word_embeddings=True, **sizes
    )
    config.use_cache = False
    model = LlamaForCausalLM(config).to(DEVICE)
    job.watch(model, tokens, language_loss)
    if job.distributed:
        with tempfile.TemporaryDirectory() as folder:
            run_trainer(job, model, folder)
    else:
        train_clipped(job, model, adamw(model, 1e-3, weight_decay=0), MIXED)


def language_loss(model, batch):
    return model(input_ids=batch[0], labels=batch[0]).loss


def run_trainer(job, model, folder):
    from transformers import PrinterCallback, Trainer, TrainingArguments

    arguments = TrainingArguments(
        folder,
        max_steps=STEPS,
        per_device_train_batch_size=BATCH // 2,
        gradient_accumulation_steps=2,
        gradient_checkpointing=True,
        bf16=CUDA,
        learning_rate=1e-3,
        lr_scheduler_type="constant",
        train_sampling_strategy="sequential",
        ddp_backend=dist.get_backend(),
        ddp_find_unused_parameters=False,
        use_cpu=not CUDA,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    rows = [{"input_ids": row, "labels": row} for row in job.data.rows(slice(STEPS))[0].cpu()]
    trainer = Trainer(model, arguments, train_dataset=rows)
    trainer.remove_callback(PrinterCallback)
    if job.options is not None:
        from gossip_hvd.torch.transformers import attach

        attach(trainer, **job.options)
    trainer.train()
    job.trained_by(trainer.optimizer.optimizer)


@needs_package("lightning")
def lightning(job):
    """Lightning's mixed precision and clipping; its end moves all to the CPU."""
    model = mlp()
    job.watch(model)
    if job.distributed:
        run_lightning(job, model)
    else:
        train_clipped(job, model.to(DEVICE), sgd(model), None)


def run_lightning(job, net):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def training_step(self, batch):
            loss = loss_of(self.net, batch)
            self.log("loss", loss, sync_dist=True)
            return loss

        def configure_optimizers(self):
            return sgd(self.net)

    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    module, callbacks = Module(), []
    module.net = net
    if job.options is not None:
        from gossip_hvd.torch.lightning import GossipCallback

        callbacks.append(GossipCallback(**job.options))
    trainer = pl.Trainer(
        accelerator=DEVICE.type,
        devices=1,
        num_nodes=RANKS,
        strategy=pl.strategies.DDPStrategy(process_group_backend=dist.get_backend()),
        precision="16-mixed" if CUDA else "bf16-mixed",
        gradient_clip_val=1.0,
        max_epochs=1,
        use_distributed_sampler=False,
        callbacks=callbacks,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    rows = TensorDataset(*(part.cpu() for part in job.data.rows(slice(STEPS), job.ranks)))
    trainer.fit(module, DataLoader(rows, BATCH, pin_memory=CUDA))
    job.trained_by(trainer.optimizers[0])


def train_clipped(job, model, optimizer, dtype):
    """What the trainers do, as a plain loop."""
    for batch in job.batches():
        optimizer.zero_grad()
        with autocast(dtype):
            loss = job.loss(model, batch)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()


def reduce_overhead(job):
    """torch.compile(mode="reduce-overhead") around DDP."""
    net = mlp().to(DEVICE)
    optimizer = sgd(net)
    train(job, job.compiled(job.parallel(net, optimizer)), optimizer)


@needs_cuda
def graphed_model(job):
    """make_graphed_callables, and then DDP around the result."""
    net = graphed(mlp().to(DEVICE), job)
    optimizer = sgd(net)
    train(job, job.parallel(net, optimizer), optimizer)


HABITS = [
    compression_hook,
    overflow_in_no_sync,
    sync_batch_norm,
    side_stream,
    built_on_side_stream,
    hugging_face,
    lightning,
    reduce_overhead,
    graphed_model,
]
