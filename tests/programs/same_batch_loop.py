"""``same_batch`` in a loop of the program's own; see ``forked_machines``."""

import time
from functools import partial
from importlib.util import find_spec

import torch
from forked_machines import die, main, require, run_job, say
from launch import SLOWER
from same_batch_jobs import (
    VirtualClock,
    plain_and_job,
    refused,
    require_same_rows,
    require_same_weights,
    rows_by_step,
    say_weights,
    shares_of,
)
from torch.utils.data import DataLoader, TensorDataset

from gossip_hvd.job import session
from gossip_hvd.torch import ddp
from gossip_hvd.torch.core.data import same_batch_sampler

POINTS = torch.randn(92, 4, generator=torch.Generator().manual_seed(1))
DATA = TensorDataset(POINTS, POINTS.sum(1, True), torch.arange(92))


def train(machine, _=None, *, size=8, passes=2, steps=14, workers=0, each_pass=None, same=True):
    """A list has a value for each machine."""
    size, passes = (one[machine] if isinstance(one, list) else one for one in (size, passes))
    torch.manual_seed(0)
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
    say("noise", torch.rand(()).item())
    say_weights(model)


def alone_and_job(program, ranks=1):
    alone, job = run_job(program, machines=1), run_job(program, ranks=ranks)
    require([*alone, *job], [0] * (1 + len(job)))
    require_same_rows(alone, job)
    require_same_weights(alone, job)
    return job


def case_machines_divide_each_batch():
    job = alone_and_job(train)
    assert job[0].said("noise") != job[1].said("noise")
    alone_and_job(partial(train, size=[8, 8], passes=[2, 1]), ranks=[1, 2])


def case_accelerate_keeps_its_short_last_step():
    if not find_spec("accelerate"):
        return
    from accelerate import Accelerator

    from gossip_hvd.torch.accelerate import attach, prepare_divided

    def program(machine, options):
        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 1)
        model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.05))
        loader = DataLoader(DATA, 20)
        if options:
            loader = prepare_divided(accelerator, loader, same_batch=True)
            attach(accelerator, model, optimizer, **options)
        else:
            loader = accelerator.prepare(loader)
        assert len(loader) == 5
        for points, targets, _ in loader:
            with accelerator.accumulate(model):
                accelerator.backward(torch.nn.functional.mse_loss(model(points), targets))
                optimizer.step()
                optimizer.zero_grad()
        say_weights(model)

    require_same_weights(*plain_and_job(program))


def case_shares_follow_the_steps_although_workers_prefetch():
    def program(machine):
        clock = VirtualClock(same_batch_sampler)

        def compute(machine, step, rows):
            clock.now += len(rows) * (3 if machine else 1)

        train(machine, steps=23, workers=1, each_pass=compute)

    job = alone_and_job(program)
    assert [shares_of(job[1])[step] for step in (0, 22)] == [8, 4], shares_of(job[1])


def case_the_survivor_takes_over_the_rows_and_gives_them_back():
    def churn(machine, step, rows):
        if machine == 1 and step == 5:
            die()
        time.sleep(0.05 * SLOWER if len(session.current().sample_weight.nodes) == 1 else 0)

    alone = run_job(partial(train, steps=100), machines=1)
    job = run_job(partial(train, steps=100, each_pass=churn), returning=[1], limit=60)
    require(job, [0, -9, 0])
    wanted, found = rows_by_step(alone), rows_by_step(job)
    assert {step for step in wanted if found[step] != wanted[step]} <= {5, 6}, found
    assert job[2].said("rows")


def case_what_is_not_one_machines_step_is_refused():
    refused(partial(train, size=[8, 4]), ["On machine 1, set the accumulation to 4"])
    refused(partial(train, size=1), ["cannot be divided among 2 ranks"])
    refused(partial(train, same=False), ["needs this library's batch sampler"])


if __name__ == "__main__":
    main(globals())
