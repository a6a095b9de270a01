"""Where a step begins and ends, however the program calls it and however it fails."""

from __future__ import annotations

import contextlib
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from gossip_hvd.torch.core.hooks.steps import StepHooks


class Heard:
    def __init__(self, *optimizers):
        self.events, self.hooks = [], StepHooks(self)
        for optimizer in optimizers:
            optimizer.register_step_pre_hook(self.hooks.before)
            optimizer.register_step_post_hook(self.hooks.after)

    def before_step(self, closure):
        self.events.append("before")

    def after_step(self):
        self.events.append("after")

    def step_failed(self):
        self.events.append("failed")


def sgd():
    return torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.1)


def fail(step):
    with contextlib.suppress(ZeroDivisionError):
        step(lambda: 1 / 0)


@pytest.mark.extended
@pytest.mark.parametrize("scheduled", [False, True])
def test_a_step_that_was_taken_before_the_hooks_may_fail(scheduled):
    """A wrapper of the class would see neither call, and one of the instance not this name."""
    optimizer = sgd()
    if scheduled:
        torch.optim.lr_scheduler.StepLR(optimizer, 1)
    step = optimizer.step
    heard = Heard(optimizer)
    fail(step)
    step()
    assert heard.events == ["before", "failed", "before", "after"]


def test_a_failed_step_is_over_within_the_step_of_another_optimizer():
    """Python often gives the second step's frame the address of the first one's."""
    optimizer, other = sgd(), sgd()
    heard, found = Heard(optimizer), []
    for _ in range(20):
        fail(optimizer.step)
        other.step(lambda: found.append(heard.hooks.in_step()))
    assert found == [False] * 20


def test_a_step_ends_well_if_it_catches_the_error_of_an_inner_one():
    outer, inner = sgd(), sgd()
    heard = Heard(outer, inner)
    outer.step(lambda: fail(inner.step))
    assert not heard.hooks.in_step()
    assert heard.events == ["before", "after"]


def test_other_threads_see_a_step_and_may_take_a_part_of_it():
    outer, inner = sgd(), sgd()
    heard = Heard(outer, inner)
    with ThreadPoolExecutor(1) as pool:
        assert outer.step(lambda: pool.submit(heard.hooks.in_step).result())
        outer.step(lambda: pool.submit(inner.step).result())
        pool.submit(fail, outer.step).result()
    assert not heard.hooks.in_step()
    assert heard.events == ["before", "after", "before", "after", "before", "failed"]


def test_a_failed_step_does_not_keep_its_optimizer():
    sgd().step()  # The imports of the first one keep frames.
    optimizer = sgd()
    heard, found = Heard(optimizer), weakref.ref(optimizer)
    fail(optimizer.step)
    del optimizer
    assert found() is None
    assert not heard.hooks.in_step()
