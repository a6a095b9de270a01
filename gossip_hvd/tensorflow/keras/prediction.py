"""Predicts an update by running the optimizer's own code on temporary copies of its variables."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from importlib import import_module
from typing import Any

import keras

from gossip_hvd.adapter.variables.overlap import UpdateRule
from gossip_hvd.adapter.variables.training import backend_variable
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.corrected_rates import (
    corrected_optimizers,
    multiplied_rates,
    read_factor,
)
from gossip_hvd.tensorflow.keras.nesting import rate_of
from gossip_hvd.tensorflow.keras.unaveraged import step_of
from gossip_hvd.tensorflow.keras.versions import is_optimizer, is_stock, version_of
from gossip_hvd.tensorflow.keras.xla import compiled_optimizers

UNPREDICTED = ("Ftrl", "ScheduleFreeAdamW", "MultiOptimizer")
"""Keras's optimizers that do not simply add to the weights, or that hold other optimizers."""


def update_rule_of(optimizer: Any) -> UpdateRule:
    """Describe the next update of a distributed optimizer that is built."""
    scales = is_stock(optimizer) and is_optimizer(optimizer, "LossScaleOptimizer")
    inner = optimizer.inner_optimizer if scales else optimizer
    name, clipnorm = type(inner).__name__, getattr(inner, "global_clipnorm", None)
    unpredictable = ""
    if not is_stock(inner) or name in UNPREDICTED:
        unpredictable = f"steps of {name} are not predicted"
    elif getattr(inner, "use_ema", False) and inner.ema_overwrite_frequency:
        unpredictable = "steps with ema_overwrite_frequency are not predicted"
    passes = getattr(inner, "gradient_accumulation_steps", None) or optimizer._wrapping.passes
    blocked_by = ""
    if passes > 1:
        blocked_by = "the optimizer accumulates gradients"
    elif optimizer in compiled_optimizers:
        blocked_by = "with jit_compile=True all gradients come at once"
    model = optimizer._gossip_adapter.model
    factor = cache(partial(read_factor, model)) if corrected_optimizers(optimizer, model) else None
    return UpdateRule(
        blocked_by=blocked_by,
        unpredictable=unpredictable,
        predict=partial(_predict, inner, factor),
        needs_all_gradients=scales or bool(clipnorm),
        clipnorm=clipnorm,
        loss_scale=getattr(optimizer, "dynamic_scale", None),  # Keras 2 unscales before the step.
        static_scale=getattr(optimizer, "loss_scale_factor", None) or 1,
        rate=partial(rate_of, inner),
    )


def _predict(
    optimizer: Any,
    lr_factor: Callable[[], Any] | None,
    gradients: Sequence[Any],
    variables: Sequence[Any],
) -> list[Any]:
    # An ordinary optimizer with the same variables, whose update of each needs no other one.
    twin = object.__new__(getattr(optimizer, "_original_class", type(optimizer)))
    vars(twin).update(vars(optimizer), global_clipnorm=None, _global_clipnorm=None)
    vars(twin).update(loss_scale_factor=None, use_ema=False, jit_compile=False)
    with step_of(twin), multiplied_rates([twin] if lr_factor else [], lr_factor and lr_factor()):
        if framework().name == "tensorflow":
            return _predict_in_graph(twin, gradients, variables)
        with _copying_scope()(initialize_variables=False) as scope:
            updated = {*map(id, variables)}
            state = (slot for v, slot in version_of(twin).slots(twin) if id(v) in updated)
            scope.copy_together([*variables, *state])
            twin.apply(gradients, variables)
            return [variable.value for variable in variables]


def _predict_in_graph(twin: Any, gradients: Sequence[Any], variables: Sequence[Any]) -> list[Any]:
    """Trace the update as a function, and call it with other variables than it has captured."""
    tf = import_module("tensorflow")

    def update() -> list[Any]:
        version_of(twin).apply(twin, gradients, variables)
        return [backend_variable(variable).read_value() for variable in variables]

    function = tf.function(update, autograph=False).get_concrete_function()
    known = map(backend_variable, (*variables, *version_of(twin).state(twin), *function.variables))
    captured = {id(variable.handle): variable for variable in known}
    copy = import_module("gossip_hvd.tensorflow.variable_memory").temporary_copy
    function.set_external_captures(
        [
            copy(captured[id(tensor)]) if id(tensor) in captured else tensor
            for tensor in function.captured_inputs
        ]
    )
    return list(function())


@cache
def _copying_scope() -> Any:
    """Return a ``StatelessScope`` for PyTorch, on which optimizers change values in place."""

    class CopyingScope(keras.StatelessScope):  # type: ignore[misc]
        def copy_together(self, values: Sequence[Any]) -> None:
            """Copy the variables among these now, by one operation in place of one for each."""
            variables = {id(one): one for one in values if isinstance(one, keras.Variable)}.values()
            copies_of = import_module("gossip_hvd.torch.keras_backend.tensor_lists").copies_of
            for pair in zip(variables, copies_of([one._value for one in variables]), strict=True):
                self.add_update(pair)

        def get_current_value(self, variable: Any) -> Any:
            if id(variable) not in self.state_mapping:
                self.add_update((variable, variable._value.detach().clone()))
            return self.state_mapping[id(variable)]

    return CopyingScope
