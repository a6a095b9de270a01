"""The class of a distributed optimizer: average, the optimizer's own update, exchange.

All of it happens around the public methods ``apply`` and ``apply_gradients``. So whatever an
optimizer does with gradients (clip them, check them, hand them to others), it sees averaged ones.

Copies of a model within a process keep its optimizer distributed. Keras copies a model by way of
its config, which names the optimizer's original class. The wrapping travels beside the config. A
file gets only the text of its arguments (``saved_arguments``).
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from gossip_hvd.adapter.variables.front import VariablesGossip, front_of, training_of
from gossip_hvd.adapter.variables.overlap import UpdateRule
from gossip_hvd.adapter.variables.training import VariablesTraining, Wrapping, constrain
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.tensorflow.announcing import announce
from gossip_hvd.tensorflow.keras.arguments import history_of, refuse_distribution
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.checked_steps import check_before_average, checked
from gossip_hvd.tensorflow.keras.local_variables import LocalVariables
from gossip_hvd.tensorflow.keras.merged_state import KerasOptimizerState
from gossip_hvd.tensorflow.keras.names import blocks_of, earlier_blocks_of, name_of
from gossip_hvd.tensorflow.keras.nesting import rate_of
from gossip_hvd.tensorflow.keras.partial_updates import check_update
from gossip_hvd.tensorflow.keras.prediction import update_rule_of
from gossip_hvd.tensorflow.keras.saved_arguments import (
    Texts,
    note_compile_config,
)
from gossip_hvd.tensorflow.keras.skipping import with_shared_overflow
from gossip_hvd.tensorflow.keras.steps import COMPUTING, KEPT, STEPS, Keras3Step, plain_copy
from gossip_hvd.tensorflow.keras.unaveraged import step_of, stepping
from gossip_hvd.tensorflow.keras.versions import ops, version_of
from gossip_hvd.tensorflow.keras.weight_copies import copies_of, refuse_overwriting
from gossip_hvd.tensorflow.keras.xla import defer_step, run_update, split_if_compiled
from gossip_hvd.tensorflow.keras.xla_choice import postpone_choice, save_choice


def distribute(optimizer: Any, wrapping: Wrapping) -> None:
    """Give an optimizer a distributed class, under the name by which Keras saves its own.

    The wrapping belongs to the class, so ``from_config`` makes distributed optimizers too.
    """
    base, version = getattr(optimizer, "_original_class", type(optimizer)), version_of(optimizer)
    step, saving = STEPS[version.major], version.keras.saving
    if not isinstance(wrapping.how.groups, int):  # They list variables that a copy does not have.
        object.__setattr__(optimizer, "_wrapping", wrapping)
        wrapping = replace(wrapping, how=replace(wrapping.how, groups=0))
    members = {
        "__module__": base.__module__,
        "__qualname__": base.__qualname__,
        "__doc__": base.__doc__,
        "_original_class": base,
        "_wrapping": wrapping,
        "apply_gradients": framework().untraced(Distributed.apply_gradients),
    }
    if step is Keras3Step:
        members["apply"] = framework().untraced(Keras3Step.apply)
        members["_expect_step"] = framework().untraced(Distributed._expect_step)
    else:
        members |= {name: framework().untraced(getattr(step, name)) for name in COMPUTING}
        # Keras 2 saves a class under its public name only if it does not inherit this.
        members |= {name: value for name, value in vars(base).items() if "_api_names" in name}
    kind = type(base.__name__, (step, Distributed, base), members)
    package, registered, name = saving.get_registered_name(base).partition(">")
    if registered:
        for one in (kind, base):  # Both are saved under this name, and the last one is loaded.
            saving.register_keras_serializable(package, name)(one)
    object.__setattr__(optimizer, "__class__", kind)


def wrapping_of(optimizer: Any) -> Wrapping | None:
    """The wrapping for a copy of this optimizer; None if it is not distributed."""
    return type(optimizer)._wrapping if isinstance(optimizer, Distributed) else None


def make_ordinary(optimizer: Any) -> None:
    """The inverse of ``distribute``."""
    for name in ("_wrapping", *KEPT):
        vars(optimizer).pop(name, None)
    object.__setattr__(optimizer, "__class__", optimizer._original_class)


_Base: Any = object
"""Stands for the class of a Keras optimizer, which ``distribute`` fills in."""


class Distributed(_Base):  # type: ignore[misc]
    """Methods that replace those of an optimizer; ``steps`` has those of each version of Keras.

    Attributes:
        gossip: exchanges the weights. A copy has none until it trains: one rank alone may make it.
    """

    gossip: VariablesGossip
    _original_class: Any
    _wrapping: Wrapping
    _loss: Any = None

    @property
    def process_set(self) -> Any:
        """Horovod's attribute: the ranks that train with this optimizer."""
        return framework().hvd.global_process_set

    @property
    def _gossip_adapter(self) -> VariablesTraining:
        return training_of(self.gossip)

    @property
    def _local(self) -> LocalVariables:
        # Keras would track and save what an ordinary assignment gives an optimizer.
        local: LocalVariables = self.__dict__.setdefault("_gossip_hvd_local", LocalVariables())
        return local

    @property
    def scale_local_gradients(self) -> bool:
        """Horovod's attribute: whether local gradients are divided by the number of ranks."""
        return self._local.scales

    def apply_gradients(self, grads_and_vars: Iterable[Any], *args: Any, **more: Any) -> Any:
        """Update variables with averaged gradients, then exchange them with other nodes."""
        own = super().apply_gradients
        if not (pairs := list(grads_and_vars)):
            return own(pairs, *args, **more)
        grads, variables = zip(*pairs, strict=True)
        return self._step_together(
            lambda g, v: own(list(zip(g, v, strict=True)), *args, **more), grads, variables
        )

    def _step_together(self, update: Callable[..., Any], grads: Any, variables: Any) -> Any:
        """One step, around the optimizer's own ``update`` of gradients and variables."""
        copy_without_job = not hasattr(self, "gossip") and not session.is_initialized()
        if stepping.get() is self or copy_without_job:
            return update(grads, variables)
        if defer_step(self, update, grads, variables):
            return self._passes_made()  # Keras's ``apply_gradients`` returns this variable.
        with step_of(self):
            variables = self._build_for(variables)
            self.begin()
            check_update(self._gossip_adapter, grads, variables)
            announce(self._gossip_adapter, grads, variables, with_loss=self._loss is not None)
            grads, variables = self._filled(grads, variables)
            rate = self._rate()  # of this step; a schedule changes it with the number of steps
            # The "gradient" of a scale of float8 is its next value, and stays this rank's own.
            places = [
                i
                for i, v in enumerate(variables)
                if grads[i] is not None and not getattr(v, "overwrite_with_gradient", False)
            ]

            trained = [variables[i] for i in places]
            due = check_before_average(self._gossip_adapter, self)

            def with_averaged(averaged: list[Any]) -> Any:
                averaged = with_shared_overflow(self, averaged, trained)
                found = dict(zip(places, averaged, strict=True))
                every = [found.get(i, g) for i, g in enumerate(grads)]
                step = functools.partial(run_update, self, update, every, variables)
                return checked(self._gossip_adapter, self, step, every, variables, grads, due)

            return self._step(with_averaged, [grads[i] for i in places], trained, rate)

    def _filled(self, grads: Any, variables: list[Any]) -> tuple[list[Any], list[Any]]:
        """See ``VariablesTraining.filled``; local variables come last."""
        if not any(variable in self._local for variable in variables):
            return self._gossip_adapter.filled(grads, variables)
        shared, trained, own, local = self._local.split(grads, variables)
        shared, trained = self._gossip_adapter.filled(shared, trained)
        return shared + own, trained + local

    def _average(self, grads: list[Any], variables: list[Any], rate: list[Any]) -> list[Any]:
        """Return the averaged gradients; local ones get the same factor for accumulated passes."""

        def average(shared: list[Any], trained: list[Any]) -> list[Any]:
            return self._gossip_adapter.average(shared, trained, *rate)

        return self._local.averaged(average, grads, variables, self._wrapping.how.factor)

    def _exchange(self, variables: list[Any], rate: list[Any]) -> None:
        """Run the round that is due after an update of these variables with this learning rate."""
        loss, self._loss = self._loss, None
        if not self._gossip_adapter.active:
            return
        if loss is not None:
            loss = self._gossip_adapter.framework.average_number(loss, self._gossip_adapter.how)
        self._gossip_adapter.exchange(*rate, *([] if loss is None else [loss]))
        if WEIGHTS in self._wrapping.method.writes:
            constrain(variables)

    def _update_rule(self) -> UpdateRule:
        return update_rule_of(self)

    def _state_to_merge(self) -> KerasOptimizerState:
        return KerasOptimizerState(self)

    def _expect_step(self) -> None:
        """Let the next backward pass send buckets, since this optimizer will step after it."""
        training = self._gossip_adapter if hasattr(self, "gossip") else None
        if training and training.overlap and not training.model.ended:
            training.overlap.expect_step(self._update_rule)

    def _rate(self) -> list[Any]:
        """The learning rate, if the method needs it; else nothing."""
        needed = self.gossip.method.needs_rate or self.gossip.method.needs_loss
        if not needed:
            return []
        return [0.0 if (rate := rate_of(self)) is None else rate]  # Then only the loss is needed.

    def _last_loss(self) -> Any:
        """That of the node, which counts for a step without data in ``join``."""
        return ops.convert_to_tensor(float(self._gossip_adapter.model.engine.loss or 0))

    def _note_loss(self, loss: Any) -> None:
        if self._wrapping.method.needs_loss:
            object.__setattr__(self, "_loss", loss)

    # Before the first step ------------------------------------------------------------------------

    def enter_job(self) -> None:
        """Get a gossip in the running job, if there is none yet; all ranks must call."""
        current, wrapping = session.current(), self._wrapping
        refuse_distribution()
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
        every = version_of(self).trained(self)
        variables = [v for v in every if v not in self._local]
        if not all(self.gossip.trains(v) for v in variables):
            # A legacy optimizer of Keras 2 takes on more variables at any time. Graphs that were
            # traced before go on with the old gossip.
            if self.gossip.begun and not version_of(self).fixed_variables:
                del self.__dict__["gossip"]
                self.enter_job()
            _refuse_inside_another(self)
            with step_of(self):  # Once it is built, an optimizer shows more.
                refuse_overwriting(self, self._gossip_adapter)
            named = [(name_of(v), v) for v in variables]
            history = history_of(self, self._gossip_adapter.framework, every)
            copies = [
                one for one in copies_of(self, self._gossip_adapter) if one[0] not in self._local
            ]
            self._gossip_adapter.begin(named, blocks_of, history, copies, earlier_blocks_of)

    # Copies ---------------------------------------------------------------------------------------

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        made = self._ordinary_copy(memo)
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

    def register_local_var(self, var: Any) -> None:
        """Let each rank train this variable with its own gradient; call it before the first step.

        Raises:
            ConfigError: if the job may gossip, or has averaged this variable's gradient.
        """
        self.enter_job()
        if self._gossip_adapter.model.traits.may_gossip or self.gossip.trains(var):
            raise ConfigError(
                "register_local_var needs a job that cannot gossip, and must precede the first "
                "step. Name no method, or train local variables with an optimizer of their own."
            )
        self._local.add(var)


