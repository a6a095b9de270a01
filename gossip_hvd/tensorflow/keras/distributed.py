"""The class of a distributed optimizer: average, the optimizer's own update, exchange.

All of it happens around the public methods ``apply`` and ``apply_gradients``. So whatever an
optimizer does with gradients (clip them, check them, hand them to others), it sees averaged ones.
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, NoReturn

import keras

from gossip_hvd.adapter.constraints import constrain
from gossip_hvd.adapter.framework import DENSE
from gossip_hvd.adapter.variables import VariablesTraining, Wrapping
from gossip_hvd.adapter.variables_front import VariablesGossip, front_of, training_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.tensorflow.keras.arguments import history_of, passes_of
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.names import blocks_of, earlier_blocks_of, name_of
from gossip_hvd.tensorflow.keras.overwriting import needs_its_weights_kept, refuse_overwriting
from gossip_hvd.tensorflow.keras.unaveraged import step_of, stepping
from gossip_hvd.tensorflow.keras.weight_copies import copies_of


def distribute(optimizer: Any, wrapping: Wrapping) -> None:
    """Give an optimizer a distributed class, under the name by which Keras saves its own.

    The wrapping belongs to the class, so ``from_config`` makes distributed optimizers too.
    """
    base = getattr(optimizer, "_original_class", type(optimizer))
    if not isinstance(wrapping.how.groups, int):  # They list variables that a copy does not have.
        object.__setattr__(optimizer, "_wrapping", wrapping)
        wrapping = replace(wrapping, how=replace(wrapping.how, groups=0))
    members = {
        "__module__": base.__module__,
        "__qualname__": base.__qualname__,
        "__doc__": base.__doc__,
        "_original_class": base,
        "_wrapping": wrapping,
        "apply": framework().untraced(Distributed.apply),
        "apply_gradients": framework().untraced(Distributed.apply_gradients),
    }
    kind = type(base.__name__, (Distributed, base), members)
    package, registered, name = keras.saving.get_registered_name(base).partition(">")
    if registered:
        for one in (kind, base):  # Both are saved under this name, and the last one is loaded.
            keras.saving.register_keras_serializable(package, name)(one)
    object.__setattr__(optimizer, "__class__", kind)


def wrapping_of(optimizer: Any) -> Wrapping | None:
    """The wrapping for a copy of this optimizer; None if it is not distributed."""
    return type(optimizer)._wrapping if isinstance(optimizer, Distributed) else None


def plain_copy(original: Any, memo: dict[int, Any]) -> Any:
    """What ``copy.deepcopy`` makes of an object without ``__deepcopy__``."""
    return copy._reconstruct(original, memo, *original.__reduce_ex__(4))  # type: ignore[attr-defined]


_Base: Any = object
"""Stands for the class of a Keras optimizer, which ``distribute`` fills in."""


class Distributed(_Base):  # type: ignore[misc]
    """Methods that replace those of an optimizer.

    Attributes:
        gossip: exchanges the weights. A copy has none until it trains: one rank alone may make it.
        built: Keras's.
    """

    gossip: VariablesGossip
    built: bool
    _original_class: Any
    _wrapping: Wrapping
    _loss: Any = None

    @property
    def _gossip_adapter(self) -> VariablesTraining:
        return training_of(self.gossip)

    def apply(self, grads: Sequence[Any], trainable_variables: Any = None, **more: Any) -> Any:
        """Update variables with averaged gradients, then exchange them with other nodes."""
        own = super().apply
        return self._step_together(lambda g, v: own(g, v, **more), grads, trainable_variables)

    def apply_gradients(self, grads_and_vars: Iterable[Any], *args: Any, **more: Any) -> Any:
        """The same for pairs; an optimizer's own ``apply_gradients`` need not call ``apply``."""
        own = super().apply_gradients
        grads, variables = zip(*grads_and_vars, strict=True)
        return self._step_together(
            lambda g, v: own(list(zip(g, v, strict=True)), *args, **more), grads, variables
        )

    def _step_together(self, update: Callable[..., Any], grads: Any, variables: Any) -> Any:
        """One step, around the optimizer's own ``update`` of gradients and variables."""
        copy_without_job = not hasattr(self, "gossip") and not session.is_initialized()
        if stepping.get() is self or copy_without_job:
            return update(grads, variables)
        with step_of(self):
            variables = self._ready(variables)
            grads, variables = self._gossip_adapter.filled(grads, variables)
            rate = self._rate()  # of this step; a schedule changes it with the number of steps
            # The "gradient" of a scale of float8 is its next value, and stays this rank's own.
            places = [
                i
                for i, v in enumerate(variables)
                if grads[i] is not None and not getattr(v, "overwrite_with_gradient", False)
            ]
            trained = [variables[i] for i in places]
            averaged = self._averaged([grads[i] for i in places], trained, rate)
            for i, gradient in zip(places, averaged, strict=True):
                grads[i] = gradient
            result = update(grads, variables)
            if (passes := passes_of(self)) == 1:
                self._exchange(trained, rate)
            else:
                updated = keras.ops.equal(self._iterations % passes, 0)
                keras.ops.cond(updated, lambda: self._exchange(trained, rate), lambda: None)
            return result

    def _averaged(self, grads: list[Any], variables: list[Any], rate: list[Any]) -> Any:
        """The gradients for Keras; of several passes the last one brings the average of all."""
        if not grads:  # Keras says what is wrong.
            return grads
        # Methods that compute with gradients, and Keras's sums, need them without the loss's scale.
        passes, scale = passes_of(self), self.loss_scale_factor or 1
        if passes == scale == 1:
            return self._gossip_adapter.average(grads, variables, *rate)
        if passes == 1:
            means = self._gossip_adapter.average(
                [keras.ops.divide(g, scale) for g in grads], variables, *rate
            )
            return [keras.ops.multiply(g, scale) for g in means]
        dense = [framework().of_kind(DENSE, g, v) for g, v in zip(grads, variables, strict=True)]
        sums = [self._accumulated_gradients[self._get_variable_index(v)] for v in variables]

        def of_all_passes() -> list[Any]:
            means = [(s + g / scale) / passes for g, s in zip(dense, sums, strict=True)]
            for one in sums:
                one.assign(keras.ops.zeros_like(one))
            means = self._gossip_adapter.average(means, variables, *rate)
            return [g * (passes * scale) for g in means]

        last = keras.ops.equal((self._iterations + 1) % passes, 0)
        return keras.ops.cond(last, of_all_passes, lambda: dense)

    def _exchange(self, variables: list[Any], rate: list[Any]) -> None:
        """Run the round that is due after an update of these variables with this learning rate."""
        loss, self._loss = self._loss, None
        if not self._gossip_adapter.active:
            return
        if loss is not None:
            loss = self._gossip_adapter.framework.average_number(loss, self._gossip_adapter.how)
        self._gossip_adapter.exchange(*rate, *([] if loss is None else [loss]))
        if WEIGHTS in self.gossip.method.writes:
            constrain(variables)

    def _rate(self) -> list[Any]:
        """The learning rate, if the method needs it; else nothing."""
        needed = self.gossip.method.needs_rate or self.gossip.method.needs_loss
        return [keras.ops.convert_to_tensor(self.learning_rate)] if needed else []

    def scale_loss(self, loss: Any) -> Any:
        """Keras's ``scale_loss``, the only method that is given the loss."""
        if self._wrapping.method.needs_loss:
            object.__setattr__(self, "_loss", loss)
        return super().scale_loss(loss)

    # Before the first step ------------------------------------------------------------------------

    def enter_job(self) -> None:
        """Get a gossip in the running job, if there is none yet; all ranks must call."""
        current, wrapping = session.current(), self._wrapping
        if hasattr(self, "gossip") and self._gossip_adapter.model.session is current:
            return
        training = VariablesTraining(current, framework(), wrapping)
        training.optimizer = weakref.ref(self)
        with step_of(self):
            refuse_overwriting(self, training)
        # Keras would track and save what an ordinary assignment gives an optimizer.
        object.__setattr__(self, "gossip", front_of(training))

    def begin(self) -> None:
        """Give the gossip its variables, if it does not have them yet."""
        self.enter_job()
        variables = self._trainable_variables
        if not all(self.gossip.trains(v) for v in variables):
            _refuse_inside_another(self)
            with step_of(self):  # Once it is built, an optimizer shows more.
                refuse_overwriting(self, self._gossip_adapter)
            named = [(name_of(v), v) for v in variables]
            history = history_of(self, self._gossip_adapter.framework, variables)
            copies = copies_of(self) if needs_its_weights_kept(self._gossip_adapter) else []
            self._gossip_adapter.begin(named, blocks_of, history, copies, earlier_blocks_of)

    def _ready(self, variables: Any) -> list[Any]:
        """The variables of an ``apply``, by default all; builds optimizer and gossip if needed.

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
        if not self.built:
            with keras.name_scope(self.name, caller=self):
                self.build(wanted)
            self.built = True
        if not self._trainable_variables:  # A wrapper's ``build`` may build the inner one only.
            keras.optimizers.Optimizer.build(self, wanted)
        self._check_variables_are_known(wanted)
        self.begin()
        return wanted

    # Copies ---------------------------------------------------------------------------------------

    def __reduce__(self) -> Any:
        # Pickle finds a class by its name, and that is the name of the original one.
        make, *rest = super().__reduce__()
        bound = getattr(make, "__self__", None) is type(self)
        return getattr(self._original_class, make.__name__) if bound else make, *rest

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        made = plain_copy(self, memo)
        distribute(made, type(self)._wrapping)
        return made

    # Ways around the average ----------------------------------------------------------------------

    def update_step(self, *args: Any, **kwargs: Any) -> Any:
        """Keras's update of one variable, as a part of ``apply`` only.

        Raises:
            ConfigError: if it is called by itself, as by an optimizer around this one.
        """
        if stepping.get() is None and session.is_initialized():
            raise ConfigError(
                f"update_step of a distributed {type(self).__name__} was called without its apply, "
                "which averages the gradients. If another optimizer wraps this one, distribute the "
                "outer one: hvd.DistributedOptimizer(Wrapper(optimizer))."
            )
        return super().update_step(*args, **kwargs)

    def stateless_apply(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Refused: a round changes the variables themselves.

        Raises:
            ConfigError: says what to do instead.
        """
        raise ConfigError("stateless_apply leaves no variables that nodes could mix: use apply.")

    def register_local_var(self, var: Any) -> None:
        """Refused: the ranks of a node hold equal variables.

        Raises:
            ConfigError: says what to do instead.
        """
        raise ConfigError(
            "register_local_var keeps a variable local to a rank, and a node's ranks must stay "
            "equal: train local variables with an optimizer of their own."
        )


def mark_held(outer: Any, *args: Any, **kwargs: Any) -> None:
    """Note in the optimizers inside one of Keras's own that it hands them their gradients."""
    for inner in getattr(outer, "optimizers", None) or [outer.inner_optimizer]:
        object.__setattr__(inner, "_gossip_hvd_held_by", weakref.ref(outer))


def _refuse_inside_another(optimizer: Any) -> None:
    """Raise if one of Keras's optimizers hands gradients to this one."""
    outer = getattr(optimizer, "_gossip_hvd_held_by", lambda: None)()
    if outer is not None:
        raise ConfigError(
            f"a distributed {type(optimizer).__name__} is inside a {type(outer).__name__} "
            "(model.compile puts it there where the model's policy is mixed_float16): it "
            "would wait for ranks that skip the step. Distribute the outer one, "
            "hvd.DistributedOptimizer(keras.optimizers.LossScaleOptimizer(optimizer)), or "
            "set the policy by keras.config.set_dtype_policy before DistributedOptimizer."
        )
