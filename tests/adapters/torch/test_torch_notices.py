"""Messages of rank 0 for a script in which only the import was changed, and when there are none."""

from __future__ import annotations

import copy
import io
import logging
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import torch
from academic import batch, mlp, plain, sgd
from launch import launch
from rank import Rank
from ranks import Job, on_ranks
from safetensors.torch import save_file

import gossip_hvd.torch as hvd

pytestmark = pytest.mark.large_model

NEVER, DECIDES = "were never made one model", "training starts on"

UNCHANGED = """
import torch
import gossip_hvd.torch as hvd  # before: import horovod.torch as hvd

hvd.init()
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1 * hvd.size())
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
for step in range(11):
    optimizer.zero_grad()
    model(torch.randn(4, 3)).square().mean().backward()
    optimizer.step()
if hvd.rank() == 0:
    print(sorted(model.state_dict()))
"""


class Lines(logging.Handler):
    """Stores all logged messages with their levels."""

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.lines: list[tuple[str, str]] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append((record.levelname, record.getMessage()))


@contextmanager
def logged() -> Iterator[list[tuple[str, str]]]:
    logger, found = logging.getLogger("gossip_hvd"), Lines()
    before = logger.level
    logger.setLevel(logging.INFO)
    logger.addHandler(found)
    try:
        yield found.lines
    finally:
        logger.removeHandler(found)
        logger.setLevel(before)


def train(me: Rank, model: Any = None, steps: int = 2, **options: Any) -> Any:
    model = mlp() if model is None else model
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), **options)
    for step in range(steps):
        plain(model, optimizer, *batch(me.rank, step, next(model.parameters()).dtype, 5, 3))
    return model, optimizer


def merged(me: Rank) -> None:
    model, optimizer = train(me)
    del optimizer  # a function that trains does the same when it returns
    hvd.average_parameters(model)


def merged_before(me: Rank) -> None:
    model, optimizer = train(me)
    hvd.average_parameters(model)
    plain(model, optimizer, *batch(me.rank, 9, next(model.parameters()).dtype, 5, 3))


def from_rank_0(me: Rank) -> None:
    model, _ = train(me)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)


def saved_by_all(me: Rank) -> None:
    _, optimizer = train(me)
    optimizer.gossip.state_dict()


def dropped(me: Rank) -> None:
    train(me)


def the_second(me: Rank) -> None:
    train(me)
    model = mlp()
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    train(me, model)


def untrained(me: Rank) -> None:
    train(me, steps=0)


def reduced_everywhere(me: Rank) -> None:
    train(me, method="allreduce")


def alone_on_purpose(me: Rank) -> None:
    train(me, method="none")


QUIET: tuple[Callable[[Rank], None], ...] = (
    merged,
    merged_before,
    from_rank_0,
    saved_by_all,
    untrained,
    reduced_everywhere,
    alone_on_purpose,
)
WARNED: tuple[Callable[[Rank], None], ...] = (dropped, the_second)


@pytest.mark.extended(except_rows="2x1-auto")
@on_ranks([Job(2), Job(2, "auto", 2)], bare=True)
def test_rank_0_says_once_that_replicas_were_never_merged(me: Rank) -> None:
    for program in (*QUIET, *WARNED):
        with logged() as lines:
            hvd.init(horovod_scope=me.job.scope, node_size=me.job.node_size)
            program(me)
            hvd.shutdown()
        wanted = int(program in WARNED and me.rank == 0 and len(me.nodes) > 1)
        never = [line for line in lines if NEVER in line[1]]
        assert len(never) == wanted, (program.__name__, lines)
        assert all("hvd.average_parameters(model)" in line for _, line in never)
        assert all(level == "WARNING" for level, _ in never)


