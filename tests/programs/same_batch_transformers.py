"""``same_batch`` under Hugging Face's trainer; see ``forked_machines``."""

import os
import random
import time
from functools import partial

import torch
import transformers
from forked_machines import die, main, require, run_job, say
from launch import SLOWER
from same_batch_jobs import (
    EXACT,
    VirtualClock,
    as_launched_rank,
    plain_and_job,
    refused,
    require_same_rows,
    require_same_weights,
    rows_by_step,
    say_weights,
    shares_of,
    wrong_steps,
)
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, Dataset, IterableDataset

from gossip_hvd.anywhere.data import deferred
from gossip_hvd.anywhere.trainers.hugging_face import losses
from gossip_hvd.job import session
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.torch.transformers import attach


class Texts(Dataset):
    """Rows of 2 to 8 tokens, whose first token is the row's number."""

    def __init__(self, length=46, first=0):
        self.length, self.first = length, first

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        say("loaded", index)
        row = self.first + index
        return {"input_ids": [row, *((row * 7 + i) % 60 for i in range(1 + row % 7))]}


class Stream(IterableDataset):
    """It shuffles by a global generator, and draws while it is read."""

    def __init__(self, length=48, seed=None):
        self.texts, self.seed = Texts(length), seed

    def __iter__(self):
        generator = random if self.seed is None else random.Random(self.seed)
        rows = list(range(len(self.texts)))
        while rows:
            yield self.texts[rows.pop(generator.randrange(len(rows)))]


def collate(rows):
    tokens = [torch.tensor(row["input_ids"]) for row in rows]
    return {
        "input_ids": pad_sequence(tokens, batch_first=True),
        "labels": pad_sequence(tokens, batch_first=True, padding_value=-100),
    }


class MeanOfPass(torch.nn.Module):
    main_input_name = "input_ids"

    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Embedding(400, 2), torch.nn.Linear(2, 60))

    def loss(self, input_ids, labels, reduction):
        logits = self.layers(input_ids[:, :-1]).flatten(0, 1)
        return cross_entropy(logits, labels[:, 1:].flatten(), reduction=reduction)

    def forward(self, input_ids, labels):
        return {"loss": self.loss(input_ids, labels, "mean")}


class MeanOfStep(MeanOfPass):
    def forward(self, input_ids, labels, **kwargs):
        return {"loss": self.loss(input_ids, labels, "sum") / kwargs["num_items_in_batch"]}


class MeanOfRows(MeanOfPass):
    def forward(self, input_ids, labels):
        sums = self.loss(input_ids, labels, "none").view(len(labels), -1).sum(1)
        return {"loss": (sums / (labels[:, 1:] >= 0).sum(1)).mean()}


class IgnoresCount(MeanOfPass):
    def forward(self, input_ids, labels, **kwargs):
        return super().forward(input_ids, labels)


class Trainer(transformers.Trainer):
    each_pass = staticmethod(lambda step, rows: None)

    def compute_loss(self, model, inputs, *args, **kwargs):
        if model.training:  # The job first tests the loss, in evaluation mode.
            rows = inputs["input_ids"][:, 0].tolist()
            say("rows", [self.state.global_step, rows])
            say("noise", torch.rand(()).item() if self.args.run_name == "noisy" else None)
            self.each_pass(self.state.global_step, rows)
        return super().compute_loss(model, inputs, *args, **kwargs)


class OwnLoader(Trainer):
    def get_train_dataloader(self):
        shuffle = not isinstance(self.train_dataset, IterableDataset)
        return DataLoader(self.train_dataset, 4, shuffle=shuffle, collate_fn=collate)


def train(machine, options, *, model=MeanOfStep, kind=Trainer, data=Texts, each_pass=None, **given):
    """``given`` are the trainer's arguments; a list has a value for each machine."""
    as_launched_rank()
    torch.manual_seed(0)
    settings = {
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 4,
        "num_train_epochs": 2,
        "optim": "sgd",
        "learning_rate": 0.5,
        "max_grad_norm": 0.3,
        "logging_steps": 2,
        "include_num_input_tokens_seen": True,
        "save_strategy": "no",
    }
    settings |= {name: v[machine] if isinstance(v, list) else v for name, v in given.items()}
    args = transformers.TrainingArguments(
        "saved", use_cpu=True, report_to=[], disable_tqdm=True, **settings
    )
    dataset = data[machine]() if isinstance(data, list) else data()
    trainer = kind(model(), args, train_dataset=dataset, data_collator=collate)
    if each_pass:
        trainer.each_pass = partial(each_pass, machine)
    if options:
        attach(trainer, **options)
    result = trainer.train()
    say("losses", [one["loss"] for one in trainer.state.log_history if "loss" in one])
    say("end", [trainer.state.global_step, trainer.state.epoch, result.training_loss])
    say("tokens", trainer.state.num_input_tokens_seen)
    say("looked at", sorted(next(iter(trainer.get_train_dataloader()))))
    say_weights(trainer.model)


