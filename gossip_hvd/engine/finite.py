"""Prevents a NaN or an infinity in one node's values from spreading to other nodes.

- ``"raise"`` checks each cell after it is mixed, and ends the job with an error that names the node
  from which the value came.
- ``"skip"`` checks what was sent and received before it is mixed. If one of two nodes has sent a
  value that is not finite, both keep their cells as they are, since both see the same two messages.
  Exchanges must be mutual, w_ij = w_ji: then i gives j as much less as j gives i, and the sum over
  the nodes stays the same. With other exchanges (a random circular shift, push-sum) it would
  change, and an exact mean has no pairs; there ``"skip"`` raises an error.
- ``"ignore"`` checks nothing.

Gradients are never checked. Under a loss scaler they overflow from time to time; after the average
they do so on all nodes, and the step is skipped.

Cost: one more pass over the cell while it is in the cache, unless the loop that mixes it looks.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import numpy as np

from gossip_hvd.buffer import mixing
from gossip_hvd.buffer.mixing import Array, name_of
from gossip_hvd.errors import ConfigError, NotFiniteError, PlanError
from gossip_hvd.methods.plan import GRADIENTS, Stage, Transfer

log = logging.getLogger("gossip_hvd")

NAN_POLICIES = ("raise", "skip", "ignore")

Arrived = Sequence[tuple[Transfer, Array]]

EXPONENT = {"float16": 0x7C00, "bfloat16": 0x7F80}
"""The bits of a 16-bit float that are all 1 where it is not finite."""


def policy_of(policy: str, slot: str) -> str:
    """The policy for one payload slot."""
    return "ignore" if slot == GRADIENTS else policy


def finite(values: Array) -> bool:
    """Whether no element is a NaN or an infinity; 1-D floats of any size."""
    if mixing.fit(values):
        return mixing.run("finite", (), values)
    if (bits := EXPONENT.get(name_of(values.dtype))) is not None:
        return not bool(np.any((values.view(np.uint16) & bits) == bits))
    with np.errstate(over="ignore", invalid="ignore"):
        square = np.dot(values, values)
    # Large values overflow in their squares.
    return bool(np.isfinite(square)) or bool(np.isfinite(values).all())


def healthy(where: str, stage: Stage, sent: Array, arrived: Arrived) -> Arrived:
    """The values that may be mixed under ``"skip"``.

    Args:
        where: rank, node and round, for errors.
        stage: of the round.
        sent: this node's values as they went out.
        arrived: the peers'.

    Raises:
        ConfigError: if the stage is not a mutual exchange.
    """
    if stage.rule != "mix" or _ends(stage.sends) != _ends(stage.receives):
        raise ConfigError(
            f"{where}: nan_policy='skip' needs mutual exchanges, in which two nodes give each "
            "other equal weights, and no exact mean; this round is not such. Use "
            "nan_policy='raise', or a method with equal weights both ways, such as gossip with "
            "topology='random_matching'."
        )
    if not finite(sent):
        _tell(where, -1)
        return ()
    return [one for one in arrived if finite(one[1]) or _tell(where, one[0].peer)]


def refusal(where: str, node: int, sent: Array, arrived: Arrived) -> NotFiniteError:
    """The error of ``"raise"``; names the node whose values are not finite.

    Args:
        where: rank, node, round and segment.
        node: this rank's.
        sent: this node's values as they went out, or as they are now.
        arrived: the peers'.
    """
    guilty = [t.peer for t, values in arrived if not finite(values)] or [node]
    return NotFiniteError(
        f"{where}: values of node {guilty[0]} are not finite (NaN or infinite), and would spread "
        "to all nodes. Look at its data, loss and learning rate; nan_policy='skip' leaves such "
        "values out, nan_policy='ignore' does not look."
    )


def too_large(where: str, wire_dtype: str | None) -> PlanError:
    """The error for a finite value that the wire would round to infinity."""
    return PlanError(
        f"{where}: a value is too large for wire_dtype={wire_dtype!r}. Use "
        "wire_dtype='bfloat16', or None."
    )


def _tell(where: str, peer: int) -> bool:
    """Warn, once for each node, that its values are left out; returns False."""
    if peer not in _told:
        _told.add(peer)
        whose = f"values of node {peer}" if peer >= 0 else "this node's own values"
        log.warning("gossip_hvd: %s: %s are not finite and are left out.", where, whose)
    return False


_told: set[int] = set()


def _ends(transfers: Sequence[Transfer]) -> list[tuple[int, str, int, float]]:
    return sorted((t.peer, t.slot, t.unit, t.weight) for t in transfers)
