"""The tensor in which many small gradients travel together."""

import torch

from gossip_hvd.torch.core.reduction.flat import FlatGradients


def gradients():
    return [torch.arange(6.0).view(2, 3).t(), torch.tensor(6.0), torch.empty(0), torch.ones(2)]


def test_values_are_in_order_and_return_to_the_wanted_gradients():
    given = gradients()
    flat = FlatGradients(given, torch.float32)
    flat.copy_from(given)
    assert flat.values.tolist() == [0, 3, 1, 4, 2, 5, 6, 1, 1]
    flat.values.mul_(2)
    flat.copy_to(given, [True, False, True, True])
    assert [one.tolist() for one in given] == [[[0, 6], [2, 8], [4, 10]], 6, [], [2, 2]]


def test_it_is_used_again_only_for_like_gradients_and_after_its_result_was_taken():
    given = gradients()
    flat = FlatGradients(given, torch.float32)
    flat.copy_from(given)
    assert not flat.fits(given, torch.float32)
    flat.copy_to(given, [True] * 4)
    assert flat.fits(gradients(), torch.float32)
    assert not flat.fits(given, torch.float16)
    assert not flat.fits([given[0].t(), *given[1:]], torch.float32)
    assert not flat.fits(given[:3], torch.float32)


def test_gradients_of_a_higher_order_leave_no_graph_in_it():
    given = [one.requires_grad_() * 1 for one in gradients()]
    flat = FlatGradients(given, torch.float32)
    flat.copy_from(given)
    assert not flat.values.requires_grad
