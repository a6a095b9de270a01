"""Checks that all ranks name a directory that they can name again after a restart.

If each rank makes a name of its own, from its clock or its working directory, every save works, and
no directory holds a whole checkpoint. Only nodes that are meant to have directories of their own
may differ: by their number or their host's name, or because they have saved there before.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from gossip_hvd.advice import name_of
from gossip_hvd.checkpoint import folder
from gossip_hvd.errors import CheckpointError
from gossip_hvd.topology.nodes import Cluster

NUMBER = re.compile(r"(\d+(?:[-_:.]\d+)*)")
"""A number in a path; a date or a time of day is one number."""


def located(directory: str | Path) -> Path:
    """A directory as the user means it: ``~`` is the home."""
    return Path(os.path.expanduser(directory))


class Directory(NamedTuple):
    """The directory of all checkpoints, as one rank sees it.

    Attributes:
        path: absolute.
        target: the same without links.
        host: the short name of the rank's machine.
        last: the largest number of a checkpoint in it, finished or not; -1 if there is none.
        used: whether it holds a finished checkpoint.
    """

    path: str
    target: str
    host: str
    last: int
    used: bool

    @classmethod
    def of(cls, path: Path) -> Directory:
        """Look at a directory, which need not exist."""
        host = socket.gethostname().partition(".")[0]
        last, used = max(folder.numbers(path), default=-1), bool(folder.finished(path))
        return cls(os.path.abspath(path), os.path.realpath(path), host, last, used)

    def differs_from(self, other: Directory) -> bool:
        """Whether the names differ, with and without links."""
        return self.path != other.path and self.target != other.target


def compare(every: Sequence[Directory], cluster: Cluster, own_paths: bool = False) -> str:
    """Compare the directories of all ranks; with ``own_paths``, only within each machine.

    Returns:
        A warning if the nodes begin to save in directories of their own; otherwise nothing.

    Raises:
        CheckpointError: if they differ by accident; names two of them.
    """
    for ranks in cluster.flat.nodes:
        if difference := _difference(every, ranks):
            raise _refused(difference)
    leaders = [ranks[0] for ranks in cluster.flat.nodes]
    difference = _difference(every, leaders)
    if own_paths or not difference or all(every[rank].used for rank in leaders):
        return ""
    if not _named_by_node([every[rank] for rank in leaders], leaders, cluster):
        raise _refused(difference)
    return (
        f"{difference}, so no directory holds a whole checkpoint. To restore, each node must name "
        "its own again."
    )


def _difference(every: Sequence[Directory], ranks: Sequence[int]) -> str:
    """Which two of these ranks name different directories; empty if none do."""
    first = every[ranks[0]]
    for rank in ranks:
        if every[rank].differs_from(first):
            return f"rank {ranks[0]} saves in {first.path} and rank {rank} in {every[rank].path}"
    return ""


def _named_by_node(
    directories: Sequence[Directory], leaders: Sequence[int], cluster: Cluster
) -> bool:
    """Whether the nodes' paths differ only in their numbers, first ranks or hosts."""
    numbers = [list(range(len(leaders))), list(leaders), [*map(cluster.node_of, leaders)]]

    def fits(parts: Sequence[str]) -> bool:
        return len(set(parts)) == 1 or [int(p) for p in parts if p.isdecimal()] in numbers

    rows = [NUMBER.split(one.path) for one in directories]
    by_number = len(set(map(len, rows))) == 1 and all(map(fits, zip(*rows, strict=True)))
    return by_number or all(_named_by_host(directories[0], one) for one in directories)


def _named_by_host(first: Directory, other: Directory) -> bool:
    """Whether two paths differ only in their hosts, whose names may be in what they share too."""
    either = f"(?:{re.escape(first.host)}|{re.escape(other.host)})"
    pattern = either.join(map(re.escape, first.path.split(first.host)))
    return re.fullmatch(pattern, other.path) is not None


def _refused(difference: str) -> CheckpointError:
    return CheckpointError(
        f"{difference}, so no directory would hold a whole checkpoint. Give all ranks one absolute "
        f"path, for example by {name_of('hvd.broadcast_object')}(directory). On each host it may "
        "be a link to a local disk."
    )