@on_ranks([Job(2)], bare=True)
def test_a_save_of_one_replica_is_named_also_if_a_merge_follows(me: Rank) -> None:
    def save(values: Any, ranks: tuple[int, ...] = (0,)) -> None:
        if me.rank in ranks:
            torch.save(values, io.BytesIO())

    def save_pretrained(model: Any) -> None:
        """As in Hugging Face's libraries, which have imported the function before."""
        if me.rank == 0:
            with tempfile.TemporaryDirectory() as folder:
                save_file(model.state_dict(), f"{folder}/model.safetensors")

    def merge_and_save(model: Any) -> None:
        hvd.average_parameters(model)
        save(model.state_dict())

    for act, more_steps, options, is_named in (
        (lambda model: save({"model": model.state_dict()}), 6, {}, True),
        (lambda model: save(copy.deepcopy(model.state_dict())), 0, {}, True),
        (lambda model: save(model.state_dict()), 6, {"method": "allreduce"}, False),
        (lambda model: save(model.state_dict(), ranks=(0, 1)), 6, {}, False),
        (lambda model: save(model.state_dict(), ranks=(0, 1)), 0, {}, False),
        (lambda model: save([torch.ones_like(p) for p in model.parameters()]), 6, {}, False),
        (lambda model: hvd.broadcast_object(model.state_dict()), 6, {}, False),
        (save_pretrained, 6, {}, True),
        (merge_and_save, 6, {}, False),
    ):
        with logged() as lines:
            hvd.init(node_size=1)
            model, optimizer = train(me, **options)
            act(model)
            for step in range(more_steps):
                plain(model, optimizer, *batch(me.rank, step, next(model.parameters()).dtype, 5, 3))
            during_training = [*lines]
            hvd.average_parameters(model)
            hvd.shutdown()
        found = [line for line in lines if "has saved the model" in line[1]]
        assert len(found) == (is_named and me.rank == 0), (act, lines)
        for level, text in found:
            assert level == "WARNING"
            assert f"{__file__}:" in text
            assert "call hvd.average_parameters(model) on all ranks" in text
            assert ((level, text) in during_training) == bool(more_steps)


@on_ranks([Job(2), Job(2, "auto", 2)], bare=True)
def test_rank_0_says_in_one_short_line_what_trains_and_how(me: Rank) -> None:
    for options in ({}, {"method": "crossover", "timing": "awc"}):
        with logged() as lines:
            hvd.init(node_size=me.job.node_size)
            for _ in range(2):
                train(me, steps=1, **options)
            hvd.shutdown()
        found = [line for line in lines if DECIDES in line[1]]
        assert len(found) == int(me.rank == 0 and len(me.nodes) > 1), lines
        for level, line in found:
            assert "training starts on 2 nodes with method 'crossover'" in line
            assert ("with the next step" if options else "with backward") in line
            assert len(line) < 180
            assert level == "INFO"


@pytest.mark.extended
@pytest.mark.slow
def test_who_changed_nothing_but_the_import_reads_three_lines() -> None:
    done = launch(UNCHANGED, 2, environ={"GOSSIP_HVD_NODE_SIZE": "1"})
    assert done.code == 0, done.text
    for sentence in (DECIDES, "keeps Horovod's all-reduce", "has ended with Horovod's all-reduce"):
        assert done.err.count(sentence) == 1, done.text
    assert done.err.count("gossip_hvd: ") == 3, done.text


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("level", ["", "warning"])
def test_the_first_line_names_a_fallback_also_if_a_method_is_chosen(level) -> None:
    program = UNCHANGED.replace("optim.SGD", "optim.RMSprop")
    environ = {"GOSSIP_HVD_NODE_SIZE": "1", "GOSSIP_HVD_METHOD": "crossover"}
    done = launch(program, 2, environ=environ | ({"GOSSIP_HVD_LOG": level} if level else {}))
    assert done.code == 0, done.text
    lines = [line for line in done.err.splitlines() if DECIDES in line]
    assert len(lines) == (0 if level else 1), done.text
    assert all("wait for each exchange, since" in line and "RMSprop" in line for line in lines)
