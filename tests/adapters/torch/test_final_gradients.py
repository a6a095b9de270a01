"""A gradient that has proved final is still seen to change, in any later pass."""

import pytest
import torch

from gossip_hvd.torch.core.reduction.final_gradients import FinalGradients


@pytest.fixture
def parameter():
    found = torch.nn.Parameter(torch.ones(3))
    found.grad = torch.ones(3)
    return found


@pytest.fixture
def final(parameter):
    """The state after a first pass, in which the gradient has not changed."""
    found = FinalGradients()
    assert not found.arrived(parameter)
    assert not found.learn([("x", parameter)])
    found.forget_pass()
    return found


def test_a_pass_that_has_raised_does_not_count_as_an_arrival_of_the_next(final, parameter):
    assert final.arrived(parameter)
    final.forget_pass()
    assert final.arrived(parameter)
    assert not final.learn([("x", parameter)])


@pytest.mark.parametrize("is_launched", [False, True])
def test_a_second_arrival_makes_it_late(final, parameter, is_launched):
    assert final.arrived(parameter)
    if is_launched:
        final.accept([("x", parameter)])
    assert not final.arrived(parameter)
    assert final.learn([("x", parameter)]) == {id(parameter)}
    final.forget_pass()
    assert not final.arrived(parameter)


@pytest.mark.parametrize("is_launched", [False, True])
def test_a_write_after_its_hook_makes_it_late(final, parameter, is_launched):
    """A bucket is not launched during backward if one of its parameters is unused."""
    assert final.arrived(parameter)
    if is_launched:
        final.accept([("x", parameter)])
    parameter.grad.mul_(2)
    assert final.learn([("x", parameter)]) == final.late == {id(parameter)}
