"""Trains for two epochs with a trainer, on machines that meet, and prints each rank's samples."""

import json
import os
import sys

import torch

from gossip_hvd.torch import ddp

SAMPLES, BATCH = 24, 2
seen = []
data = [{"index": torch.tensor(i)} for i in range(SAMPLES)]


class Net(torch.nn.Linear):
    def forward(self, index):
        seen.extend(index.tolist())
        return {"loss": super().forward(index[:, None].float()).square().mean()}


def with_transformers(net):
    import transformers

    from gossip_hvd.torch.transformers import attach

    args = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        per_device_train_batch_size=BATCH,
        num_train_epochs=2,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    attach(transformers.Trainer(net, args, train_dataset=data)).train()


def with_lightning(net):
    import lightning.pytorch as pl

    from gossip_hvd.torch.lightning import GossipCallback

    class Module(pl.LightningModule):
        def training_step(self, batch):
            return self.net(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1e-4)

        def train_dataloader(self):
            return torch.utils.data.DataLoader(data, BATCH, sampler=ddp.DistributedSampler(data))

    module = Module()
    module.net = net
    pl.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=int(os.environ["WORLD_SIZE"]),
        max_epochs=2,
        callbacks=[GossipCallback()],
        barebones=True,
    ).fit(module)


net = Net(1, 1)
{"transformers": with_transformers, "lightning": with_lightning}[sys.argv[1]](net)
os.write(1, f"\nends: {json.dumps([net.weight.item(), seen])}\n".encode())
