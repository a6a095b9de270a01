"""Loops of a script's own on machines that meet by address, of which one is lost.

python lost_rows_cases.py [case_NAME ...]
"""

import os
import signal
from functools import partial

import torch
import torch._dynamo  # Otherwise each machine would import it with its optimizer.
from forked_machines import die, main, require, run_job, say

from gossip_hvd.anywhere.rendezvous.lost_rows import NEAR
from gossip_hvd.errors import PeerLostError
from gossip_hvd.job import session
from gossip_hvd.torch import ddp
from gossip_hvd.torch.core.model import checkpoint

KILLED, TERMINATED = -signal.SIGKILL, 143
STEPS, LOST_IN, LATE = 60, 5, 6
"""A loss takes effect at most ``LATE`` steps after it."""


def train(machine, loop, lost=1, end=die, saves_every=None, **options):
    """Train, and save on SIGTERM or every few steps, and at the end on the first rank 0."""
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    gossip, is_first = ddp.attach(model, optimizer, **options), ddp.rank() == 0

    def save():
        say("saved", [step, gossip.save_checkpoint("saved", extra=step + 1).name])

    if not saves_every:
        ddp.on_terminate(save)
    torch.manual_seed(machine)
    for step in loop(gossip):
        if (machine, step) == (lost, LOST_IN):
            end()
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        say("step", step)
        if saves_every and (step + 1) % saves_every == 0:
            save()
    say("end", [is_first, model.weight.tolist()])


def plain(_):
    return range(STEPS)


def joinable(gossip):
    return gossip.steps(STEPS)


def resuming(gossip):
    found = gossip.restore("saved")
    return range(found.extra if found else 0, STEPS)


def case_survivors_of_a_plain_loop_save_together_and_end_with_an_error():
    ends = run_job(lambda machine: train(machine, plain, lost=0), 3)
    require(ends, [KILLED, 1, 1])
    ((step, _),) = ends[1].said("saved")
    assert LOST_IN <= step < LOST_IN + LATE
    for end in ends[1:]:
        assert (end.said("saved"), end.said("step")[-1]) == (ends[1].said("saved"), step)
        assert "the training ends unfinished" in end.text


def case_survivors_wait_for_rank_0_which_then_saves_the_result():
    for loop in (joinable, resuming):
        ends = run_job(partial(train, loop=loop, lost=0), 3, returning=[0])
        assert "waits until the lost machine" in require(ends, [KILLED, 0, 0, 0])
        *survivors, again = ends[1:]
        assert again.said("step")[0] <= LOST_IN + LATE
        ((is_first, weights),) = again.said("end")
        assert is_first
        assert all(end.said("end") == [[False, weights]] for end in survivors)


def case_a_loop_that_saves_often_waits_at_its_next_checkpoint():
    ends = run_job(partial(train, loop=resuming, saves_every=1), returning=[1])
    assert "waits until the lost machine" in require(ends, [0, KILLED, 0])
    stays, _, again = ends
    assert again.said("step")[0] <= LOST_IN + LATE + 1
    assert stays.said("end")[0][1] == again.said("end")[0][1]


def case_a_loop_that_saves_rarely_is_saved_where_it_does_not_resume_from():
    def machine(number):
        try:
            train(number, lambda gossip: resuming(kept.append(gossip) or gossip), saves_every=50)
        except PeerLostError:
            (gossip,) = kept
            weights = gossip._module.weight.tolist()
            gossip._module.reset_parameters()
            assert gossip.restore("saved") is None
            say("rounds", gossip.restore("saved/after-loss").rounds[""])
            assert gossip._module.weight.tolist() == weights
            raise

    kept = []
    stays, _ = ends = run_job(machine)
    text = require(ends, [1, KILLED])
    assert "To wait for it is pointless" in text
    assert "saved/after-loss. To resume" in text
    assert "AssertionError" not in text
    assert LOST_IN < stays.said("rounds")[0] == len(stays.said("step")) <= LOST_IN + LATE


def case_a_directory_that_was_only_loaded_from_gets_nothing():
    def with_teacher(gossip, saves):
        teacher = torch.nn.Linear(1, 1)
        checkpoint.save_checkpoint("teacher", model=teacher, whole=False)
        gossip.save_checkpoint("pretrained")
        session.current().services.pop(checkpoint._SurestDirectory)  # as in a new job
        assert gossip.restore("saved") is None
        if saves:
            gossip.save_checkpoint("saved")
        assert gossip.restore("pretrained")
        assert checkpoint.restore("teacher", model=teacher)
        assert checkpoint.restore("absent", model=teacher) is None
        return range(STEPS)

    for saves in (False, True):
        loop = partial(with_teacher, saves=saves)
        ends = run_job(partial(train, loop=loop, saves_every=50))
        assert "saved/after-loss. To resume" in require(ends, [1, KILLED])


def case_a_wait_in_vain_ends_with_an_error():
    def machine(number):
        ddp.init()
        os.environ["GOSSIP_HVD_MEET_TIMEOUT"] = "1"
        train(number, joinable, end=lambda: os.kill(os.getpid(), signal.SIGTERM))

    stays, leaves = ends = run_job(machine)
    assert "has not returned" in require(ends, [1, TERMINATED])
    assert stays.said("step") == leaves.said("step")
    assert stays.said("saved") == leaves.said("saved") != []


def case_a_loop_does_not_go_far_to_let_a_machine_join():
    def by_epochs(gossip):
        gossip.steps(1)
        return range(STEPS)

    ends = run_job(lambda machine: train(machine, by_epochs))
    assert "no place near" in require(ends, [1, KILLED])
    assert ends[0].said("step")[-1] <= LOST_IN + NEAR + 2 * LATE


def case_survivors_train_on_if_asked_to():
    ends = run_job(lambda machine: train(machine, plain, lost=0, on_node_loss="continue"))
    assert "nobody saves until that machine returns" in require(ends, [KILLED, 0])
    assert (ends[1].said("step"), ends[1].said("saved")) == ([*range(STEPS)], [])


main(globals())
