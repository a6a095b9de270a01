"""Only the first machine still has a model that the program dropped; see ``forked_machines``."""

import gc
import time

import torch
import torch._dynamo  # An optimizer imports it, which each fork would repeat.
from forked_machines import die, main, require, run_job, say

from gossip_hvd.job import session
from gossip_hvd.torch import ddp


def attached(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    ddp.attach(model, optimizer)
    return optimizer


def drop_an_optimizer(machine, model):
    """Leave it and its schedule in a reference cycle, which the first machine does not collect."""
    gc.callbacks.clear()  # That of ``helpers/lean`` would freeze the garbage.
    gc.disable()
    optimizer = attached(model)
    optimizer.schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    del optimizer
    if machine:
        gc.collect()


def step(model, optimizer):
    optimizer.zero_grad()
    model(torch.rand(4)).backward()
    optimizer.step()


def say_merged(model, optimizer):
    optimizer.gossip.average_parameters()
    say("weights", model.weight.tolist())


def case_the_same_model_gets_a_new_optimizer():
    def program(machine):
        model = torch.nn.Linear(4, 1)
        drop_an_optimizer(machine, model)
        optimizer = attached(model)
        step(model, optimizer)
        say_merged(model, optimizer)

    job = run_job(program)
    require(job, [0, 0])
    assert job[0].said("weights") == job[1].said("weights")


def case_a_machine_is_behind_and_later_returns():
    def program(machine):
        drop_an_optimizer(machine, torch.nn.Linear(2, 2))
        model = torch.nn.Linear(4, 1)
        optimizer = attached(model)
        for number in optimizer.gossip.steps(10**6, start=0 if machine else 2):
            if machine == 1 and number == 4:
                die()
            step(model, optimizer)
            if session.current().roster.joins:
                break
            time.sleep(0.01)
        say_merged(model, optimizer)

    job = run_job(program, returning=[1], ON_NODE_LOSS="continue")
    require(job, [0, -9, 0])
    assert job[0].said("weights") == job[2].said("weights")


if __name__ == "__main__":
    main(globals())
