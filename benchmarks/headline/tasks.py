"""The two training tasks: their models, data and target losses, and the learning rate schedule."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

Data = Mapping[str, Any]
"""Arrays: ``inputs``, ``labels``, ``test_inputs``, ``test_labels``, and what the model needs."""

BETAS, WARM_UP, FLOOR = (0.9, 0.99), 0.1, 0.1
"""Of AdamW. Its rate rises in a tenth of the planned steps, then falls to a tenth and stays."""

CHECKS = range(16, 41)
"""The twentieths of the planned steps after which the replicas are merged and evaluated."""

CONTEXT = 64
"""Characters of a sample, in the task from scratch."""


@dataclass(frozen=True)
class Task:
    """A model with its data.

    Attributes:
        title: for tables and plots.
        target: the test loss at which a run ends.
        loss_per_doubling: by how much twice the steps lower the loss, near the target.
        read: makes the data.
        model: makes the model; it returns a row of scores for each label.
        neighbours: of each label in these inputs, the two tokens that a trigram table may see.
    """

    title: str
    target: float
    loss_per_doubling: float
    read: Callable[[], Data]
    model: Callable[[Data], Any]
    neighbours: Callable[[Any], tuple[Any, Any]]


def _characters() -> Data:
    from gossip_hvd.analysis.simulation.problems.library import library_samples

    return _arrays(library_samples(CONTEXT))


def _transformer(_: Data) -> Any:
    from benchmarks.headline.transformer import Transformer

    return Transformer(CONTEXT)


def _two_before(inputs: Any) -> tuple[Any, Any]:
    return inputs, np.pad(inputs, ((0, 0), (1, 0)))[:, :-1]


def _docstrings() -> Data:
    from benchmarks.studies.bert import Guesser, docstrings

    samples, vocabulary = docstrings()
    Guesser(vocabulary)  # This downloads the weights; the simulated hosts cannot reach the hub.
    return {**_arrays(samples), "vocabulary": vocabulary}


def _bert(data: Data) -> Any:
    from benchmarks.studies.bert import Guesser

    return Guesser(data["vocabulary"])


def _left_and_right(inputs: Any) -> tuple[Any, Any]:
    from benchmarks.studies.bert import HIDDEN

    places = np.arange(inputs.shape[1])[HIDDEN]
    return inputs[:, places - 1], inputs[:, places + 1]


def _arrays(samples: Any) -> Data:
    names = "inputs", "labels", "test_inputs", "test_labels"
    return {name: getattr(samples, name) for name in names}


TASKS = {
    "scratch": Task("from scratch", 1.43, 0.12, _characters, _transformer, _two_before),
    "fine-tuning": Task("fine-tuning", 3.2, 0.15, _docstrings, _bert, _left_and_right),
}


@cache
def data_file(task: str) -> Path:
    """Return the file with a task's data; it is made once for each version of Python's library."""
    import platform

    from benchmarks.race.saving import ROOT

    path = ROOT / "build" / "headline" / f"{task}-{platform.python_version()}.npz"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
            np.savez(file, **TASKS[task].read())
        Path(file.name).rename(path)
    return path


def rate_factor(step: int, planned: int) -> float:
    """Return the part of the peak learning rate in a step, counted from 0."""
    return min((step + 1) / (WARM_UP * planned), max(FLOOR, 1 - step / planned))


def check_steps(planned: int, period: int = 1) -> list[int]:
    """Return the steps after which a run is evaluated; all are multiples of ``period``."""
    return sorted({period * max(1, round(n * planned / 20 / period)) for n in CHECKS})


def batches(samples: int, batch: int, seed: int) -> Iterator[Any]:
    """Yield the indices of the batches of all hosts together, epoch after epoch."""
    random = np.random.default_rng(seed)
    while True:
        yield from random.permutation(samples)[: samples // batch * batch].reshape(-1, batch)


def trigram_loss(task: Task, data: Data) -> float:
    """Return the test loss of a table of trigrams, smoothed by Witten and Bell's interpolation.

    p(y | c) = (count(c, y) + kinds(c) · p(y | shorter c)) / (count(c) + kinds(c))
    """
    labels = [data[name].ravel().astype(np.int64) for name in ("labels", "test_labels")]
    near = [
        [one.ravel().astype(np.int64) for one in task.neighbours(data[name])]
        for name in ("inputs", "test_inputs")
    ]
    size = 1 + max(one.max() for one in (*labels, *near[0], *near[1]))
    probability = np.full(len(labels[1]), 1 / size)
    for used in range(3):
        seen, asked = (sum((t * size**n for n, t in enumerate(x[:used])), 0 * x[0]) for x in near)
        pairs = seen * size + labels[0]
        count, kinds = _counts(seen, asked), _counts(np.unique(pairs) // size, asked)
        mixed = _counts(pairs, asked * size + labels[1]) + kinds * probability
        probability = np.where(count > 0, mixed / np.maximum(1, count + kinds), probability)
    return float(-np.log(probability).mean())


def _counts(values: Any, asked: Any) -> Any:
    """Count how often each of ``asked`` occurs in ``values``."""
    ordered = np.sort(values)
    return np.searchsorted(ordered, asked, "right") - np.searchsorted(ordered, asked, "left")
