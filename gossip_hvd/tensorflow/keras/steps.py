"""The methods by which a distributed optimizer is stepped, in Keras 3 and in Keras 2.

Each class here goes with ``Distributed``, which has the step itself and all that they share.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from importlib import import_module
from typing import Any, NoReturn

import keras
import numpy as np

from gossip_hvd.adapter.variables.framework import DENSE
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.tensorflow.keras.arguments import passes_of
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.computed import as_terms, reduced
from gossip_hvd.tensorflow.keras.traced_scale import (
    early_scale,
    needs_second_trace,
    take_early_scale,
)
from gossip_hvd.tensorflow.keras.unaveraged import stepping
from gossip_hvd.tensorflow.keras.versions import RELEASE, ops, version_of

Update = Callable[[list[Any]], Any]
"""The optimizer's own update, given the averaged gradients."""

_Base: Any = object
"""Stands for ``Distributed`` and the class of a Keras optimizer, which ``distribute`` fills in."""

COMPUTING = ("compute_gradients", "_compute_gradients", "get_gradients", "minimize")
"""The methods of Keras 2 that compute gradients; AutoGraph must leave ours alone."""

KEPT = ("gossip", "_gossip_hvd_sums", "_gossip_hvd_local")
"""The attributes in which a distributed optimizer keeps what belongs to its training."""

_minimizing: ContextVar[bool] = ContextVar("minimizing", default=False)


@contextmanager
def _own_gradients() -> Iterator[None]:
    """Within it, those methods return this rank's own gradients."""
    token = _minimizing.set(True)
    try:
        yield
    finally:
        _minimizing.reset(token)


def plain_copy(original: Any, memo: dict[int, Any]) -> Any:
    """What ``copy.deepcopy`` makes of an object without ``__deepcopy__``."""
    return copy._reconstruct(original, memo, *original.__reduce_ex__(4))  # type: ignore[attr-defined]


def outside_the_trace(sources: Sequence[Any] = ()) -> AbstractContextManager[None]:
    """Return the scope of ``new_variables`` if TensorFlow is tracing."""
    if not framework().tracing():
        return nullcontext()
    module = import_module("gossip_hvd.tensorflow.new_variables")
    scope: AbstractContextManager[None] = module.outside_the_trace(sources)
    return scope


def _sum_over_replicas(optimizer: Any, method: Any, pairs: Any) -> Any:
    """Call Keras's sum over ``tf.distribute``'s one replica, unless the step overlaps.

    It changes no value, but it is one operation, so each update would wait for all gradients.
    """
    functions = method, getattr(optimizer, "gradient_aggregator", method)
    modules = [getattr(one, "__module__", "") for one in functions]
    is_stock = all(name.startswith(("keras.", "tf_keras.")) for name in modules)
    overlaps = hasattr(optimizer, "gossip") and optimizer._gossip_adapter.overlap
    return list(pairs) if is_stock and overlaps else method(pairs)


