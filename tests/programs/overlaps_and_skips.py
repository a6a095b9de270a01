"""Trainers whose machines have nearly equal data, or skip a batch; see ``forked_machines``."""

import random
import tempfile
from collections import Counter
from functools import partial

import lightning.pytorch as pl
import torch
import transformers
from forked_machines import main, require, run_job, say
from forked_run import run_program
from lightning.pytorch.plugins import MixedPrecision
from same_batch_jobs import EXACT, plain_and_job, require_same_weights, say_weights
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler, default_collate

import gossip_hvd.anywhere.trainers.automatic.hugging_face
import gossip_hvd.anywhere.trainers.automatic.lightning  # noqa: F401 - once for all machines
from benchmarks.gossiping import gossiping
from gossip_hvd.torch.lightning import GossipCallback
from gossip_hvd.torch.transformers import attach

POINTS = torch.randn(160, 4, generator=torch.Generator().manual_seed(1))
ROWS = [{"x": x, "row": number} for number, x in enumerate(POINTS)]
WARNING = "overlap largely"


class Net(torch.nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(4, 1)

    def forward(self, x, row):
        say("rows", row.tolist())
        return {"loss": (super().forward(x) - x[:, :1]).square().mean()}


class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = Net()

    def training_step(self, batch, _):
        return self.net(**batch)["loss"]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05, momentum=0.5)


class Skipping(Module):
    def training_step(self, batch, index):
        loss = super().training_step(batch, index)
        return None if loss.isnan() else loss


class Augmented(Subset):
    """Its rows have nothing but floats that Python's generator changes."""

    __getitems__ = None

    def __getitem__(self, index):
        noise = random.random()
        say("noise", noise)
        return {"x": super().__getitem__(index)["x"] + noise, "row": torch.zeros(1)}


def split(seed, length=64):
    return random.Random(seed).sample(range(80), length)


def train(data, options=None, kind=transformers.Trainer):
    how = {"num_train_epochs": 1, "save_strategy": "no", "per_device_train_batch_size": 16}
    args = transformers.TrainingArguments(use_cpu=True, disable_tqdm=True, report_to=[], **how)
    trainer = kind(Net(), args, train_dataset=data)
    if options:
        attach(trainer, **gossiping(options))
    trainer.train()


def fit(loader, options=None, kind=Module, **given):
    module = kind()
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    quiet |= {"accelerator": "cpu", "enable_checkpointing": False, "max_epochs": 1}
    callbacks = [GossipCallback(**gossiping(options))] if options else []
    pl.Trainer(callbacks=callbacks, **quiet | given).fit(module, loader)
    say_weights(module)


def under_run(program, code=0):
    with tempfile.TemporaryDirectory() as disks:
        job = run_program(program, disks)
    require(job, [code, code])
    return job


def times_read(ends):
    return Counter(row for end in ends for batch in end.said("rows") for row in batch)


def require_refusal(job, lengths):
    named = "machine 0 ({} rows) and machine 1 ({} rows) overlap largely".format(*lengths)
    for end in job:
        assert not end.said("rows"), end.text
        for words in (named, "twice in an epoch", "holds out", "without a seed", "older copy"):
            assert words in end.text, end.text


def case_a_split_without_a_common_seed_is_refused():
    def on_transformers(machine):
        train([ROWS[row] for row in split(machine)])

    def on_lightning(machine):
        fit(DataLoader(Subset(ROWS, split(machine)), 16, shuffle=True))

    for program in (on_transformers, on_lightning):
        plain = run_job(program, machines=1)
        assert times_read(plain) == Counter(split(0))
        require_refusal(under_run(program, 1), (64, 64))


def case_an_older_copy_and_a_split_by_the_sampler_are_refused():
    require_refusal(under_run(lambda machine: train(ROWS[machine:64]), 1), (64, 63))
    job = under_run(lambda m: fit(DataLoader(ROWS, 16, sampler=SubsetRandomSampler(split(m)))), 1)
    require_refusal(job, (64, 64))


def case_equal_data_and_own_data_get_no_warning():
    job = under_run(lambda _: train(Augmented(ROWS, split(0))))
    job += under_run(lambda machine: fit(DataLoader(ROWS[machine::2] + ROWS[:1] * 80, 40)))
    options = {"method": "allreduce", "data": "own"}
    job += run_job(lambda machine: train(ROWS[machine:64], options))
    require(job, [0] * 6)
    assert not any(WARNING in end.text for end in job)


def case_random_rows_are_compared_and_stay_as_they_were():
    def program(machine, rows=split):
        random.seed(0)
        fit(DataLoader(Augmented(ROWS, rows(machine)), 16), {"method": "allreduce"})

    require_refusal(run_job(program), (64, 64))
    apart = partial(program, rows=lambda machine: range(machine, 128, 2))
    checked, unchecked = run_job(apart), run_job(apart, CHECKS="off")
    require(checked + unchecked, [0] * 4)
    assert checked[0].said("weights") == unchecked[0].said("weights")


def case_advice_names_the_option_of_run():
    class WithTable(Module):
        def __init__(self):
            super().__init__()
            self.table = torch.nn.Embedding(1000, 4)

        def training_step(self, batch, index):
            return super().training_step(batch, index) + self.table(batch["row"]).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    job = under_run(lambda _: fit(DataLoader(ROWS, 8), kind=WithTable))
    assert "gossip_hvd run --method auto, or train the table" in job[0].text, job[0].text


def with_nan(*rows):
    data = [one | {"x": one["x"] * torch.nan} if one["row"] in rows else one for one in ROWS[:80]]
    return DataLoader(data, 8)


def case_a_batch_that_one_machine_skips_is_skipped_by_all():
    loader = with_nan(5, 24, 48, 55, 79)  # In the first and last step, and on one machine or both.

    def program(machine, options, passes):
        fit(loader, options, Skipping, accumulate_grad_batches=passes, max_epochs=2)

    for passes in (1, 4):
        plain, job = plain_and_job(partial(program, passes=passes))
        require_same_weights(plain, job)
        assert not any("returned None for" in end.text or "Warning: \n" in end.text for end in job)
    job = run_job(partial(program, options={"recipe": "sparse", "same_batch": True}, passes=1))
    require(job, [0, 0])
    assert job[0].said("weights") == job[1].said("weights")


def case_a_skip_with_a_loss_scaler_or_by_the_loader_is_as_in_the_plain_program():
    def scaled(machine, options):
        plugin = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=2.0))
        plugin.forward_context = torch.enable_grad  # Half precision would hide a wrong update.
        fit(with_nan(50), options, Skipping, accumulate_grad_batches=2, plugins=plugin)

    def collate(rows):
        return None if any(row["row"] == 50 for row in rows) else default_collate(rows)

    def by_loader(machine, options):
        fit(DataLoader(ROWS[:80], 8, collate_fn=collate), options)

    def among_whole_batches(machine, options):
        def without_two(rows):  # Each machine takes two batches of a step, and loses one of them.
            return None if rows[0]["row"] in (40, 48) else default_collate(rows)

        loader = DataLoader(ROWS[:96], 8, collate_fn=without_two)
        fit(loader, options, accumulate_grad_batches=4)

    for program in (scaled, by_loader, among_whole_batches):
        require_same_weights(*plain_and_job(program))


def case_a_loss_of_zero_for_one_machines_rows_is_named():
    class Zeroing(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            return model(**inputs)["loss"] * (70 not in inputs["row"])

    job = run_job(lambda _: train(ROWS, EXACT, Zeroing), SPEED=1)
    assert require(job, [0, 0]).count("was exactly 0") == 1


if __name__ == "__main__":
    main(globals())
