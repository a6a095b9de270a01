"""``same_batch`` under Lightning; see ``forked_machines``."""

import gc
import random
import tempfile
import time
from functools import partial

import lightning.pytorch as pl
import torch
from forked_machines import die, main, require, run_job, say
from launch import SLOWER
from same_batch_jobs import (
    EXACT,
    as_launched_rank,
    plain_and_job,
    refused,
    require_same_rows,
    require_same_weights,
    rows_by_step,
    say_weights,
)
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from gossip_hvd.anywhere.data import random_state
from gossip_hvd.job import session
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.torch.lightning import GossipCallback

POINTS = torch.randn(48, 4, generator=torch.Generator().manual_seed(1))


def table(length=46):
    return TensorDataset(POINTS[:length], POINTS[:length].sum(1, True), torch.arange(length))


class Stream(IterableDataset):
    def __iter__(self):
        return (table()[row] for row in random.sample(range(46), 46))


def shuffled(size, length=46):
    return DataLoader(table(length), size, shuffle=True)


def with_generator(size):
    return DataLoader(table(), size, shuffle=True, generator=torch.Generator().manual_seed(5))


def streamed(size):
    return DataLoader(Stream(), size)


class Module(pl.LightningModule):
    def __init__(self, each_pass, dropout):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Linear(3, 1))
        self.each_pass, self.dropout = each_pass, dropout

    def training_step(self, batch, _):
        points, targets, rows = batch
        if self.training:  # The job first tests the loss, in evaluation mode.
            say("rows", [self.global_step, rows.tolist()])
            self.each_pass(self.global_step)
        if self.dropout:
            points = torch.nn.functional.dropout(points, self.dropout, self.training)
        loss = torch.nn.functional.mse_loss(self.net(points), targets)
        self.log("loss", loss, on_step=True, on_epoch=True, batch_size=len(rows))
        return loss

    def validation_step(self, batch, _):
        self.log("val", torch.nn.functional.mse_loss(self.net(batch[0]), batch[1]))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.05, momentum=0.5)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class Manual(Module):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.automatic_optimization = False

    def training_step(self, batch, index):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch, index))
        self.optimizers().step()


class Logger(pl.loggers.Logger):
    name = version = "test"

    def log_metrics(self, metrics, step):
        for name, value in metrics.items():
            say(name, [step, value])

    def log_hyperparams(self, _):
        pass


def fit(machine, options, *, loader=shuffled, size=2, kind=Module, each_pass=None, **given):
    """``given`` are the trainer's arguments; a list has a value for each machine."""
    ranks = as_launched_rank()
    pl.seed_everything(0, verbose=False)
    module = kind(partial(each_pass or (lambda *_: None), machine), given.pop("dropout", 0))
    checkpoint, callbacks = given.pop("checkpoint", None), [*given.pop("callbacks", ())]
    settings = {"accumulate_grad_batches": 4, "max_epochs": 3, "enable_checkpointing": False}
    settings |= {name: v[machine] if isinstance(v, list) else v for name, v in given.items()}
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=ranks,
        strategy="ddp" if ranks > 1 else "auto",
        callbacks=callbacks + ([GossipCallback(**options)] if options else []),
        logger=Logger(),
        log_every_n_steps=2,
        enable_progress_bar=False,
        enable_model_summary=False,
        **settings,
    )
    own = loader[machine] if isinstance(loader, list) else loader
    batch_size = size[machine] if isinstance(size, list) else size
    trainer.fit(module, own(batch_size), DataLoader(table(8), 8), ckpt_path=checkpoint)
    say("end", [trainer.global_step, trainer.current_epoch])
    say("looked at", len(next(iter(trainer.train_dataloader))))
    say_weights(module)


def require_same_training(plain, job, repeated=(), logs=("loss_epoch", "val")):
    require_same_rows(plain, job, repeated)
    require_same_weights(plain, job)
    for key in ("end", "looked at", *logs):
        assert plain[0].said(key)
        torch.testing.assert_close(job[0].said(key), plain[0].said(key), atol=1e-4, rtol=1e-4)


def case_machines_divide_the_passes():
    require_same_training(*plain_and_job(partial(fit, loader=partial(shuffled, length=48))))
    program = partial(fit, loader=with_generator, accumulate_grad_batches=2, val_check_interval=8)
    require_same_training(*plain_and_job(program), repeated=(11, 23, 35), logs=["val"])


