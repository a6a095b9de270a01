"""Trainers that name no method on a slow link: they gossip unless a callback may read weights."""

import sys
from unittest import mock

import lightning.pytorch as pl
import torch
import transformers
from slow_link import slow_link

from gossip_hvd.auto import gossip_permit
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.torch.lightning import GossipCallback
from gossip_hvd.torch.transformers import attach

STEPS, EVERY = 110, 55
ROWS = torch.randn(2 * 8 * STEPS, 64, generator=torch.Generator().manual_seed(0))
methods, validated, run_round = [], [], RoundRunner.run


def noting(rounds, *arguments, **more):
    methods.append(rounds.method.name)
    return run_round(rounds, *arguments, **more)


def digest(model):
    return sum(float(p.detach().double().square().sum()) for p in model.parameters())


class Net(pl.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 64))

    def forward(self, labels):
        if not self.training:
            validated.append(digest(self))
        return {"loss": (self.net(labels) - labels).square().mean()}

    def training_step(self, batch, _=None):
        return self(batch)["loss"]

    validation_step = training_step

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 1e-4)


class ReadsInLightning(pl.Callback):
    def on_train_batch_end(self, *_):
        pass


class ReadsInTransformers(transformers.TrainerCallback):
    def on_step_end(self, *_, **__):
        pass


def hugging_face(model, *, reads):
    arguments = transformers.TrainingArguments(
        sys.argv[1],
        use_cpu=True,
        max_steps=STEPS,
        eval_strategy="steps",
        eval_steps=EVERY,
        save_strategy="no",
        learning_rate=1e-4,
        report_to=[],
        disable_tqdm=True,
    )
    data, callbacks = [{"labels": row} for row in ROWS], [ReadsInTransformers()] * reads
    trainer = transformers.Trainer(
        model, arguments, train_dataset=data, eval_dataset=data[:16], callbacks=callbacks
    )
    attach(trainer).train()
    return trainer.optimizer.optimizer


def lightning(model, *, reads):
    trainer = pl.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=2,
        max_steps=STEPS,
        val_check_interval=EVERY,
        callbacks=[GossipCallback(), *[ReadsInLightning()] * reads],
        logger=False,
        default_root_dir=sys.argv[1],
        enable_progress_bar=False,
    )
    trainer.fit(model, *(torch.utils.data.DataLoader(rows, 8) for rows in (ROWS, ROWS[:16])))
    return trainer.optimizers[0]


with (
    slow_link(1.0, 12.0),
    mock.patch.object(gossip_permit, "GOSSIP_BY_DEFAULT", [2]),
    mock.patch.object(RoundRunner, "run", noting),
):
    for train, reads in [(one, reads) for one in (hugging_face, lightning) for reads in (0, 1)]:
        methods.clear()
        gossip = train(net := Net(), reads=reads).gossip
        assert ("crossover" in methods) != reads, (train, reads, methods[-1])
        assert gossip.method.needs.replicated
        first, second = gather_values(session.current().world, [*validated, digest(net)], "test")
        assert first == second
        gossip.close()
print("all passed")
