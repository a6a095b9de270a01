"""Every loop of ``loops.py`` gives the same values on real ranks as in plain PyTorch."""

from __future__ import annotations

import inspect
import traceback
from typing import Any

import loops_autograd  # noqa: F401 - these imports fill the table
import loops_compiler  # noqa: F401
import loops_gradients  # noqa: F401
import loops_modules  # noqa: F401
import loops_optimizers  # noqa: F401
import loops_saving  # noqa: F401
import pytest
import torch
from loops import LOOPS, Loop, Real, Reference
from rank import Rank
from ranks import Job, on_ranks
from repeats import half

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.topology import Ring
from gossip_hvd.torch.core.operations.compat import after_accumulating

pytestmark = pytest.mark.large_model

ON_THREE_NODES = ("loops_optimizers", "loops_autograd", "loops_modules")
"""All their loops run on three nodes, whose replicas differ, and on two nodes under AWC."""


def found(me: Rank, one: Loop, **options: Any) -> list[torch.Tensor] | str:
    """Run one loop on this rank; returns its values, or the error."""
    # The reference mixes after the step, and a prediction does not know a changing factor.
    if any(
        word in inspect.getsource(one.run) for word in ("clip_grad", "GradScaler", "scaled_loop")
    ):
        options.setdefault("timing", "blocking")
    try:
        place = Real(me.node, me.rank, len(me.nodes), len(me.nodes[0]), **options)
        values = one.run(place)
        place.settle()
        return [value.detach().clone() for value in values]
    except Exception:
        return traceback.format_exc(limit=-4)


def failures(nodes: list[list[int]], one: Loop, late: bool, every: list[Any]) -> dict[str, str]:
    """Run one loop in the reference; returns for each rank how its values differ, if they do."""
    wrong = {}
    expected = Reference(nodes, Ring().matrix(len(nodes), 0, 0, 0), late).run(one)
    for node, ranks in enumerate(nodes):
        for rank in ranks:
            try:
                assert not isinstance(every[rank], str), every[rank]
                torch.testing.assert_close(
                    every[rank], expected[node], rtol=one.rtol, atol=one.rtol, equal_nan=True
                )
            except AssertionError as error:
                wrong[f"{one.name}, rank {rank}"] = str(error)
    return wrong


def check(me: Rank, file: str, late: bool = False) -> None:
    """Run every loop of one file. All errors of all ranks are collected and raised at the end."""
    two = len(me.nodes) == 2
    options = {"method": "crossover"} if two else {"method": "gossip", "topology": "ring"}
    if late:
        options["timing"] = "awc"
    alone = len(me.nodes[0]) == 1
    loops = [one for one in LOOPS.values() if one.run.__module__ == file and (one.whole or alone)]
    if me.job == Job(2) and not late and file in ON_THREE_NODES:
        loops = half(loops, second=False)
    every = me.gather([found(me, one, **options) for one in loops])
    wrong: dict[str, str] = {}
    for number in me.share(len(loops)):
        wrong |= failures(me.nodes, loops[number], late, [values[number] for values in every])
    assert not wrong, "\n".join(f"--- {name}\n{what}" for name, what in wrong.items())


NODES = [Job(2), Job(3), Job(4, "auto", 2)]
"""Two nodes of one rank, three nodes, and two nodes of two ranks."""


@pytest.mark.release
@on_ranks(NODES)
def test_loops_with_optimizers(me: Rank) -> None:
    check(me, "loops_optimizers")


@pytest.mark.release
@on_ranks(NODES)
def test_loops_with_autograd(me: Rank) -> None:
    check(me, "loops_autograd")


@on_ranks([Job(3, "auto", 2)])
def test_uneven_nodes_scale_every_gradient_once(me: Rank) -> None:
    scale = 2 * len(me.nodes[me.node]) / 3
    inside, outside = (torch.nn.Parameter(torch.ones(2)) for _ in range(2))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([inside, outside], lr=0.1))
    mean = scale * sum(1.0 + rank for rank in me.nodes[me.node]) / len(me.nodes[me.node])
    # What the program computes for itself, such as the inner step of MAML, is not scaled.
    (own,) = torch.autograd.grad((3 * inside).sum(), inside)
    torch.testing.assert_close(own, torch.full((2,), 3.0))
    for _ in range(2):
        (inside * (1.0 + me.rank)).sum().backward()
        outside.grad = torch.full((2,), 1.0 + me.rank)  # no rank has a gradient of `outside` yet
        inside.grad = 2 * inside.grad  # this gradient is scaled already
        for _ in range(2):
            optimizer.step()
            torch.testing.assert_close(inside.grad, torch.full((2,), 2 * mean))
            torch.testing.assert_close(outside.grad, torch.full((2,), mean))
        inside.grad = outside.grad = None