def require_same_training(plain, job, repeated=()):
    require_same_rows(plain, job, repeated)
    require_same_weights(plain, job)
    for key in ("losses", "end"):
        torch.testing.assert_close(job[0].said(key), plain[0].said(key), atol=2e-4, rtol=0)
    assert job[0].said("looked at") == [["input_ids", "labels"]]


def case_machines_divide_the_passes_of_unequal_tokens():
    plain, job = plain_and_job(partial(train, logging_first_step=True))
    require_same_training(plain, job)
    torch.testing.assert_close(job[1].said("losses"), plain[0].said("losses"), atol=2e-4, rtol=0)
    assert "mean over" not in job[0].text
    assert job[0].said("tokens") == plain[0].said("tokens")
    assert (
        "A step has 8 rows, as on one machine, and the machines divide its 4 passes" in job[0].text
    )
    for end in job:  # The others are those of the fingerprint, and of the look after training.
        assert len(end.said("loaded")) - sum(shares_of(end).values()) <= 20


def case_machines_divide_the_rows_without_accumulation():
    for model in (MeanOfStep, MeanOfRows, IgnoresCount):
        how = {"per_device_train_batch_size": 9, "gradient_accumulation_steps": 1}
        plain, job = plain_and_job(partial(train, model=model, **how))
        require_same_training(plain, job, repeated=(5, 11))


def case_only_known_losses_are_divided_without_a_test():
    class OwnLoss(transformers.Trainer):
        def compute_loss(self, model, inputs):
            return model(**inputs).logits.sum()

    def judged(model, kind=transformers.Trainer):
        trainer = object.__new__(kind)
        trainer.model = object.__new__(getattr(transformers, model))
        trainer.args = None
        vars(trainer.model).update(config=None)
        return losses.allows_dividing_rows(trainer), losses.counts_labels(trainer)

    assert judged("BertForMaskedLM") == judged("BertForTokenClassification") == (True, True)
    assert judged("BertForMaskedLM", Trainer) == (False, True)
    assert judged("BertForMaskedLM", OwnLoss) == judged("Wav2Vec2ForCTC") == (False, False)


def case_three_machines_divide_the_rows_of_two_passes():
    how = {"per_device_train_batch_size": 7, "gradient_accumulation_steps": 2}
    plain, job = plain_and_job(partial(train, data=partial(Texts, 51), **how), machines=3)
    require_same_training(plain, job, repeated=(3, 7))


def case_an_own_loader_and_a_stream_keep_their_order():
    require_same_training(*plain_and_job(partial(train, kind=OwnLoader, model=MeanOfPass)))
    for kind, passes in ((OwnLoader, 1), (Trainer, 4)):
        how = {"max_steps": 16, "gradient_accumulation_steps": passes}
        require_same_training(*plain_and_job(partial(train, kind=kind, data=Stream, **how)))


def case_machines_may_differ_in_their_numbers_of_ranks():
    data = partial(Texts, 48)
    program = partial(train, data=data, gradient_accumulation_steps=[2, 4])
    require_same_training(*plain_and_job(program, ranks=[2, 1]), repeated=(5, 11))
    how = {"per_device_train_batch_size": [4, 8], "gradient_accumulation_steps": 1}
    plain, job = plain_and_job(partial(train, data=data, **how), ranks=[2, 1])
    require_same_training(plain, job, repeated=(5, 11))


def case_shares_follow_the_steps_also_with_workers_that_prefetch():
    def program(machine):
        clock = VirtualClock()

        def compute(machine, step, rows):
            clock.now += 3 if machine == (step >= 10) else 1

        def start_workers(*arguments, begin=deferred._Requests.begin):
            clock.now += 100 * machine  # This is no sign of a slow machine.
            begin(*arguments)

        deferred._Requests.begin = start_workers
        train(machine, EXACT, each_pass=compute, **how)

    how = {"data": partial(Texts, 64), "dataloader_num_workers": 1, "max_steps": 26}
    plain = run_job(lambda machine: train(machine, None, **how), machines=1)
    job = run_job(program)
    require(job, [0, 0])
    require_same_training(plain, job)
    assert [shares_of(job[0])[step] for step in (0, 1, 2, 25)] == [4, 8, 2, 6], shares_of(job[0])


