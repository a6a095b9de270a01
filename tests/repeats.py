"""How often a test repeats one check with other random numbers."""

from __future__ import annotations

import os


def repeats(in_a_soak: int) -> int:
    """All of them under ``make soak``, else a quarter."""
    return in_a_soak if os.environ.get("GOSSIP_TESTS") == "soak" else -(-in_a_soak // 4)
