"""LARS for Keras 3, with the rule and the defaults of ``gossip_hvd.torch.large_batch``.

local = trust · ‖w‖ / (‖g‖ + decay · ‖w‖ + ε)      for kernels; otherwise local = 1, decay = 0
v ← μ v + local · γ (g + decay · w) ;   w ← w − v
"""

from __future__ import annotations

from typing import Any

import keras
from keras import ops

MOMENTUM, DECAY, TRUST, EPSILON = 0.96, 5e-5, 0.0025, 1e-9


class LARS(keras.optimizers.Optimizer):
    """As in Crossover-SGD, the decay follows the rate, and is whole at ``highest_rate``."""

    def __init__(self, learning_rate: Any, highest_rate: float, **options: Any) -> None:
        super().__init__(learning_rate=learning_rate, **options)
        self.highest_rate = highest_rate

    def build(self, variables: list[Any]) -> None:
        super().build(variables)
        self.velocities = [self.add_variable_from_reference(one, "velocity") for one in variables]

    def update_step(self, gradient: Any, variable: Any, learning_rate: Any) -> None:
        local = 1.0
        if len(variable.shape) > 1:
            decay = DECAY * learning_rate / self.highest_rate
            w_norm, g_norm = (ops.sqrt(ops.sum(ops.square(one))) for one in (variable, gradient))
            scaled = TRUST * w_norm / (g_norm + decay * w_norm + EPSILON)
            local = ops.where((w_norm > 0) & (g_norm > 0), scaled, 1.0)
            gradient = gradient + decay * variable
        velocity = self.velocities[self._get_variable_index(variable)]
        self.assign(velocity, MOMENTUM * velocity + local * learning_rate * gradient)
        self.assign_sub(variable, velocity)

    def get_config(self) -> dict[str, Any]:
        return super().get_config() | {"highest_rate": self.highest_rate}