def case_machines_divide_the_rows():
    for kind, rows in ((Module, "tested"), (Manual, "always")):
        program = partial(fit, size=8, kind=kind, accumulate_grad_batches=1)
        require_same_training(*plain_and_job(program, DIVIDE_ROWS=rows), logs=["loss_step", "val"])
    refused(program, ["steps its optimizers itself", "GOSSIP_HVD_DIVIDE_ROWS=always"])


def case_a_reloaded_loader_keeps_its_order():
    program = partial(fit, loader=partial(shuffled, length=48), reload_dataloaders_every_n_epochs=1)
    require_same_training(*plain_and_job(program))


def case_batches_that_the_module_accumulates_have_noise_of_their_own():
    class Accumulating(Manual):
        def training_step(self, batch, index):
            say("noise", torch.rand(()).item())
            say("decision", random.random())
            self.manual_backward(Module.training_step(self, batch, index))
            if index % 3 == 2:
                self.optimizers().step()
                self.optimizers().zero_grad()

    how = {"kind": Accumulating, "size": 8, "accumulate_grad_batches": 1}
    job = run_job(lambda machine: fit(machine, EXACT, **how), DIVIDE_ROWS="always")
    require(job, [0, 0])
    assert len({value for end in job for value in end.said("noise")}) == 2 * 18
    assert job[0].said("decision") == job[1].said("decision")
    assert len(set(job[0].said("decision"))) == 18


def case_hooks_and_gathers_that_miss_rows_are_named():
    class Hooked(Module):
        def on_train_batch_end(self, *_):
            self.all_gather(torch.ones(1))

    for passes, counts in ((2, [1, 0]), (1, [0, 1])):
        how = {"kind": Hooked, "size": 8, "accumulate_grad_batches": passes, "max_epochs": 1}
        job = run_job(partial(fit, options=EXACT, **how))
        require(job, [0, 0])
        words = "Hooked.on_train_batch_end", "all_gather returns only"
        assert [*map(job[1].text.count, words)] == counts, job[1].text


def case_the_ranks_of_an_unseeded_program_under_run_draw_different_noise():
    def program(machine):
        random_state.has_seed_of_run = lambda: True
        fit(machine, EXACT, max_steps=3, each_pass=lambda *_: say("noise", torch.rand(()).item()))

    job = run_job(program, ranks=2)
    require(job, [0] * 4)
    noise = [value for end in job for value in end.said("noise")]
    assert len(set(noise)) == len(noise) > 0


def case_a_stream_keeps_its_order():
    for size, passes in ((2, 4), (8, 1)):
        program = partial(fit, loader=streamed, size=size, accumulate_grad_batches=passes)
        require_same_training(*plain_and_job(program), logs=["val"])


def case_machines_may_differ_in_their_numbers_of_ranks():
    loader = partial(shuffled, length=48)
    for size, passes in ((2, [2, 4]), ([4, 8], 1)):
        program = partial(fit, loader=loader, size=size, accumulate_grad_batches=passes)
        require_same_training(*plain_and_job(program, ranks=[2, 1]), (5, 11, 17), logs=())


def case_weight_averaging_ends_with_a_whole_epoch():
    class WithBatchNorm(Module):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.net.insert(1, torch.nn.BatchNorm1d(3))

    def program(machine, options):
        callback = pl.callbacks.StochasticWeightAveraging(0.01, 2, device=None)
        fit(machine, options, size=4, kind=WithBatchNorm, callbacks=(callback,))

    require_same_weights(*plain_and_job(program))


def require_whole_epochs(ends, except_steps=()):
    """With dropout on the CPU, the order after the first epoch is not the plain program's."""
    found = rows_by_step(ends)
    for first in range(0, max(found) - 4, 6):
        if not {*range(first, first + 6)} & {*except_steps}:
            rows = sorted(row for step in range(first, first + 6) for row in set(found[step]))
            assert rows == list(range(46)), (first, found)


