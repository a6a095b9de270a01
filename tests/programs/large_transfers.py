"""A state of many messages travels at the start and to a returning machine; see forked_machines."""

import re
import time

import torch
from forked_machines import die, main, require, run_job, say

from benchmarks.gossiping import gossiping
from gossip_hvd.adapter import furthest
from gossip_hvd.anywhere.elastic import state_sender
from gossip_hvd.buffer import pieces
from gossip_hvd.job import transfers
from gossip_hvd.torch import ddp
from gossip_hvd.torch.core.operations.digests import digest_of

pieces.PIECE = furthest.PIECE = 1 << 18
state_sender.MESSAGE = state_sender.SMALLEST_WINDOW = 1 << 18
state_sender.ASSUMED_BANDWIDTH = 0
transfers.QUIET_SECONDS = transfers.PRINT_INTERVAL = transfers.WRITE_INTERVAL = 0.0


def train(machine, **options):
    """Machine 1 is further at the start, is killed, and returns as machine 2."""
    torch.manual_seed(0)
    base = torch.nn.Linear(4096, 512).requires_grad_(False)
    torch.manual_seed(machine)
    model = torch.nn.Sequential(base, *(torch.nn.Linear(512, 512, bias=False) for _ in range(2)))
    optimizer = torch.optim.Adam(model[1:].parameters())
    gossip = ddp.attach(model, optimizer, **gossiping(options))
    steps = gossip.steps(10_000, start=int(machine == 1))
    for step in steps:
        optimizer.zero_grad()
        model(torch.randn(2, 4096)).square().mean().backward()
        optimizer.step()
        time.sleep(0.02)
        if machine == 1 and step == 4:
            die()
        if steps.any(machine == 2 and step > steps.start):
            break
    gossip.average_parameters(exact=True)
    say("weights", [digest_of(weight) for weight in model.parameters()])
    say("moments", [digest_of(state["exp_avg"]) for state in optimizer.state.values()])


def case_every_transfer_shows_bytes_and_time_left_and_leaves_the_base_out():
    ends = run_job(
        lambda machine: train(machine, recipe="sparse"), returning=[1], ON_NODE_LOSS="continue"
    )
    texts = require(ends, [0, -9, 0])
    assert ends[0].said("weights") == ends[2].said("weights"), texts
    shown = {
        "copying the weights that differ between the machines": (ends[1], "2.1 MB"),
        "copying the state of the furthest machine": (ends[0], "2.1 MB"),
        "sending the training state to a new machine": (ends[0], "6.3 MB"),
        "receiving the training state": (ends[2], "6.29 MB"),
        "copying the shared model for a new machine": (ends[2], r"[\d.]+ MB"),
        "averaging the weights of all machines": (ends[0], "2.1 MB"),
    }
    for what, (end, total) in shown.items():
        assert re.search(rf"{what}: [\d.]+ [KM]B of {total}, .* left", end.text), f"{what}\n{texts}"


def case_under_all_reduce_the_moments_arrive_exactly():
    ends = run_job(
        lambda machine: train(machine, method="allreduce"), returning=[1], ON_NODE_LOSS="continue"
    )
    texts = require(ends, [0, -9, 0])
    assert ends[0].said("moments") == ends[2].said("moments"), texts


if __name__ == "__main__":
    main(globals())
