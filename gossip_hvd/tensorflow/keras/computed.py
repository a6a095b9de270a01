"""``compute_gradients`` of Keras 2: averaged, as with Horovod, so that a program can clip them.

``apply_gradients`` cannot know where its gradients come from, and averages them again, which
changes nothing where they are equal. So the average here has no factor and runs no round, and
``apply_gradients`` makes a sum of it or accumulates it, if the program has asked for that.
``minimize``, and with it ``fit``, averages only once.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from dataclasses import replace
from importlib import import_module
from typing import Any

import numpy as np

from gossip_hvd import messages
from gossip_hvd.adapter.variables.framework import ABSENT
from gossip_hvd.adapter.variables.training import VariablesTraining
from gossip_hvd.job.batches.sample_weight import sample_weight_of

_first: weakref.WeakKeyDictionary[VariablesTraining, dict[object, tuple[list[int], float]]] = (
    weakref.WeakKeyDictionary()
)
"""What ranks have agreed on in the first graph for some variables; they trace later ones alone."""


def averaged(
    training: VariablesTraining, gradients: Sequence[Any], variables: Sequence[Any]
) -> list[Any]:
    """The mean of each gradient over the ranks that share it: the node, or all with all-reduce."""
    framework, how, current = training.framework, training.how, training.model.session
    everywhere = training.model.may_all_reduce and not current.roster.stays_alone
    if how.process_set is None and not everywhere:
        return list(gradients)
    if how.op != framework.hvd.Average:
        _warn_of_sum(training)
    kinds, weight = _agreed(training, everywhere, gradients, variables)
    places = [i for i, kind in enumerate(kinds) if kind != ABSENT]
    own = [framework.of_kind(kinds[i], gradients[i], variables[i]) for i in places]
    names = tuple(f"computed_{i}" for i in places)
    node = None if everywhere else how.process_set
    unscaled = replace(how, op=framework.hvd.Average, factor=1.0, changing=None, routes=None)
    plain = replace(unscaled, groups=0, weight=weight, names=names, process_set=node)
    means = framework.average(own, replace(plain, in_order=kinds != _kinds(training, gradients)))
    if everywhere:
        adapter = import_module("gossip_hvd.tensorflow.operations.allreduce")
        means = adapter.grouped_allreduce(means, compression=how.compression)
    found = dict(zip(places, means, strict=True))
    return [found.get(i) for i in range(len(gradients))]


def _kinds(training: VariablesTraining, gradients: Sequence[Any]) -> list[int]:
    return [training.framework.kind(gradient, training.how) for gradient in gradients]


def _agreed(
    training: VariablesTraining,
    everywhere: bool,
    gradients: Sequence[Any],
    variables: Sequence[Any],
) -> tuple[list[int], float]:
    """The kind of each gradient on any rank, and this rank's weight among those that average."""
    framework, current = training.framework, training.model.session
    mine, traced = _kinds(training, gradients), framework.tracing()
    known = _first.setdefault(training, {}) if traced else {}
    if (key := tuple(map(framework.key, variables))) not in known:
        weight = sample_weight_of(current).constant(traced=traced)
        ranks = current.world if everywhere else current.siblings
        sent = ranks.allgather(np.array([weight, *mine]).tobytes(), "compute_gradients")
        every = np.array([np.frombuffer(one) for one in sent])
        known[key] = every[:, 1:].max(0).astype(int).tolist(), weight / every[:, 0].mean()
    kinds, weight = known[key]
    return [max(pair) for pair in zip(mine, kinds, strict=True)], float(weight)


def _warn_of_sum(training: VariablesTraining) -> None:
    messages.warn(
        "own gradients",
        "with op=hvd.Sum, compute_gradients returns the mean of the ranks' gradients, and "
        "apply_gradients steps with their sum. Horovod returns the sum, so divide a threshold for "
        "clipping by the number of ranks, or give the optimizer clipnorm or global_clipnorm.",
        where="rank_0",
        once_for=training,
    )