def case_a_machine_returns_within_an_epoch():
    def churn(machine, step):
        if machine == 1 and step == 7:
            die()
        time.sleep(0.05 * SLOWER if len(sample_weight_of(session.current()).nodes) == 1 else 0)

    options = {"recipe": "sparse", "same_batch": True}
    program = partial(fit, options=options, each_pass=churn, dropout=0.1, max_epochs=16)
    job = run_job(program, returning=[1], limit=60)
    require(job, [0, -9, 0])
    require_whole_epochs(job, except_steps=(7, 8))
    assert job[2].said("rows")
    assert job[0].said("weights") == job[2].said("weights")


def case_a_job_resumes_within_an_epoch():
    with tempfile.TemporaryDirectory() as folder:

        def first(machine):
            saver = pl.callbacks.ModelCheckpoint(f"{folder}/{machine}", "a", every_n_train_steps=8)
            how = {"callbacks": (saver,), "enable_checkpointing": True}
            fit(machine, EXACT, dropout=0.1, max_steps=8, **how)

        def second(machine):  # The first machine has lost its disk.
            fit(machine, EXACT, dropout=0.1, checkpoint=f"{folder}/1/a.ckpt" if machine else None)

        ends = [*run_job(first), *run_job(second)]
    require(ends, [0] * 4)
    require_whole_epochs(ends)
    assert ends[2].said("end") == [[18, 3]]


def case_a_finished_fit_is_resumed_and_only_one_machine_collects_its_model():
    def program(machine):
        gc.callbacks.clear()  # That of ``helpers/lean`` would freeze the garbage.
        gc.disable()
        saver = pl.callbacks.ModelCheckpoint(".", "a")
        fit(machine, EXACT, max_epochs=1, callbacks=(saver,), enable_checkpointing=True)
        for checkpoint in ("a.ckpt", None):
            if machine:
                gc.collect()
            fit(machine, EXACT, max_epochs=1, checkpoint=checkpoint)

    job = run_job(program)
    require(job, [0, 0])
    assert job[0].said("end") == [[6, 1]] * 3
    assert job[0].said("weights") == job[1].said("weights")
    trained, resumed, _ = job[0].said("weights")
    assert resumed == trained


def case_skips_that_cannot_be_shared_from_the_start_are_named():
    def checked(loss, rows):
        return None if {28, 44} & {*rows.tolist()} else loss

    class Hidden(Module):
        def training_step(self, batch, index):
            loss = checked(super().training_step(batch, index), batch[2])
            say("skipped", loss is None)
            return loss

        def on_train_batch_end(self, output, *_):
            say("has loss", bool(output))

    class Zero(Module):
        def training_step(self, batch, index):
            return super().training_step(batch, index) * (28 not in batch[2])

    class NoBackward(Manual):
        def training_step(self, batch, index):
            self.optimizers().zero_grad()
            if 28 not in batch[2]:
                self.manual_backward(Module.training_step(self, batch, index))
            self.optimizers().step()

    def ordered(size):
        return DataLoader(table(48), size)

    how = {"loader": ordered, "size": 8, "accumulate_grad_batches": 1, "max_epochs": 2}
    words = {Zero: "was exactly 0", NoBackward: "on some machines only", Hidden: "returned None"}
    for kind, cause in words.items():
        job = run_job(partial(fit, options=EXACT, kind=kind, **how), SPEED=1, DIVIDE_ROWS="always")
        text = require(job, [0, 0])
        assert job[1].text.count(cause) == 1, text
    assert not any(job[0].said("skipped")[5:])
    assert job[0].said("has loss")[5:] == job[1].said("has loss")[5:]


def case_what_is_not_one_machines_step_is_refused():
    loaders = [shuffled, partial(shuffled, length=45)]
    refused(partial(fit, loader=loaders), ["has 46 rows", "has 45"])
    refused(partial(fit, size=[2, 4]), ["set accumulate_grad_batches to 2"])

    def time_first(size):
        return DataLoader(Stream(), size, collate_fn=lambda rows: (POINTS, POINTS[:3], POINTS))

    def short_time_first(size):
        return DataLoader(Stream(), 8, collate_fn=lambda rows: [torch.zeros(5, len(rows))] * 3)

    for loader in (time_first, short_time_first):
        program = partial(fit, loader=loader, accumulate_grad_batches=1)
        refused(program, ["cannot divide the rows", "accumulate_grad_batches to at least 2"])


if __name__ == "__main__":
    main(globals())
