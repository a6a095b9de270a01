"""Lets a program that gets its options from a table of cases gossip, unless they say otherwise."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any


def gossiping(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with Crossover-SGD, if neither they nor a variable choose the method."""
    by_variable = {"GOSSIP_HVD_METHOD", "GOSSIP_HVD_RECIPE"} & os.environ.keys()
    is_chosen = options.get("method") or options.get("recipe") or by_variable
    return {**options} if is_chosen else {**options, "method": "crossover"}
