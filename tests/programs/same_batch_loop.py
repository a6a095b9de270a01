"""``same_batch`` in a loop of the program's own; see ``forked_machines``."""

import gc
import itertools
import os
import random
import time
from contextlib import nullcontext
from functools import partial
from importlib.util import find_spec

import torch
from forked_machines import die, main, require, run_job, say
from launch import SLOWER
from same_batch_jobs import (
    EXACT,
    VirtualClock,
    plain_and_job,
    refused,
    require_same_rows,
    require_same_weights,
    say_weights,
    shares_of,
    wrong_steps,
)
from torch.utils.data import DataLoader, TensorDataset, random_split

from gossip_hvd.job import session
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.torch import ddp

HAS_ACCELERATE = bool(find_spec("accelerate"))
POINTS = torch.randn(92, 4, generator=torch.Generator().manual_seed(1))
DATA = TensorDataset(POINTS, POINTS.sum(1, True), torch.arange(92))


def train(machine, _=None, *, size=8, passes=2, steps=14, workers=0, each_pass=None, same=True):
    """A list has a value for each machine."""
    size, passes = (one[machine] if isinstance(one, list) else one for one in (size, passes))
    torch.manual_seed(0)
    random.seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    batches = ddp.DistributedSampler(DATA).batches(size, accumulation=passes, same_batch=same)
    how = {"method": "allreduce", "backward_passes_per_step": passes, "same_batch": True}
    numbers = ddp.attach(model, optimizer, **how).steps(steps)
    loader = DataLoader(DATA, batch_sampler=batches.endless(numbers.start), num_workers=workers)
    loader = iter(loader)
    for step in numbers:
        optimizer.zero_grad()
        for _ in range(passes):
            points, targets, rows = next(loader)
            say("rows", [step, rows.tolist()])
            if each_pass:
                each_pass(machine, step, rows)
            (torch.nn.functional.mse_loss(model(points), targets) / passes).backward()
        optimizer.step()
    say("decision", random.random())
    say("noise", torch.rand(()).item())
    say_weights(model)


def alone_and_job(program, ranks=1, repeated=()):
    alone, job = run_job(program, machines=1), run_job(program, ranks=ranks)
    require([*alone, *job], [0] * (1 + len(job)))
    require_same_rows(alone, job, repeated)
    require_same_weights(alone, job)
    return job


def case_machines_divide_each_batch():
    job = alone_and_job(train)
    assert job[0].said("noise") != job[1].said("noise")
    assert job[0].said("decision") == job[1].said("decision")
    assert job[1].text.count("mean over independent rows") == 1
    alone_and_job(partial(train, size=[8, 8], passes=[2, 1]), ranks=[1, 2], repeated=(5, 11))


