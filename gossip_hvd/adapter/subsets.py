"""A model that only the ranks of a process set train is left to Horovod's optimizer or tape."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gossip_hvd.buffer.blocks import BLOCKS, Segments
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session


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
