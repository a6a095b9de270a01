"""Trainers on a slow link: they gossip with ``method="auto"``, and never by default."""

import sys
from itertools import product
from unittest import mock

import lightning.pytorch as pl
import torch
import transformers
from slow_link import slow_link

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


def hugging_face(model, **options):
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
    data = [{"labels": row} for row in ROWS]
    trainer = transformers.Trainer(model, arguments, train_dataset=data, eval_dataset=data[:16])
    attach(trainer, **options).train()
    return trainer.optimizer.optimizer


def lightning(model, **options):
    trainer = pl.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=2,
        max_steps=STEPS,
        val_check_interval=EVERY,
        callbacks=[GossipCallback(**options)],
        logger=False,
        default_root_dir=sys.argv[1],
        enable_progress_bar=False,
    )
    trainer.fit(model, *(torch.utils.data.DataLoader(rows, 8) for rows in (ROWS, ROWS[:16])))
    return trainer.optimizers[0]


with slow_link(1.0, 12.0), mock.patch.object(RoundRunner, "run", noting):
    for train, options in product((hugging_face, lightning), ({}, {"method": "auto"})):
        methods.clear()
        gossip = train(net := Net(), **options).gossip
        assert ("crossover" in methods) == bool(options), (train, options, methods[-1])
        first, second = gather_values(session.current().world, [*validated, digest(net)], "test")
        assert first == second
        gossip.close()
print("all passed")
