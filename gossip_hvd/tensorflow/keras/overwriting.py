"""Refuses optimizers whose step overwrites what was mixed.

Most optimizers add to a weight. Ftrl and optimizers with master weights compute it from a state of
their own, which is not exchanged, so nodes would never agree. Those that go on from the mixed
weight may hold copies too: see ``weight_copies``.
"""

from __future__ import annotations

from typing import Any

from gossip_hvd.adapter.variables import VariablesTraining
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.rehearsal import overwrites
from gossip_hvd.tensorflow.keras.versions import is_optimizer, is_stock, version_of
from gossip_hvd.tensorflow.keras.weight_copies import lists_of_copies


def refuse_overwriting(optimizer: Any, training: VariablesTraining) -> None:
    """Raise if the optimizer would undo this gossip's rounds.

    Raises:
        ConfigError: names the optimizer and a way out.
    """
    if not needs_its_weights_kept(training):
        return
    method = training.model.method
    for one in nested(optimizer):
        if _overwrites(one):
            raise ConfigError(
                f"the optimizer {type(one).__name__} computes the weights from a state of its own, "
                f"as with master weights: each step would overwrite what {method.name!r} "
                "has mixed, and the nodes would never agree. Use method='allreduce', or an "
                "optimizer that adds to the weights. Under the policies mixed_float16 and "
                "mixed_bfloat16 Keras needs no master weights."
            )
        if lists_of_copies(one) and training.owner == "tape":
            raise ConfigError(
                f"the optimizer {type(one).__name__} pulls the weights towards copies of its own, "
                "which a tape cannot mix, and the nodes would never agree. Use "
                "hvd.DistributedOptimizer with an ordinary tape, or method='allreduce'."
            )


def needs_its_weights_kept(training: VariablesTraining) -> bool:
    """Whether nodes agree only over several rounds, each going on from the one before."""
    nodes, method = training.model.session.most_nodes, training.model.method
    timing = training.model.options.timing
    ends_with_the_mean = nodes == 2 and method.averages_a_pair and timing == "atc"
    if ends_with_the_mean and training.optimizer() is not None:  # A tape mixes before the step.
        return False
    return nodes != 1 and method.needs.exchanges and WEIGHTS in method.writes


def _overwrites(optimizer: Any) -> bool:
    if is_optimizer(optimizer, "Ftrl"):
        return True
    if is_stock(optimizer):
        return False
    if _steps_on_copies(optimizer):
        return True
    # Some optimizers keep master weights only for narrow dtypes.
    return not framework().tracing() and any(
        overwrites(optimizer, dtype) for dtype in ("float32", "bfloat16")
    )


def _steps_on_copies(optimizer: Any) -> bool:
    """Whether an optimizer inside it was built for other variables than the model's."""
    own, *inner = (set(map(framework().key, version_of(o).trained(o))) for o in nested(optimizer))
    return bool(own) and not all(keys <= own for keys in inner)
