"""Saves the recorded events of every message, from which a step can be drawn."""

from __future__ import annotations

from collections import deque
from typing import Any


def keep_all_events(gossip: Any) -> None:
    """Keep all events from now on, instead of the last few thousand."""
    gossip.engine.ctx.record.events = deque()


def recorded_events(gossip: Any) -> dict[str, Any]:
    """The events, and the positions of the cells that they name."""
    ctx = gossip.engine.ctx
    return {
        "events": [tuple(event) for event in ctx.record.events],
        "cells": [[cell.start, cell.stop, cell.unit] for cell in ctx.grid("segments").cells],
    }