def accelerated(machine, options, *, size, passes, reduction="mean", skip=0, workers=0, loop=""):
    from accelerate import Accelerator

    from gossip_hvd.torch.accelerate import attach, endless, prepare_divided

    os.environ["GOSSIP_HVD_SPEED"] = "1/3" if machine else ""
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=passes)
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.005))
    loader = DataLoader(DATA, size, num_workers=workers * machine)
    if options:
        loader = prepare_divided(accelerator, loader, same_batch=True, divide_passes=True)
        attach(accelerator, model, optimizer, **options)
    else:
        loader = accelerator.prepare(loader)
    assert len(loader) == -(-len(DATA) // size)
    batches = itertools.chain(accelerator.skip_first_batches(loader, skip), loader)
    if loop == "endless":
        batches = itertools.islice(endless(loader, skip), 20)
    if loop == "endless later":
        batches = itertools.chain(loader, itertools.islice(endless(loader), 20))
    for number, (points, targets, _) in enumerate(batches, 1):
        say("size", len(points))
        with nullcontext() if loop == "counting" else accelerator.accumulate(model):
            loss = torch.nn.functional.mse_loss(model(points), targets, reduction=reduction)
            if loop == "irregular":
                accelerator.backward(model(points).mean())
            accelerator.backward(loss)
            if loop != "counting" or number % passes == 0:
                optimizer.step()
                optimizer.zero_grad()
        if loop == "irregular" and number == 9:
            next(iter(loader))
    say_weights(model)


def case_accelerate_divides_passes_also_after_skipping_batches():
    loops = {"size": 1, "loop": "irregular"}, {"size": 3, "skip": 8, "workers": 2}
    for how in loops if HAS_ACCELERATE else ():
        plain, job = plain_and_job(partial(accelerated, passes=4, reduction="sum", **how))
        require_same_weights(plain, job)
        assert len(job[1].said("size")) < len(plain[0].said("size")) / 2
        assert "mean over" not in job[0].text


def case_accelerate_divides_rows_if_the_loop_counts_its_batches():
    loops = {"loop": "counting"}, {"loop": "endless", "skip": 4}, {"passes": 1, "skip": 3}
    loops += ({"loop": "endless later"},)
    for how in loops if HAS_ACCELERATE else ():
        plain, job = plain_and_job(partial(accelerated, **{"size": 8, "passes": 2} | how))
        require_same_weights(plain, job)
        assert job[1].said("size")[-2] == 2
        assert job[0].text.count("mean over independent rows") == 1


def case_shares_follow_the_steps_although_workers_prefetch():
    def program(machine):
        os.environ["GOSSIP_HVD_WHOLE_BATCHES"] = "always"
        clock = VirtualClock()

        def compute(machine, step, rows):
            clock.now += len(rows) * (3 if machine else 1)

        train(machine, steps=23, workers=1, each_pass=compute)

    alone, job = run_job(program, machines=1), run_job(program)
    require([*alone, *job], [0, 0, 0])
    require_same_weights(alone, job)
    assert not wrong_steps(alone, job)
    assert 16 in shares_of(job[1]).values()  # a whole step
    assert [shares_of(job[1])[step] for step in (0, 22)] == [8, 4], shares_of(job[1])


def case_the_survivor_takes_over_the_rows_and_gives_them_back():
    def churn(machine, step, rows):
        if machine == 1 and step == 5:
            die()
        time.sleep(0.05 * SLOWER if len(sample_weight_of(session.current()).nodes) == 1 else 0)

    alone = run_job(partial(train, steps=100), machines=1)
    job = run_job(partial(train, steps=100, each_pass=churn), returning=[1], limit=60)
    require(job, [0, -9, 0])
    assert wrong_steps(alone, job) <= {5, 6}
    assert job[2].said("rows")


def case_prefetched_steps_count_every_row_once_after_a_return():
    def program(machine):
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), 0.0)
        batches = ddp.DistributedSampler(range(800), shuffle=False).batches(8, same_batch=True)
        steps = ddp.attach(model, optimizer, method="allreduce", same_batch=True).steps(100)
        loader = DataLoader(range(800), batch_sampler=batches.endless(steps.start), num_workers=2)
        for step, rows in zip(steps, loader, strict=False):
            if machine == 1 and step == 10 and not steps.start:
                die()
            optimizer.zero_grad()
            model(rows[:, None] - 8.0 * step).mean().backward()
            optimizer.step()
            say("gradient", round(model.weight.grad.item(), 3))
            time.sleep(0.1 * SLOWER if len(sample_weight_of(session.current()).nodes) == 1 else 0)

    job = run_job(program, returning=[1], limit=60)
    require(job, [0, -9, 0])
    assert set(job[0].said("gradient")[16:]) == {3.5}, job[0].said("gradient")
    assert len(job[2].said("gradient")) > 10


def one_epoch(machine, options, *, split_seeds=(0, 0), nan_row=None, workers=0):
    gc.callbacks.clear()  # That of ``helpers/lean`` would hide the loader from a search.
    generator = torch.Generator().manual_seed(split_seeds[machine])
    data, _ = random_split(DATA, [80, 12], generator)
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    loader = DataLoader(data, 8)
    if options:
        ddp.attach(model, optimizer, **options)
        batches = ddp.DistributedSampler(data, shuffle=False).batches(8, same_batch=True)
        loader = DataLoader(data, batch_sampler=batches, num_workers=workers)
    for points, targets, rows in loader:
        if nan_row is not None and data.indices[nan_row] in rows:
            continue
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(points), targets).backward()
        optimizer.step()
        say("stepped", True)
    say_weights(model)


def case_a_split_without_a_common_seed_is_named_before_the_first_step():
    plain, job = plain_and_job(one_epoch)
    require_same_weights(plain, job)
    assert not any("overlap largely" in end.text or "skip" in end.text for end in job)
    job = run_job(partial(one_epoch, options=EXACT, split_seeds=(0, 1), workers=1))
    text = require(job, [0, 0])
    for end in job:
        assert "(80 rows) overlap largely" in end.text.partition("@stepped")[0], text


def case_a_batch_that_one_machine_leaves_out_is_named():
    job = run_job(partial(one_epoch, options=EXACT, nan_row=47))
    assert "has taken a batch without a backward pass" in job[1].text, job[1].text


def case_what_is_not_one_machines_step_is_refused():
    refused(partial(train, size=[8, 4]), ["On machine 1, set the accumulation to 4"])
    refused(partial(train, size=1), ["cannot be divided among 2 machines"])
    refused(partial(train, same=False), ["needs this library's batch sampler"])


if __name__ == "__main__":
    main(globals())
