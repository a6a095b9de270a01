"""``compute_gradients`` of Keras 2: averaged, as with Horovod, so that a program can clip them.

``apply_gradients`` cannot know where its gradients come from, and averages them again, which
changes nothing where they are equal. So the average here runs no round. With ``op=hvd.Sum`` it is
multiplied by the number of ranks, and ``apply_gradients`` divides by that before it adds again.
``minimize``, and with it ``fit``, averages only once.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from dataclasses import replace
from importlib import import_module
from typing import Any

import numpy as np

from gossip_hvd.adapter.variables.framework import ABSENT
from gossip_hvd.adapter.variables.training import VariablesTraining
from gossip_hvd.job.batches.sample_weight import sample_weight_of

_first: weakref.WeakKeyDictionary[VariablesTraining, dict[object, tuple[list[int], float]]] = (
    weakref.WeakKeyDictionary()
)
"""What ranks have agreed on in the first graph for some variables; they trace later ones alone."""

_summed: weakref.WeakKeyDictionary[VariablesTraining, dict[object, int]] = (
    weakref.WeakKeyDictionary()
)
"""For the variables whose gradients the program gets as sums: over how many ranks."""


def reduced(
    training: VariablesTraining, gradients: Sequence[Any], variables: Sequence[Any]
) -> list[Any]:
    """The mean of each gradient, or with ``op=hvd.Sum`` the sum over all ranks."""
    means, framework = averaged(training, gradients, variables), training.framework
    if training.how.op != framework.hvd.Sum:
        return means
    size = training.model.session.world.size
    _summed.setdefault(training, {}).update(dict.fromkeys(map(framework.key, variables), size))
    return [_scaled(mean, size) for mean in means]


def as_terms(
    training: VariablesTraining, gradients: Sequence[Any], variables: Sequence[Any]
) -> list[Any]:
    """Turn the sums of ``reduced`` into this rank's terms of the same sums.

    As under Horovod, a program that has asked for reduced gradients once is taken to apply those.
    """
    sizes, key = _summed.get(training, {}), training.framework.key
    pairs = zip(gradients, variables, strict=True)
    return [_scaled(gradient, 1 / sizes.get(key(variable), 1)) for gradient, variable in pairs]


def _scaled(gradient: Any, factor: float) -> Any:
    if gradient is None or factor == 1:
        return gradient
    return import_module("gossip_hvd.tensorflow.averaging").scaled(gradient, np.float64(factor))


def averaged(
    training: VariablesTraining, gradients: Sequence[Any], variables: Sequence[Any]
) -> list[Any]:
    """The mean of each gradient over the ranks that share it: the node, or all with all-reduce."""
    framework, how, current = training.framework, training.how, training.model.session
    everywhere = training.model.traits.may_all_reduce and not current.roster.stays_alone
    if how.process_set is None and not everywhere:
        return list(gradients)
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
