"""``recipe="auto"`` on real ranks under PyTorch: each way in, and the line of a job without it."""

from __future__ import annotations

import os
import re
from unittest import mock

import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from slow_link import late_machines, slow_link

import gossip_hvd.torch as hvd
from gossip_hvd.advice import advise_for_attach
from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.torch import ddp
from gossip_hvd.torch.large_batch import LARS

pytestmark = pytest.mark.large_model


def wrapped(model, optimizer, **options):
    return hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options).gossip


def trained(me, wrap=wrapped, steps=2 * TRIAL + 2, each_step=lambda: None, **options):
    """Return the merged weights, and the bytes of the last step."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 64))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    gossip = wrap(model, optimizer, **options)
    torch.manual_seed(me.rank)
    for _ in range(steps):
        before = gossip.bytes_sent
        optimizer.zero_grad()
        model(torch.randn(4, 64)).square().mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        each_step()
    sent = gossip.bytes_sent - before
    gossip.average_parameters()
    return torch.cat([p.detach().flatten() for p in model.parameters()]), sent


@on_ranks([Job(2)])
def test_on_a_fast_link_auto_has_the_bits_of_the_default_also_with_clipping(me: Rank) -> None:
    with slow_link(1.0, 0.001):
        assert torch.equal(trained(me)[0], trained(me, recipe="auto")[0])


@on_ranks([Job(2)])
def test_each_way_in_sends_fewer_bits_on_a_slow_link(me: Rank) -> None:
    default, whole = trained(me)
    with slow_link(1.0, 0.3) as told:
        runs = [trained(me, recipe="auto"), trained(me, method="gossip", recipe="auto")]
        with mock.patch.dict(os.environ, {"GOSSIP_HVD_RECIPE": "auto"}):
            runs.append(trained(me))
        runs.append(trained(me, ddp.attach, recipe="auto"))
    advise_for_attach(False)
    for weights, sent in runs:
        assert sent < whole / 4
        torch.testing.assert_close(weights, default, rtol=0, atol=0.01)
    typed = "recipe='auto' uses gossip in 4 bits from step 9 on. A step takes 1.04 s, and 1.3 s"
    assert sum(line.startswith(typed) for line in told) == len(runs)


@on_ranks([Job(4)])
def test_each_way_in_takes_one_peer_against_late_machines_unless_segments_are_given(me: Rank):
    with late_machines("jitter") as told:
        trained(me, recipe="auto")
        trained(me, ddp.attach, recipe="auto")
        trained(me, recipe="auto", segments="blocks")
        trained(me, timing="auto", wire_dtype="auto")
    advise_for_attach(False)
    chosen = [re.search("pass (.*) in place", line)[1] for line in told if " uses " in line]
    assert chosen == [*2 * ["segments='one', timing='delayed'"], "timing='delayed'"], told


@on_ranks([Job(4)])
def test_auto_changes_nothing_for_a_machine_that_is_always_slower(me: Rank) -> None:
    with late_machines("slow") as told:
        trained(me, steps=24, recipe="auto")
    assert not [line for line in told if " uses " in line]


@on_ranks([Job(2)])
def test_the_printed_timing_of_lars_is_one_that_leaves_nothing_to_choose(me: Rank) -> None:
    def lars(model, _, **options):
        optimizer = LARS(model.parameters(), 0.1)
        gossip = wrapped(model, optimizer, **options)
        for _ in range(2 * TRIAL):
            optimizer.zero_grad()
            model(torch.randn(4, 64)).square().mean().backward()
            optimizer.step()
        return gossip

    with slow_link(1.0, 0.3) as told:
        trained(me, lars, steps=1, recipe="auto")
    assert sum("pass timing='blocking', wire_dtype='int4'" in line for line in told) == 1