@on_ranks([Job(2)])
def test_an_optimizer_may_not_step_if_another_has_taken_its_parameters(me: Rank) -> None:
    """This happens after a search for a learning rate with a separate optimizer."""
    model = torch.nn.Linear(3, 2)
    main = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    probe = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.2))
    del probe
    with pytest.raises(ConfigError, match="taken over all parameters"):
        main.step()
    hvd.DistributedOptimizer(main)
    main.step()
    assert main.gossip.round == 1
    part = hvd.DistributedOptimizer(torch.optim.SGD([model.bias], lr=0.2))
    model(torch.ones(2, 3)).sum().backward()
    main.step()
    del part
    with pytest.raises(ConfigError, match=r"parameter 1 of group 0.* is gone"):
        main.step()


@on_ranks([Job(2)])
def test_two_parameters_in_one_memory_are_refused(me: Rank) -> None:
    one, other = torch.nn.Linear(3, 3), torch.nn.Linear(3, 3)
    model = torch.nn.Sequential(one, other)
    early = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    early.step()
    other.weight.data = one.weight.data.t()
    with pytest.raises(ConfigError, match="lie in the same memory"):
        early.step()


@on_ranks([Job(2)])
def test_two_parameters_in_one_memory_are_refused_when_wrapped(me: Rank) -> None:
    one, other = torch.nn.Linear(3, 3), torch.nn.Linear(3, 3)
    other.weight.data = one.weight.data
    parameters = [*one.parameters(), *other.parameters()]
    hvd.DistributedOptimizer(torch.optim.SGD(parameters, lr=0.1), method="allreduce").step()
    with pytest.raises(ConfigError, match="lie in the same memory"):
        hvd.DistributedOptimizer(torch.optim.SGD(parameters, lr=0.1))


@pytest.mark.extended
@pytest.mark.release(except_rows="3x1-auto")
@on_ranks(NODES)
def test_loops_that_change_gradients_after_backward(me: Rank) -> None:
    check(me, "loops_gradients")


@pytest.mark.release
@pytest.mark.slow
@on_ranks([Job(2), Job(2, "auto", 2)])
def test_loops_with_the_compiler(me: Rank) -> None:
    check(me, "loops_compiler")
    if len(me.nodes) == 2:
        check(me, "loops_compiler", late=True)


@pytest.mark.release
@on_ranks(NODES)
def test_loops_with_all_kinds_of_modules(me: Rank) -> None:
    check(me, "loops_modules")


@pytest.mark.extended
@on_ranks([Job(2)])
def test_loops_that_save_and_share_models(me: Rank) -> None:
    check(me, "loops_saving")


@pytest.mark.release
@pytest.mark.slow
@on_ranks([Job(2)])
def test_optimizers_with_an_exchange_in_flight(me: Rank) -> None:
    check(me, "loops_optimizers", late=True)


@pytest.mark.release
@pytest.mark.slow
@on_ranks([Job(2)])
def test_gradients_and_models_with_an_exchange_in_flight(me: Rank) -> None:
    check(me, "loops_autograd", late=True)
    check(me, "loops_modules", late=True)


@on_ranks([Job(2), Job(4, "auto", 2)])
def test_a_step_inside_backward_is_refused(me: Rank) -> None:
    """Gradients are not averaged yet there, so the ranks of a node would get different weights."""
    model = torch.nn.Linear(3, 2)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    handle = after_accumulating(model.weight, lambda _: optimizer.step())
    with pytest.raises(ConfigError, match="inside backward"):
        model(torch.ones(2, 3)).sum().backward()
    handle.remove()
    optimizer.zero_grad()
    model(torch.ones(2, 3)).sum().backward()
    optimizer.step()
    assert optimizer.gossip.round == 1
