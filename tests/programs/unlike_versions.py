"""Machines that meet by address and have different versions; see ``forked_machines``."""

import os
import time

import numpy as np
import torch
import torch._dynamo  # An optimizer imports it, which each fork would repeat.
from forked_machines import die, main, require, run_job, say

from gossip_hvd.job import session
from gossip_hvd.torch import ddp


def case_a_patch_release_trains_and_another_release_joins_if_it_is_ignored():
    def program(machine):
        major, minor, *_ = torch.__version__.split(".")
        if machine == 1:
            torch.__version__ = type(torch.__version__)(f"{major}.{minor}.99+cu999")
            np.__version__ = "99.1"
        if machine == 2:
            torch.__version__ = type(torch.__version__)("99.1")
            os.environ["GOSSIP_HVD_IGNORE_VERSIONS"] = "keras, torch"
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        gossip = ddp.attach(model, optimizer)
        for step in gossip.steps(10**6):
            if machine == 1 and step == 2:
                die()
            optimizer.zero_grad()
            model(torch.rand(4)).backward()
            optimizer.step()
            if session.current().roster.joins:
                break
            time.sleep(0.01)
        gossip.average_parameters()
        say("weights", model.weight.tolist())

    job = run_job(program, returning=[1], ON_NODE_LOSS="continue")
    require(job, [0, -9, 0])
    assert job[0].said("weights") == job[2].said("weights")


if __name__ == "__main__":
    main(globals())
