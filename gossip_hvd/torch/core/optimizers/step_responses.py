"""Finds out how an optimizer of PyTorch steps each parameter, as ``lr_correction`` needs to know.

New optimizers of the same class and options train a small tensor; ``lr_correction/response.py``
says with which gradients, and what follows from the steps.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch.optim import Optimizer

from gossip_hvd.engine.lr_correction.response import (
    LINEAR,
    StepResponse,
    decay_follows_rate,
    measure_response,
    step_follows_rate,
)
from gossip_hvd.torch.core.optimizers.sandbox import Sandbox, Toy, toys_of, unnoticed


class Behaviour(NamedTuple):
    """How an optimizer steps a parameter.

    Attributes:
        response: to the size of the gradient.
        divides_decay: whether the weight decay must be divided by the factor of the learning rate.
        writes_rate: whether a step changes the learning rate in its group.
    """

    response: StepResponse
    divides_decay: bool
    writes_rate: bool = False


def behaviours_of(optimizer: Optimizer, *, for_correction: bool) -> dict[int, Behaviour]:
    """Return the behaviour of each parameter, by its id; the optimizer itself is only read.

    Args:
        optimizer: the program's.
        for_correction: whether the learning rate is to be changed, and not only observed.

    Raises:
        Exception: whatever the optimizer's class raises on a small tensor, and ``ValueError`` if
            its steps do not follow the learning rate.
    """
    toys = toys_of(optimizer)
    known = {toy: _dry_run(optimizer, *toy, for_correction) for toy in dict.fromkeys(toys.values())}
    return {key: known[toy] for key, toy in toys.items()}


def _dry_run(optimizer: Optimizer, toy: Toy, is_matrix: bool, for_correction: bool) -> Behaviour:
    if type(optimizer) is torch.optim.SGD:
        return Behaviour(LINEAR, divides_decay=True)
    train = Sandbox(optimizer, toy, is_matrix)
    with unnoticed(train.toy.device):
        response = measure_response(train)
        if for_correction and not step_follows_rate(train):
            raise ValueError("its steps are not proportional to its learning rate")
        return Behaviour(response, for_correction and decay_follows_rate(train), train.writes_rate)
