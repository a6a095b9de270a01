"""A program that knows nothing of gossip_hvd, never resumes by itself, and crashes once.

Its argument is ``transformers`` or ``lightning``.
"""

import os
import sys
import time
from pathlib import Path

import torch

DATA = [{"x": torch.ones(64)}] * 100_000


def stepping(step, layer):
    print(f"step {step} weight {layer.weight.sum().item():.5f}", flush=True)
    if step == 5 and not Path("crashed").exists():
        Path("crashed").touch()
        os._exit(9)
    time.sleep(0.1)


if sys.argv[1] == "transformers":
    import transformers

    class Net(torch.nn.Linear):
        def forward(self, x):
            stepping(trainer.state.global_step, self)
            return {"loss": super().forward(x).square().mean()}

    args = transformers.TrainingArguments(
        "out", save_steps=4, save_total_limit=2, logging_steps=1, use_cpu=True, disable_tqdm=True
    )
    trainer = transformers.Trainer(Net(64, 64), args, train_dataset=DATA)
    trainer.train()
else:
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.loggers import CSVLogger

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(64, 64)

        def training_step(self, batch, index):
            stepping(self.global_step, self.layer)
            return self.layer(batch["x"]).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    trainer = lightning.Trainer(
        max_epochs=1,
        default_root_dir="out",
        logger=CSVLogger("out", flush_logs_every_n_steps=1),
        log_every_n_steps=1,
        callbacks=[ModelCheckpoint(every_n_train_steps=4)],
        enable_progress_bar=False,
    )
    trainer.fit(Module(), torch.utils.data.DataLoader(DATA, 8, num_workers=1))