class Keras3Step(_Base):  # type: ignore[misc]
    """For Keras 3, whose optimizers accumulate gradients and unscale them themselves."""

    built: bool

    def apply(self, grads: Sequence[Any], trainable_variables: Any = None, **more: Any) -> Any:
        """Update variables with averaged gradients, then exchange them with other nodes."""
        own = super().apply
        return self._step_together(lambda g, v: own(g, v, **more), grads, trainable_variables)

    def _step(self, update: Update, grads: list[Any], trained: list[Any], rate: list[Any]) -> Any:
        """Average, update and exchange; of several passes only the last one communicates."""
        result = update(self._averaged(grads, trained, rate))
        if (passes := passes_of(self)) == 1:
            self._exchange(trained, rate)
        else:
            updated = ops.equal(self._passes_made() % passes, 0)
            ops.cond(updated, lambda: self._exchange(trained, rate), lambda: None)
        return result

    def _averaged(self, grads: list[Any], variables: list[Any], rate: list[Any]) -> Any:
        """The gradients for Keras; of several passes the last one brings the average of all."""
        if not grads:  # Keras says what is wrong.
            return grads
        # Methods that compute with gradients, and Keras's sums, need them without the loss's scale.
        passes, scale = passes_of(self), self.loss_scale_factor or 1
        if passes == scale == 1:
            return self._average(grads, variables, rate)
        if passes == 1:
            means = self._average([ops.divide(g, scale) for g in grads], variables, rate)
            return [ops.multiply(g, scale) for g in means]
        dense = [framework().of_kind(DENSE, g, v) for g, v in zip(grads, variables, strict=True)]
        sums = [self._accumulated_gradients[self._get_variable_index(v)] for v in variables]

        def of_all_passes() -> list[Any]:
            means = [(s + g / scale) / passes for g, s in zip(dense, sums, strict=True)]
            for one in sums:
                one.assign(ops.zeros_like(one))
            means = self._average(means, variables, rate)
            return [g * (passes * scale) for g in means]

        last = ops.equal((self._passes_made() + 1) % passes, 0)
        return ops.cond(last, of_all_passes, lambda: dense)

    def _all_reduce_sum_gradients(self, grads_and_vars: Any) -> Any:
        return _sum_over_replicas(self, super()._all_reduce_sum_gradients, grads_and_vars)

    def _passes_made(self) -> Any:
        return self._iterations if RELEASE >= (3, 5) else self.iterations

    def _build_for(self, variables: Any) -> list[Any]:
        """The variables of an ``apply``, by default all; builds the optimizer if needed.

        Raises:
            ValueError: Keras's own, for variables that the optimizer was not built for.
        """
        if variables is None:
            if not self.built:
                raise ValueError(
                    "apply without variables: call optimizer.build(trainable_variables) first."
                )
            variables = self._trainable_variables
        wanted: list[Any] = list(variables)
        if not self.built and needs_second_trace(self) and framework().tracing():
            with suppress(ValueError):  # A tf.function makes variables in its first call only.
                version_of(self).build(self, wanted)
                self.built = True
        if not self.built:
            with outside_the_trace(wanted):
                version_of(self).build(self, wanted)
            self.built = True
        if not self._trainable_variables:  # A wrapper's ``build`` may build the inner one only.
            keras.optimizers.Optimizer.build(self, wanted)
        self._check_variables_are_known(wanted)
        return wanted

    def scale_loss(self, loss: Any) -> Any:
        """Keras's ``scale_loss``, the only method that is given the loss."""
        self._note_loss(loss)
        self._expect_step()
        if (scale := early_scale(self, outside_the_trace)) is not None:
            return ops.multiply(loss, scale)
        return super().scale_loss(loss)

    def add_variable(self, *args: Any, **kwargs: Any) -> Any:
        """Keras's ``add_variable``, unless a graph reads this variable already."""
        scale = take_early_scale(self, kwargs.get("name"))
        return super().add_variable(*args, **kwargs) if scale is None else scale

    def stateless_apply(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Refused: a round changes the variables themselves.

        Raises:
            ConfigError: says what to do instead.
        """
        raise ConfigError("stateless_apply leaves no variables that nodes could mix: use apply.")

    def __reduce__(self) -> Any:
        # Pickle finds a class by its name, and that is the name of the original one.
        make, *rest = super().__reduce__()
        bound = getattr(make, "__self__", None) is type(self)
        return getattr(self._original_class, make.__name__) if bound else make, *rest

    def _ordinary_copy(self, memo: dict[int, Any]) -> Any:
        return plain_copy(self, memo)


class Keras2Step(_Base):  # type: ignore[misc]
    """For Keras 2, whose optimizers get unscaled gradients and do not accumulate them.

    As with Horovod, ``iterations`` counts backward passes, also those without an update.
    """

    @property
    def built(self) -> bool:
        """Whether the optimizer has made its state for some variables."""
        return version_of(self).built(self)

    def _step(self, update: Update, grads: list[Any], trained: list[Any], rate: list[Any]) -> Any:
        """Average, update and exchange; of several passes only the last one does."""
        if not _minimizing.get():
            grads = as_terms(self._gossip_adapter, grads, trained)

        def whole(own: list[Any]) -> Any:
            result = update(self._average(own, trained, rate))
            self._exchange(trained, rate)
            return result

        if (passes := self._wrapping.passes) == 1 or not grads:
            return whole(grads)
        count, *sums = self.accumulators(trained)
        for one, gradient, variable in zip(sums, grads, trained, strict=True):
            one.assign_add(framework().of_kind(DENSE, gradient, variable))

        def last() -> None:
            whole([one / passes for one in sums])
            for one in (count, *sums):
                one.assign(ops.zeros_like(one))

        def earlier() -> None:
            self.iterations.assign_add(1)

        ops.cond(count.assign_add(1) >= passes, last, earlier)
        return self.iterations

    def _passes_made(self) -> Any:
        return self.iterations

    def aggregate_gradients(self, grads_and_vars: Any) -> Any:
        """Keras's sum over replicas; legacy optimizers have the next method for it."""
        return _sum_over_replicas(self, super().aggregate_gradients, grads_and_vars)

    def _aggregate_gradients(self, grads_and_vars: Any) -> Any:
        return _sum_over_replicas(self, super()._aggregate_gradients, grads_and_vars)

    def accumulators(self, variables: Sequence[Any]) -> list[Any]:
        """The number of passes since the last update, then each variable's sum of gradients."""
        if self._wrapping.passes == 1:
            return []
        # Keras would track and save what an ordinary assignment gives an optimizer.
        held = self.__dict__.setdefault("_gossip_hvd_sums", {})
        make, keys = version_of(self).variable, [framework().key(v) for v in variables]
        if not held:
            held["count"] = make(0, "int64", "accumulated_passes")
        for key, variable in zip(keys, variables, strict=True):
            if key not in held:
                held[key] = make(np.zeros(variable.shape), variable.dtype, "gradient_accumulator")
        return [held[key] for key in ("count", *keys)]

    def _build_for(self, variables: Any) -> list[Any]:
        """The variables of a step; builds the optimizer for them if needed.

        Raises:
            KeyError: as in Keras, for variables that a new optimizer was not built for.
        """
        version, key = version_of(self), framework().key
        if not {*map(key, variables)} <= {*map(key, version.trained(self))}:
            version.build(self, variables)
            known = {*map(key, version.trained(self))}
            if unknown := [v.name for v in variables if key(v) not in known]:
                raise KeyError(
                    f"The optimizer was not built for the variable {unknown[0]}: call "
                    "optimizer.build(variables) with all variables before its first step."
                )
        self.accumulators(version.trained(self))
        return list(variables)

    def minimize(self, loss: Any, *args: Any, **kwargs: Any) -> Any:
        """Keras's ``minimize``, by which ``fit`` gives the optimizer the loss."""
        if not callable(loss):
            self._note_loss(loss)
        with _own_gradients():
            return super().minimize(loss, *args, **kwargs)

    def compute_gradients(self, loss: Any, var_list: Any, tape: Any = None) -> Any:
        """Pairs of an averaged gradient and its variable; legacy optimizers get this method too."""
        own = getattr(super(), "compute_gradients", None) or super()._compute_gradients
        return self._averaged_pairs(lambda: own(loss, var_list, tape=tape))

    def _compute_gradients(
        self, loss: Any, var_list: Any, grad_loss: Any = None, tape: Any = None
    ) -> Any:
        if (own := getattr(super(), "_compute_gradients", None)) is None:
            return self.compute_gradients(loss, var_list, tape)
        return self._averaged_pairs(lambda: own(loss, var_list, grad_loss, tape=tape))

    def get_gradients(self, loss: Any, params: Any) -> Any:
        """The averaged gradients that a legacy optimizer computes in a graph."""
        own, variables = super().get_gradients, import_module("tensorflow").nest.flatten(params)
        pairs = self._averaged_pairs(lambda: zip(own(loss, params), variables, strict=True))
        return [gradient for gradient, _ in pairs]

    def _averaged_pairs(self, compute: Callable[[], Any]) -> Any:
        if _minimizing.get() or stepping.get() is not None or not session.is_initialized():
            return compute()
        with _own_gradients():  # One of these methods may call another.
            pairs = list(compute())
        self.enter_job()
        grads, variables = [g for g, _ in pairs], [v for _, v in pairs]
        # ``apply_gradients`` scales the local ones, which this factor leaves as they are.
        factor = session.number("size") if self._local.scales else 1
        average = partial(reduced, self._gossip_adapter)
        means = self._local.averaged(average, grads, variables, factor)
        return list(zip(means, variables, strict=True))

    def _ordinary_copy(self, memo: dict[int, Any]) -> Any:
        ours = "_wrapping", "_loss", *KEPT
        ordinary = object.__new__(self._original_class)
        vars(ordinary).update({n: value for n, value in vars(self).items() if n not in ours})
        strategy = vars(self).get("_distribution_strategy")
        memo[id(strategy)] = strategy  # TensorFlow refuses to copy it.
        return copy.deepcopy(ordinary, memo)


STEPS: dict[int, type] = {2: Keras2Step, 3: Keras3Step}
"""By the major version of Keras."""
