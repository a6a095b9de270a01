"""Programs on Lightning that are more than one call of ``fit``; see ``forked_run``."""

import tempfile
import time
from functools import partial

import lightning.pytorch as pl
import torch
from forked_machines import main, require, say
from forked_run import digest, run_program, type_stop
from lightning.pytorch.callbacks import LearningRateFinder, ModelCheckpoint
from lightning.pytorch.tuner import Tuner
from torch.utils.data import DataLoader

ROWS = torch.arange(96.0)


class Module(pl.LightningModule):
    def __init__(self, lr=0.01, batch_size=4, memory=1000, cache_dir="", stops=False):
        super().__init__()
        self.save_hyperparameters(ignore=["memory", "stops"])
        self.memory = memory
        self.stops = stops
        torch.seed()  # The program has no seed.
        self.layer = torch.nn.Linear(1, 8)

    def train_dataloader(self):
        return DataLoader(ROWS, self.hparams.batch_size, shuffle=True)

    def loss(self, rows):
        return (self.layer(rows[:, None] / 96) - 1).square().mean()

    def training_step(self, rows, _):
        if len(rows) > self.memory:
            raise RuntimeError("CUDA out of memory.")
        say("rows", rows.tolist())
        torch.rand(1)  # as dropout does
        if self.stops:
            type_stop()
            time.sleep(0.3)
        return self.loss(rows)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), self.hparams.lr)


class Validated(Module):
    def validation_step(self, rows, _):
        self.log("loss", self.loss(rows))


def trainer_of(**more):
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    return pl.Trainer(**{"accelerator": "cpu", "devices": 1, "max_epochs": 1} | quiet | more)


def run_once(program, codes=(0, 0)):
    with tempfile.TemporaryDirectory() as disks:
        ends = run_program(program, disks)
    return ends, require(ends, [*codes])


def rows_of(ends, after=""):
    for end in ends:
        end.text = end.text[end.text.index(after) :]
    return sorted(row for end in ends for batch in end.said("rows") for row in batch)


def two_stages(strategy, stops, machine):
    module = Module(stops=stops and machine == 1)
    for stage in ("first", "second"):
        trainer = trainer_of(default_root_dir=stage, max_epochs=3, strategy=strategy)
        trainer.fit(module)
        say(stage, digest(module))


def case_a_stop_ends_the_program_also_if_fit_runs_in_other_processes():
    for strategy in ("auto", "ddp_fork"):
        with tempfile.TemporaryDirectory() as disks:
            before = run_program(partial(two_stages, strategy, True), disks)
            after = run_program(partial(two_stages, strategy, False), disks)
        text = require(before + after, [0] * 4)
        assert "Traceback" not in text, text
        assert all("before its next training" in end.text for end in before), text
        assert not any(end.said("second") for end in before), text
        assert 0 < len(rows_of(before)) < 3 * len(ROWS), text
        assert rows_of(before + after) == sorted(ROWS.tolist() * 6), text
        assert after[0].said("second") == after[1].said("second") != [], text


class StopsEarly(pl.Callback):
    def on_train_epoch_end(self, trainer, _):
        trainer.should_stop = True


def after_early_stopping(stops, machine):
    module = Module()
    pl.seed_everything(0)
    trainer_of(default_root_dir="first", max_epochs=9, callbacks=[StopsEarly()]).fit(module)
    torch.nn.init.normal_(module.layer.bias)  # The generator is elsewhere after a resume.
    module.stops = stops
    trainer_of(default_root_dir="second", max_epochs=2).fit(module)


def case_a_stage_that_has_stopped_early_is_not_trained_again():
    with tempfile.TemporaryDirectory() as disks:
        before = run_program(partial(after_early_stopping, True), disks)
        after = run_program(partial(after_early_stopping, False), disks)
    text = require(before + after, [0] * 4)
    assert rows_of(after), text
    assert rows_of(before + after) == sorted(ROWS.tolist() * 3), text


def tuned(machine):
    module = Module(memory=(40, 10)[machine])
    trainer = trainer_of(max_epochs=2)
    size = Tuner(trainer).scale_batch_size(module, init_val=4, max_trials=4)
    search = Tuner(trainer).lr_find(module, min_lr=1e-4, num_training=20, early_stop_threshold=None)
    say("tuned", [size, search.suggestion(), search.results["loss"], {**module.hparams}])
    trainer.fit(module)
    say("weights", digest(module))


def case_all_machines_take_one_result_of_a_tuner():
    ends, text = run_once(tuned)
    assert ends[0].said("tuned") == ends[1].said("tuned"), text
    size, rate, _, hyperparameters = ends[0].said("tuned")[0]
    assert size == hyperparameters["batch_size"] == 8, text
    assert rate == hyperparameters["lr"] != 0.01, text
    assert ends[0].said("weights") == ends[1].said("weights"), text
    assert rows_of(ends, after="@tuned") == sorted(ROWS.tolist() * 2), text
    assert "machine alone" not in text, text


def case_a_search_inside_fit_is_refused_by_name():
    _, text = run_once(lambda _: trainer_of(callbacks=LearningRateFinder()).fit(Module()), (2, 2))
    assert text.count("cannot train with the callback LearningRateFinder") == 2, text


class Average(pl.Callback):
    def on_train_start(self, trainer, module):
        self.average = {name: one.clone() for name, one in module.state_dict().items()}

    def on_train_batch_end(self, trainer, module, *_):
        for name, one in module.state_dict().items():
            self.average[name].lerp_(one, 0.1)

    def on_train_end(self, trainer, module):
        module.load_state_dict(self.average)


def for_two_nodes(machine):
    module = Module(lr=(0.01, 0.03)[machine], cache_dir=f"cache{machine}")
    own = {"gradient_clip_val": 0.5} if machine else {}
    trainer_of(num_nodes=2, strategy="ddp", callbacks=[Average()], **own).fit(module)
    say("weights", digest(module))


def case_two_nodes_other_settings_and_an_average_of_the_own_replica():
    ends, text = run_once(for_two_nodes)
    assert rows_of(ends) == ROWS.tolist(), text
    assert ends[0].said("weights") == ends[1].said("weights"), text
    for end in ends:
        assert "Trainer(num_nodes=2) is taken as num_nodes=1" in end.text, text
        assert "the module's lr: 0.01 on machine 0" in end.text, text
        assert "gradient_clip_val: null on machine 0" in end.text, text
        assert "have now taken the model of machine 0" in end.text, text
    assert "cache_dir" not in text, text
    assert "different models" not in text, text


def with_best_model(machine):
    module = Validated()
    first = ModelCheckpoint(monitor="loss", mode="max")
    trainer = trainer_of(max_epochs=2, callbacks=first, strategy=("ddp_fork", "auto")[machine])
    trainer.fit(module, val_dataloaders=DataLoader(ROWS, 96))
    say("last", digest(module))
    module.load_state_dict(torch.load(first.best_model_path, weights_only=False)["state_dict"])
    say("best", digest(module))


def case_the_best_model_is_no_alarm_if_one_machine_fits_in_another_process():
    ends, text = run_once(with_best_model)
    assert ends[0].said("best") == ends[1].said("best") != ends[0].said("last"), text
    assert "different models" not in text, text


if __name__ == "__main__":
    main(globals())
