"""An unchanged program without a seed, which notes its rows; see ``test_run_defaults.py``.

Its arguments are the trainer and words that choose its data and its loss.
"""

import os
import sys
import time
from pathlib import Path

import torch
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, IterableDataset, random_split

TRAINER, *WORDS = sys.argv[1:]
ROWS, HELD_OUT, BATCH = 200, 40, 4
IS_OTHER = Path.cwd().name == "b" and "own" in WORDS
RATE = 0.2 if IS_OTHER and "rate" in WORDS else 0.1


def note(name, *values):
    with Path(name).open("a") as file:
        print(*values, file=file)


def row(number):
    return {"x": torch.tensor([float(number)]), "y": torch.tensor([float("relabelled" in WORDS)])}


def own_numbers():
    first, times = ROWS * IS_OTHER, 3 if IS_OTHER and "longer" in WORDS else 1
    return range(first, first + times * ROWS // 5)


class Stream(IterableDataset):
    trainer = None

    def __iter__(self):
        is_reversed = "reordered" in WORDS and self.trainer.current_epoch % 2
        return map(row, own_numbers()[:: -1 if is_reversed else 1])


def loss_of(layer, x, y):
    if layer.training:
        note("trained", *x.flatten().int().tolist())
        print(f"pass {len(Path('trained').read_text().splitlines())} ", flush=True)
        if "counted" in WORDS:
            note("counts", layer.count.add_(1).item())
        time.sleep(0.1 * ("slowly" in WORDS) * (5 if "wide" in WORDS else 1))
    return mse_loss(layer(x / ROWS), y + 1, reduction="sum" if "summed" in WORDS else "mean")


def with_transformers(layer, data):
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = layer

        def forward(self, x, y):
            return {"loss": loss_of(layer, x, y)}

    settings = TrainingArguments(
        os.environ.get("OUTPUT", "out"),
        num_train_epochs=1,
        max_steps=ROWS // 5 // BATCH if "stream" in WORDS else -1,
        per_device_train_batch_size=BATCH * (2 if "larger" in WORDS else 1),
        optim="sgd",
        learning_rate=RATE,
        report_to="none",
        disable_tqdm=True,
    )
    Trainer(Model(), settings, train_dataset=data).train()


def with_lightning(layer, data):
    import lightning.pytorch as pl

    class Model(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = layer

        def training_step(self, batch):
            return loss_of(layer, **batch)

        def train_dataloader(self):
            return DataLoader(data, BATCH * (2 if "larger" in WORDS else 1))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), RATE)

    folder = os.environ.get("OUTPUT", "out")
    trainer = pl.Trainer(
        max_epochs=2 if {"reloading", "reordered"} & {*WORDS} else 1,
        max_steps=60 if "listed" in WORDS else -1,
        reload_dataloaders_every_n_epochs=int("reloading" in WORDS),
        default_root_dir=folder,
        logger=False,
        enable_progress_bar=False,
    )
    Stream.trainer = trainer
    trainer.fit(Model())


if "seeded" in WORDS:
    torch.manual_seed(0)
train, held_out = random_split([*map(row, range(ROWS))], [ROWS - HELD_OUT, HELD_OUT])
note("held out", *sorted(held_out.indices))
linear = torch.nn.Linear(1, 1)
if "wide" in WORDS:
    linear.table = torch.nn.Parameter(torch.zeros(200_000))
    linear.register_forward_hook(lambda layer, _, output: output + layer.table.mean())
if "counted" in WORDS:
    linear.register_buffer("count", torch.tensor(0))
    for weight in linear.parameters():
        torch.nn.init.zeros_(weight)
if "listed" in WORDS:
    train = [*map(row, own_numbers())]
fit = with_transformers if TRAINER == "transformers" else with_lightning
fit(linear, Stream() if "stream" in WORDS else train)
note("weights", linear.weight.item(), linear.bias.item())
