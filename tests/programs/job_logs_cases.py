"""The wait for other machines' logs when one of them is lost; see ``forked_machines``."""

import math
import time
from multiprocessing import Semaphore

import torch
import torch._dynamo  # An optimizer imports it, which each fork would repeat.
from forked_machines import die, main, require, run_job, say

from gossip_hvd.anywhere.loop import job_logs
from gossip_hvd.failures.waits import while_waiting
from gossip_hvd.job import session
from gossip_hvd.torch import ddp

job_logs.TIMEOUT = math.inf


def after_one_step():
    """Return the logs, and an optimizer whose round is in flight."""
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    ddp.attach(model, optimizer, recipe="sparse")
    logs = job_logs.JobLogs(session.current(), on_all_machines=True)
    model(torch.rand(4)).backward()
    optimizer.step()
    session.current().world.barrier("the first step")
    return logs, optimizer


def case_ranks_are_renumbered_between_sending_and_waiting():
    has_sent = Semaphore(0)

    def program(machine):
        logs, _optimizer = after_one_step()
        current = session.current()
        if machine == 1:
            has_sent.acquire()
            die()

        def poll_after_the_loss():
            del current.reports.poll
            has_sent.release()
            current.world.barrier("the loss")  # Under same_batch, one ends in the background.

        current.reports.poll = poll_after_the_loss
        say("rows", logs.exchange(1, {"loss": 0}))

    job = run_job(program, ON_NODE_LOSS="continue")
    require(job, [0, -9])
    assert job[0].said("rows") == [[]]


def case_a_survivors_row_counts_if_it_comes_after_the_loss():
    is_waiting = Semaphore(0)
    knows_of_loss = Semaphore(0)

    def report():
        is_waiting.release()
        while len(session.current().terminator.nodes()) == 3:
            time.sleep(0.01)
        yield  # The wait looks at the machines once more.
        knows_of_loss.release()

    def program(machine):
        logs, _optimizer = after_one_step()
        if machine == 0:
            is_waiting.acquire()
            die()
        if machine == 2:
            knows_of_loss.acquire()
        reports = report()
        with while_waiting(lambda: next(reports, None)):
            say("rows", logs.exchange(1, {"loss": machine}))
        knows_of_loss.release()

    job = run_job(program, machines=3, ON_NODE_LOSS="continue")
    require(job, [-9, 0, 0])
    assert job[1].said("rows") == [[{"loss": 2}]]
    assert job[2].said("rows") == [[{"loss": 1}]]


if __name__ == "__main__":
    main(globals())
