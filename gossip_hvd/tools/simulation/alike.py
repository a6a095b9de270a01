"""Finds the nodes that can mix in one call.

A cell ends where a tensor, a share or a message ends, and a method does not know where. So
``apply`` computes each element by itself, and cells of several nodes may be one long cell, if the
call gets equal weights, notes and state for all of them.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods.plan import Stage, Transfer

Place = tuple[str, int]
"""A payload slot and a unit of the stage's grid."""


@dataclass(eq=False)
class Alike:
    """Nodes whose calls of ``apply`` differ in the values only.

    Attributes:
        nodes: their numbers, ascending.
        peers: for each node, those from which it receives, in the order of its plan.
        weights: of the peers.
        gives: how many nodes get this node's values.
    """

    weights: tuple[float, ...]
    gives: int
    nodes: list[int] = field(default_factory=list)
    peers: list[tuple[int, ...]] = field(default_factory=list)

    @cached_property
    def sources(self) -> Array:
        """The peers, of shape (peers, nodes)."""
        return np.array(self.peers, np.intp).reshape(len(self.nodes), -1).T

    @property
    def links(self) -> list[tuple[Array, Array]]:
        """The nodes, and from whom they receive, for each place among the peers."""
        return [(np.array(self.nodes), sources) for sources in self.sources]


def alike(
    stages: Sequence[Stage | None], kinds: Sequence[Hashable], notes: Sequence[Hashable]
) -> dict[Place, list[Alike]]:
    """The groups of every place that is exchanged.

    Args:
        stages: what each node sends and receives; None if nothing.
        kinds: for each node a value that is equal for nodes with equal states.
        notes: for each node the note that it sends.
    """
    found: dict[Place, dict[Hashable, Alike]] = {}
    for node, stage in enumerate(stages):
        for place, (receives, sends) in _by_place(stage).items():
            weights = tuple(t.weight for t in receives)
            given = tuple(t.weight for t in sends)
            heard = tuple(notes[t.peer] for t in receives)
            groups = found.setdefault(place, {})
            key = (kinds[node], notes[node], weights, given, heard)
            group = groups.get(key)
            if group is None:
                group = groups[key] = Alike(weights, len(given))
            group.nodes.append(node)
            group.peers.append(tuple(t.peer for t in receives))
    return {place: list(groups.values()) for place, groups in found.items()}


def _by_place(stage: Stage | None) -> dict[Place, tuple[list[Transfer], list[Transfer]]]:
    """What a node receives and sends of every place."""
    ends: dict[Place, tuple[list[Transfer], list[Transfer]]] = {}
    if stage is not None:
        for way, transfers in enumerate((stage.receives, stage.sends)):
            for transfer in transfers:
                place = transfer.slot, transfer.unit
                if place not in ends:
                    ends[place] = [], []
                ends[place][way].append(transfer)
    return ends
