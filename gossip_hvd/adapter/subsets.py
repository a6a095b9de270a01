"""Says when a model is left to Horovod's optimizer or tape, as when only some ranks train it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gossip_hvd import messages
from gossip_hvd.buffer.blocks import BLOCKS, Segments
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.methods.recipes import BASELINE
from gossip_hvd.settings import setting


def may_hand_to_horovod(options: Mapping[str, Any], segments: Segments) -> bool:
    """Return whether Horovod spans all ranks, and nothing asks for more than Horovod has."""
    is_plain = not options and segments == BLOCKS and setting("RECIPE") is None
    return is_plain and setting("METHOD") in (None, BASELINE) and session.current().scope == "world"


def is_switched_off(options: Mapping[str, Any], segments: Segments) -> bool:
    """Return whether the user has asked for plain Horovod, and it can serve this job."""
    is_asked_for = setting("METHOD") == BASELINE and session.current().emulated is None
    return is_asked_for and may_hand_to_horovod(options, segments)


def tell_of_handing_over(reason: object) -> None:
    """Say once that Horovod's own optimizer or tape serves a script that this library cannot."""
    text = (
        f"Horovod itself averages these gradients, so nothing is accelerated. The cause: {reason}"
    )
    messages.inform(f"left to horovod: {reason}", text, where="rank_0", once=True)


def tell_of_horovods_own(optimizer: object, adapter: str) -> None:
    """Say once that an optimizer of Horovod's own steps, which this library has not made."""
    if not session.current().roster.stays_alone and setting("METHOD") != BASELINE:
        messages.warn(
            "wrapped by horovod",
            f"nothing is accelerated: this {type(optimizer).__name__} was wrapped by horovod "
            f"itself, perhaps inside a library. Wrap it by {adapter}.DistributedOptimizer instead, "
            "or change that library's import of horovod.",
            where="rank_0",
            once=True,
        )


def require_plain_horovod(options: Mapping[str, Any], segments: Segments) -> None:
    """Check that Horovod can average over a process set, given this library's options.

    Raises:
        ConfigError: if there is any such option, or if Horovod sees only this rank's node.
    """
    given = [*options] if segments == BLOCKS else [*options, "segments"]
    if given:
        raise ConfigError(
            f"process_set: Horovod itself averages the gradients of such a set, so it takes no "
            f"{min(given)}. Leave out one of the two; init(node_size=…) chooses the ranks that "
            "average their gradients under gossip."
        )
    if session.current().scope != "world":
        raise ConfigError(
            "process_set: Horovod itself averages the gradients of such a set, and in this job it "
            "sees one node only. Pass horovod_scope='world' to init."
        )
