"""The warnings of merges that leave rank-local parameters alone, in all frameworks.

A parameter is rank-local if a plain optimizer trains it, in a model whose other parameters a
distributed one trains: an embedding table or an expert of which each rank has its own.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from gossip_hvd import messages
from gossip_hvd.advice import either
from gossip_hvd.job.context import Session

NAMED = 3
"""The most parameters that a warning names."""


def listed(names: Iterable[str]) -> str:
    """The first names, and how many more there are."""
    names = sorted(names)
    more = f" and {len(names) - NAMED} more" if len(names) > NAMED else ""
    return ", ".join(map(repr, names[:NAMED])) + more


def warn_of_not_restored(names: Sequence[str], saved_ranks: int, ranks: int) -> None:
    """Warn that a restore leaves out these rank-local parameters, if the number of ranks is new."""
    if names and saved_ranks != ranks:
        messages.warn(
            "local parameters not restored",
            f"restore leaves out {listed(names)}, and the state of its optimizer: each of "
            f"{saved_ranks} ranks has trained it apart, so a mean would destroy it, and this job "
            f"has {ranks}. It keeps its present values. To load it, restore with as many ranks.",
        )


def warn_of_local(current: Session, call: str, digests: Sequence[Mapping[str, str]]) -> None:
    """Warn once in a job of those rank-local parameters that differ between ranks.

    Args:
        current: the running session.
        call: the function that merges.
        digests: for every rank, the hashes of its local parameters by name.
    """
    names = set[str]().union(*digests)
    differing = [name for name in names if len({one.get(name) for one in digests}) > 1]
    if differing and current.reports is not None and current.world.rank == 0:
        distribute = either(
            horovod="wrap that optimizer in DistributedOptimizer", attach="attach that optimizer"
        )
        messages.warn(
            "local parameters",
            f"{call} leaves {listed(differing)} as each rank has trained it: its optimizer is not "
            "distributed, so it counts as local to a rank, like a sharded embedding table. If it "
            f"is a replica, {distribute}, or call {call} with that layer alone.",
            where="job",
        )
