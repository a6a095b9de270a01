"""Programs on ``Trainer`` that are more than one call of ``train``; see ``forked_run``."""

import shutil
import tempfile
import time
from functools import partial
from pathlib import Path

import torch
from forked_machines import main, require, say
from forked_run import digest, run_program, type_stop
from transformers import Trainer, TrainerCallback, TrainingArguments

import gossip_hvd.anywhere.trainers.automatic.hugging_face  # noqa: F401 - once for all machines

DATA = [{"x": torch.full((4,), i / 64)} for i in range(64)]

STEPS = 18


class Net(torch.nn.Sequential):
    def __init__(self):
        torch.seed()  # The program has no seed.
        super().__init__(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))

    def forward(self, x):
        return {"loss": (super().forward(x) - x[:, :1]).square().mean()}


def trainer_of(model, output="out", callbacks=(), **more):
    settings = {"max_steps": STEPS, "save_steps": 6, "lr_scheduler_type": "constant"} | more
    args = TrainingArguments(output, use_cpu=True, disable_tqdm=True, report_to=[], **settings)
    return Trainer(model, args, train_dataset=DATA, callbacks=[*callbacks])


class Steps(TrainerCallback):
    """Notes every step, and types ``stop`` at the second one of a stage."""

    def __init__(self, stop_in):
        self.stop_in = stop_in

    def on_step_end(self, args, state, *_, **__):
        say(args.output_dir, state.global_step)
        if args.output_dir == self.stop_in and state.global_step >= 2:
            type_stop()
            time.sleep(0.3)


def two_stages(stop_in, machine):
    model = Net()
    steps = Steps(stop_in if machine == 1 else None)
    trainer_of(model, "first", [steps]).train()
    if stop_in == "between" and machine == 1:
        type_stop()
    torch.seed()
    model[1].reset_parameters()  # The second stage has a new head.
    trainer_of(model, "second", [steps]).train()
    say("weights", digest(model))


def steps_of_stages(disks, stop_in):
    ends = run_program(partial(two_stages, stop_in), disks)
    text = require(ends, [0, 0])
    assert ends[0].said("weights") == ends[1].said("weights"), text
    has_ended_early = ["before its next training" in end.text for end in ends]
    assert has_ended_early == [stop_in in ("first", "between")] * 2, text
    return ends[0].said("first"), ends[0].said("second"), text


def case_a_stop_ends_the_program_and_each_stage_resumes_from_its_own_weights():
    every = [*range(1, STEPS + 1)]
    with tempfile.TemporaryDirectory() as disks:
        begun, second, text = steps_of_stages(disks, "first")
        assert 0 < len(begun) < STEPS, text
        assert not second, text
        rest, second, text = steps_of_stages(disks, "between")
        assert begun + rest == every, text
        assert not second, text
        _, begun, text = steps_of_stages(disks, "second")
        assert 0 < len(begun) < STEPS, text
        first, rest, text = steps_of_stages(disks, None)
        assert not first, text
        assert begun + rest == every, text

        for checkpoint in Path(disks).glob("*/first/checkpoint-*"):
            shutil.rmtree(checkpoint)
        first, second, text = steps_of_stages(disks, None)
        assert first == second == every, text
        assert text.count("began from other weights: 2 of 4 tensors differ") == 2, text


class OwnAverage(TrainerCallback):
    def on_train_end(self, *_, model, **__):
        with torch.no_grad():
            model[0].bias += self.shift


def mistyped(machine):
    own = {"seed": 7, "data_seed": 1, "logging_steps": 3, "dataloader_pin_memory": False}
    average = OwnAverage()
    average.shift = 1 + machine
    model = Net()
    trainer_of(model, f"out{machine}", [average], max_steps=4, **(own if machine else {})).train()
    say("weights", digest(model))
    with torch.no_grad():
        model[1].bias += machine


def case_other_settings_and_other_final_weights_are_named_on_both_machines():
    with tempfile.TemporaryDirectory() as disks:
        ends = run_program(mistyped, disks)
    text = require(ends, [0, 0])
    assert ends[0].said("weights") == ends[1].said("weights"), text
    for end in ends:
        named = end.text.partition("different settings:\n")[2].partition("Each machine")[0]
        assert {line.split(":")[0].strip() for line in named.splitlines()} == {
            "data_seed",
            "seed",
        }, text
        assert "seed: 42 on machine 0" in named, text
        assert "on each machine in '0.bias', for example a moving average" in end.text, text
        assert "they differ in '1.bias'" in end.text, text
        assert "take the files of machine 1" in end.text, text


def case_a_search_is_refused_before_its_first_trial():
    with tempfile.TemporaryDirectory() as disks:
        ends = run_program(lambda _: trainer_of(Net()).hyperparameter_search(), disks)
    assert require(ends, [2, 2]).count("run cannot train hyperparameter_search") == 2


if __name__ == "__main__":
    main(globals())
