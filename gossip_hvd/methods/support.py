"""Where a method cannot be used, and why; an empty reason means that it can.

The adapters raise these reasons, and the manual's feature matrix is generated from them.
"""

from __future__ import annotations

from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import MOMENTUM, VARIANCE


def why_no_tape(method: Method) -> str:
    """Why ``DistributedGradientTape``, which sees only gradients, cannot run a method."""
    history = {MOMENTUM, VARIANCE} & {*method.reads, *method.writes}
    if method.needs_rate or method.needs_loss or history:
        return (
            f"method {method.name!r} needs the learning rate, the loss or the optimizer's history, "
            "and a tape sees none of them: use DistributedOptimizer."
        )
    return ""


def why_no_keras_sgd(method: Method) -> str:
    """Why a method, fitted to SGD, cannot run with the SGD of Keras."""
    if MOMENTUM in (*method.writes, *method.reads) and method.needs_rate:
        return (
            f"method {method.name!r} computes with SGD's momentum, and Keras's SGD keeps it "
            "multiplied by the learning rate. Use Adam or AdamW, or PyTorch's own SGD with "
            "gossip_hvd.torch."
        )
    return ""


def why_no_node_loss(method: Method, nodes: int) -> str:
    """Why a method cannot go on with every smaller number of nodes than ``nodes``."""
    for left in range(nodes, 0, -1):
        try:
            method.start(left, 1, 0)
        except ConfigError as error:
            return f"if nodes are lost and {left} remain, {method} cannot continue: {error}"
    return ""