def case_a_declared_speed_holds_and_noise_differs():
    def program(machine):
        os.environ["GOSSIP_HVD_SPEED"] = "1/3" if machine else ""
        train(machine, {"recipe": "sparse", "same_batch": True}, run_name="noisy", max_steps=5)

    job = run_job(program)
    require(job, [0, 0])
    assert [set(shares_of(end).values()) for end in job] == [{6, 8}, {2, 8}]
    noise = [value for end in job for value in end.said("noise")]
    assert len(set(noise)) == len(noise) == 24


def case_the_survivor_takes_over_the_rows_and_gives_them_back():
    def churn(machine, step, rows):
        if machine == 1 and step == 7:
            die()
        alone = len(sample_weight_of(session.current()).nodes) == 1
        time.sleep(0.05 * SLOWER if alone else 0)

    for kind in (Trainer, OwnLoader):
        how = {"kind": kind, "max_steps": 60, "logging_steps": 20}
        plain = run_job(lambda machine, how=how: train(machine, None, **how), machines=1)
        options = {"recipe": "sparse", "same_batch": True}
        program = partial(train, options=options, each_pass=churn, **how)
        job = run_job(program, returning=[1], limit=60)
        require(job, [0, -9, 0])
        wanted, found = rows_by_step(plain), rows_by_step(job)
        back = min(shares_of(job[2]))
        assert wrong_steps(plain, job) <= {7, 8}, found
        assert all(shares_of(job[0])[step] == len(wanted[step]) for step in range(9, back))
        assert job[0].said("weights") == job[2].said("weights")


def case_what_is_not_one_machines_step_is_refused():
    refused(partial(train, data=[Texts, partial(Texts, 45)]), ["has 46 rows", "has 45"])
    refused(partial(train, data=[Texts, partial(Texts, 46, 1)]), ["different rows", "seed"])
    refused(partial(train, data_seed=[1, 2]), ["seed"])
    streams = [partial(Stream, 48, seed) for seed in (1, 2)]
    refused(partial(train, data=streams, max_steps=6), ["differ in all their fields"])
    streams = [partial(Stream, length, 1) for length in (8, 16)]
    refused(partial(train, data=streams, max_steps=6), ["have ended on machine 0"])
    how = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 1}
    refused(partial(train, **how), ["cannot be divided among 2 machines", "leave out --same-batch"])
    refused(
        partial(train, max_steps=4),
        ["On machine 1, set gradient_accumulation_steps to 8"],
        ranks=[2, 1],
    )
    refused(partial(train, auto_find_batch_size=True), ["auto_find_batch_size would change"])
    generating = type("Distillation", (Trainer,), {"_buffered_inputs": None})
    refused(partial(train, kind=generating), ["completions that it generates"])
    refused(train, ["excludes data"], options={"same_batch": True, "data": "own"})


class Segmentation(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Conv2d(3, 3, 1), torch.nn.BatchNorm2d(3))
        self.sizes = []

    def forward(self, images):
        self.sizes.append(len(images))
        self.layers.eval()  # frozen statistics
        return {"loss": cross_entropy(self.layers(images), images.argmax(1))}


def train_segmentation(*, together, gpus):
    torch.manual_seed(0)
    data = [{"images": image} for image in torch.randn(24, 3, 4, 4)]
    settings = {"optim": "sgd", "learning_rate": 0.5, "save_strategy": "no", "num_train_epochs": 1}
    settings |= {"use_cpu": True, "report_to": [], "disable_tqdm": True}
    args = transformers.TrainingArguments(
        "saved", per_device_train_batch_size=2 // gpus, **settings
    )
    args._n_gpu = gpus  # Without GPUs, DataParallel calls the model as it is.
    trainer = transformers.Trainer(model := Segmentation(), args, train_dataset=data)
    if together:
        attach(trainer, method="allreduce", same_batch=True)
    trainer.train()
    return model


def compare_segmentation(gpus, sizes=None):
    def machine(_):
        plain, job = (
            train_segmentation(together=together, gpus=gpus) for together in (False, True)
        )
        torch.testing.assert_close(job.state_dict(), plain.state_dict(), atol=2e-5, rtol=1e-4)
        assert sizes in (None, job.sizes), job.sizes

    require(run_job(machine), [0, 0])


def case_each_machine_has_one_image_for_batch_norm_and_never_two():
    compare_segmentation(gpus=1, sizes=[1] * 12)


def case_data_parallel_trains_with_one_row_for_each_gpu():
    compare_segmentation(gpus=2)


if __name__ == "__main__":
    main(globals())