def mark_held(outer: Any, *args: Any, **kwargs: Any) -> None:
    """Note in the optimizers inside one of Keras's own that it hands them their gradients."""
    for inner in getattr(outer, "optimizers", None) or [outer.inner_optimizer]:
        object.__setattr__(inner, "_gossip_hvd_held_by", weakref.ref(outer))


def take_over(scaler: Any, *args: Any, **kwargs: Any) -> None:
    """Distribute a new ``LossScaleOptimizer`` of Keras 2 in place of the optimizer inside it.

    Scripts for Horovod scale the distributed optimizer, and so does ``compile``. But gradients
    must be averaged before they are checked for infinities.
    """
    inner = scaler.inner_optimizer
    if not isinstance(inner, Distributed):
        return
    wrapping = inner._wrapping
    moved = {n: v for n, v in vars(inner).items() if n in KEPT}
    make_ordinary(inner)
    distribute(scaler, wrapping)
    vars(scaler).update(moved)
    if "gossip" in moved:
        training_of(scaler.gossip).optimizer = weakref.ref(scaler)
        object.__setattr__(inner, "gossip", scaler.gossip)


def _refuse_inside_another(optimizer: Any) -> None:
    """Raise if one of Keras's optimizers hands gradients to this one."""
    outer = getattr(optimizer, "_gossip_hvd_held_by", lambda: None)()
    if outer is not None:
        raise ConfigError(
            f"a distributed {type(optimizer).__name__} is inside a {type(outer).__name__} "
            "(model.compile puts it there where the model's policy is mixed_float16): it "
            "would wait for ranks that skip the step. Distribute the outer one, "
            "hvd.DistributedOptimizer(keras.optimizers.LossScaleOptimizer(optimizer)), or "
            "set the policy by keras.mixed_precision.set_global_policy before DistributedOptimizer."
        )


