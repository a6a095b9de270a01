"""What the cases of ``same_batch`` share: the plain program is the reference of every job."""

from __future__ import annotations

import math
import os
import socket
from collections import defaultdict

import torch
import torch._dynamo  # An optimizer imports it, which each fork would repeat.
from forked_machines import require, run_job, say

from gossip_hvd.anywhere.loop import job_logs
from gossip_hvd.job.batches import step_planner

job_logs.TIMEOUT = math.inf  # A row of logs that is dropped must fail a case, and not only slow it.

EXACT = {"method": "allreduce", "same_batch": True}


def as_launched_rank():
    """Set the variables of ``torchrun`` in a forked rank; returns the ranks of its machine."""
    if not torch.distributed.is_initialized():
        return 1
    rank, size = torch.distributed.get_rank(), torch.distributed.get_world_size()
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    places = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size}
    os.environ.update({name: f"{value}" for name, value in places.items()}, MASTER_PORT=f"{port}")
    return size


def say_weights(model):
    say("weights", torch.cat([p.detach().reshape(-1) for p in model.parameters()]).tolist())


def plain_and_job(program, machines=2, ranks=1, **settings):
    """Run ``program(machine, options)`` alone without this library, and then as a job."""
    first = ranks if isinstance(ranks, int) else ranks[0]
    plain = run_job(lambda machine: program(machine, None), machines=1, ranks=first)
    require(plain, [0] * first)
    job = run_job(lambda machine: program(machine, EXACT), machines, ranks, **settings)
    require(job, [0] * len(job))
    return plain, job


def require_same_weights(plain, job):
    (wanted,) = plain[0].said("weights")
    for end in job:
        (found,) = end.said("weights")
        torch.testing.assert_close(torch.tensor(found), torch.tensor(wanted), atol=2e-5, rtol=1e-4)


def rows_by_step(ends):
    """The sorted rows on which all these ranks together have trained in each step."""
    steps = defaultdict(list)
    for end in ends:
        for step, rows in end.said("rows"):
            steps[step] += rows
    return {step: sorted(rows) for step, rows in steps.items()}


def require_same_rows(plain, job, repeated=()):
    """Every row of a step is computed once, except in steps that are timed whole or too small."""
    wanted, found = rows_by_step(plain), rows_by_step(job)
    for step in {1, 2, *repeated}:
        wanted[step], found[step] = set(wanted[step]), set(found[step])
    assert found == wanted, f"{found}\n{wanted}"


def wrong_steps(plain, job):
    """The steps in which the machines have neither divided the rows nor each computed all."""
    wanted, found = rows_by_step(plain), rows_by_step(job)
    return {step for step, rows in wanted.items() if found[step] not in (rows, sorted(2 * rows))}


def shares_of(end):
    """By step, how many rows this rank has trained on."""
    return {step: len(rows) for step, rows in rows_by_step([end]).items()}


def refused(program, words, machines=2, ranks=1, options=EXACT):
    """All ranks fail, and each machine's first has these words; it may end the others early."""
    ends = run_job(lambda machine: program(machine, options), machines, ranks)
    assert all(end.code for end in ends), [end.text for end in ends]
    counts = [ranks] * machines if isinstance(ranks, int) else ranks
    for machine in range(machines):
        end = ends[sum(counts[:machine])]
        assert all(one in end.text for one in words), end.text


class VirtualClock:
    """Times the steps in place of the real clock, so that a busy computer changes no share."""

    def __init__(self):
        self.now = 0.0
        step_planner.working_seconds = lambda: self.now
