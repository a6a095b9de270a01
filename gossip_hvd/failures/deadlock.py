"""Finds ranks that wait for each other in different calls: a deadlock, which no wait can end.

Where one rank steps optimizer A then B, and another B then A, each waits in its first exchange for
messages that the other sends only after that. So it is where a rank has no data left, and waits for
all others to average their weights, while they wait for its gradients; or where it waits in
``join`` for their next step, while they wait for it in a collective. Each rank says what it waits
in and what it has begun, so a cycle of such waits is certain as soon as it is seen, however old the
answers are: nobody in it can have gone on.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from gossip_hvd.advice import either, name_of

RETRAINING = "parameters that require gradients"
"""Names the call in which ranks agree on other parameters to train."""

JOINED = "has joined and waits for ranks that still have data"
"""Says of a rank that it waits in ``join`` for the next step of the others."""

AFTER_JOINING = (
    "A rank that has ended its training, in join or at the end of Keras's fit, only follows the "
    "steps of the others. Give all ranks equally many epochs, and let a callback set "
    "model.stop_training on all of them or on none."
)
"""The advice if the others wait for such a rank in another call."""

OWN_DECISION = (
    "A decision by a rank's own loss, or under gossip by its node's weights, can differ between "
    "the ranks (early stopping, ReduceLROnPlateau, skipping a batch): decide by a value that is "
    "averaged over all ranks."
)
"""A cause of ranks that are out of step, for errors."""


@dataclass(frozen=True)
class Waiter:
    """A rank that waits in an exchange of one model, or in another call that ranks make together.

    Attributes:
        key: of the model, or of such calls.
        sequence: number of the exchange or call.
        peers: world ranks, each of which must take part before the wait can end.
        begun: by key, the last exchange or call that this rank has begun.
        text: a sentence that says who waits for whom.
    """

    key: str
    sequence: int
    peers: tuple[int, ...]
    begun: Mapping[str, int]
    text: str = ""

    @classmethod
    def read(cls, said: Mapping[str, Any]) -> Waiter | None:
        """From a rank's answer; None where it does not wait in such a call."""
        key, sequence, peers = said.get("key"), said.get("sequence"), said.get("peers")
        begun = said.get("sequences")
        if said.get("state") != "waiting" or not isinstance(key, str) or not key:
            return None
        if not isinstance(peers, list) or not isinstance(begun, dict):
            return None
        numbers = [sequence, *peers, *begun.values()]
        if not all(isinstance(number, int) for number in numbers):
            return None
        return cls(key, numbers[0], tuple(peers), begun, str(said.get("text", "")))

    def is_blocked_by(self, rank: int, other: Waiter) -> bool:
        """Whether this wait cannot end before that of another rank has ended."""
        begun = other.begun.get(self.key)
        return rank in self.peers and begun is not None and begun < self.sequence


def find_cycle(rank: int, waiters: Mapping[int, Waiter]) -> tuple[int, ...]:
    """A cycle of ranks that block each other in different calls; empty where there is none.

    Args:
        rank: where the cycle begins and ends.
        waiters: ranks that wait, by rank.
    """
    paths: list[tuple[int, ...]] = [(rank,)]
    seen = {rank}
    while paths:
        path = paths.pop(0)
        last = waiters[path[-1]]
        for peer, other in waiters.items():
            if not last.is_blocked_by(peer, other):
                continue
            if peer == rank and len({waiters[one].key for one in path}) > 1:
                return path
            if peer not in seen:
                seen.add(peer)
                paths.append((*path, peer))
    return ()


def sentence(cycle: Sequence[int], waiters: Mapping[int, Waiter]) -> str:
    """What is wrong, on which ranks, and what to do."""
    if not all(_is_model(waiters[rank].key) for rank in cycle):
        texts = "; ".join(waiters[rank].text for rank in cycle)
        joined = either(
            horovod=" A rank in hvd.join() may not follow such a change: give all ranks data for "
            "that step.",
            attach="",
        )
        if RETRAINING in texts:
            advice = (
                "The ranks differ in parameters that they train: freeze, unfreeze and add the same "
                "ones in the same step on all ranks. Let one rank decide, and "
                f"{name_of('hvd.broadcast_object')} it.{joined}"
            )
        elif JOINED in texts:
            advice = f"{AFTER_JOINING} {OWN_DECISION}"
        else:
            advice = (
                "All ranks must take the same steps and make the same calls in the same order: "
                f"look for a rank that has less data, or skips a step. {OWN_DECISION}"
            )
        return (
            f"ranks wait for each other in different calls: {texts}. None of these waits can end. "
            + advice
        )
    waits = [
        f"rank {rank} waits in the step of {_named(waiters[rank].key)} for rank {other}"
        for rank, other in zip(cycle, [*cycle[1:], cycle[0]], strict=True)
    ]
    joined = either(
        horovod=" A node in hvd.join() steps them in the order of backward: that of the last "
        "layers first.",
        attach="",
    )
    return (
        f"ranks step their optimizers in different orders: {', and '.join(waits)}. None of these "
        f"waits can end. Step the optimizers in the same order on every rank.{joined}"
    )


def _is_model(key: str) -> bool:
    return key.rpartition(".")[2].isdecimal()


def _named(key: str) -> str:
    """A model for people: optimizers are numbered in the order in which they are wrapped."""
    return f"optimizer {int(key.rpartition('.')[2]) + 1} ({key})"