class _CompileConfig(dict[str, Any]):
    """The result of ``get_compile_config`` for a model with a distributed optimizer."""

    wrapping: Wrapping

    def __reduce__(self) -> Any:
        return dict, (dict(self),)


def with_wrapping(get_compile_config: Any) -> Any:
    """Keras's method, with a result from which ``compiled_from`` can take the wrapping."""

    @functools.wraps(get_compile_config)
    def method(model: Any) -> Any:
        config = get_compile_config(model)
        if config and (wrapping := wrapping_of(getattr(model, "optimizer", None))):
            config = _CompileConfig(config)
            config.wrapping = wrapping
            save_choice(model, config)
        return config

    return method


def saved_texts(model: Any) -> Texts | None:
    """Return what a file stores of the optimizer's arguments; None if it is not distributed."""
    optimizer = getattr(model, "optimizer", None)
    return optimizer._wrapping.texts if isinstance(optimizer, Distributed) else None


def compiled_from(model: Any, config: Any) -> None:
    """Distribute the optimizer that ``compile_from_config`` has made, as for ``clone_model``."""
    note_compile_config(model, config)
    _pass_on(getattr(config, "wrapping", None), model)


def deep_copy(original: Any) -> Any:
    """``__deepcopy__`` for models, around Keras's own; None if Keras has none."""

    def method(model: Any, memo: dict[int, Any]) -> Any:
        made = (original or plain_copy)(model, memo)
        _pass_on(wrapping_of(getattr(model, "optimizer", None)), made)
        return made

    return method


def _pass_on(wrapping: Wrapping | None, model: Any) -> None:
    if wrapping is not None and getattr(model, "optimizer", None) is not None:
        distribute(model.optimizer, wrapping)
        postpone_choice(model)
        split_if_compiled(model)
