"""Saves and restores checkpoints on all ranks together.

Each rank gives a tree and its tensors. The ranks of a node have mostly equal values; only random
generators, batch norm's statistics and the shares of a method's arrays differ. So a tensor that
several ranks of a node have is written once. All ranks of a node write into one file; its first
rank creates the file, reads it back and renames it. After each stage all ranks compare results: a
full disk on one node is an error on every rank, and the unfinished checkpoint is deleted. Older
checkpoints are deleted only when every rank has read its state from the new one, and only those of
the same training (``trainings``).

If nodes are sites, each machine takes the place of a node here: they need not share a disk.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import astuple, dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from gossip_hvd import messages
from gossip_hvd.checkpoint import folder
from gossip_hvd.checkpoint.content import Content, Tensor, lay_out, parts, read
from gossip_hvd.checkpoint.directories import Directory, compare
from gossip_hvd.checkpoint.folder import Draft, Reader
from gossip_hvd.checkpoint.manifest import File, Manifest, file_of
from gossip_hvd.checkpoint.state_tree import unflatten
from gossip_hvd.checkpoint.trainings import assign, run_of
from gossip_hvd.checkpoint.value_types import COMMON, Kinds
from gossip_hvd.errors import CheckpointError
from gossip_hvd.job.agreement import (
    Gatherer,
    digest,
    gather_values,
    quick_digest,
    require_success,
)
from gossip_hvd.topology.nodes import Cluster

SAVE, RESTORE = "save_checkpoint", "restore"
T = TypeVar("T")


@dataclass(frozen=True)
class Party:
    """The ranks that save or restore together, as this rank sees them.

    Attributes:
        world: all ranks.
        cluster: the nodes.
        siblings: the ranks that write this rank's file.
        has_met: whether the machines have met by address, and so share neither disk nor paths.
    """

    world: Gatherer
    cluster: Cluster
    siblings: Gatherer
    has_met: bool = False

    @property
    def writers(self) -> Cluster:
        """The ranks that write each file: the nodes, or the machines of sites."""
        return self.cluster.flat

    @property
    def node(self) -> int:
        """The number of this rank's file."""
        return self.writers.node_of(self.world.rank)

    @property
    def place(self) -> int:
        """This rank's position in its file."""
        return self.writers.node_rank(self.world.rank)

    @property
    def leads(self) -> bool:
        """Whether this rank is the first of its node."""
        return self.place == 0

    def together(self, what: str, action: Callable[[], T]) -> T:
        """Call ``action`` on every rank; all must call.

        Args:
            what: the user's call, for errors.
            action: may raise an ``OSError`` or a ``CheckpointError``.

        Raises:
            CheckpointError: on every rank, if it failed on one of them.
        """
        failure = ""
        try:
            result = action()
        except OSError as error:
            failure = f"{error.filename or 'the disk'}: {error.strerror or error}."
        except CheckpointError as error:
            failure = str(error)
        require_success(self.world, what, failure)
        return result

    def leaders(self, what: str, action: Callable[[], T]) -> T | None:
        """Call ``action`` on the first rank of each node; all must call. See ``together``."""
        return self.together(what, action if self.leads else lambda: None)


# Saving ----------------------------------------------------------------------------------------


def save(
    party: Party,
    directory: Path,
    content: Callable[[], Content],
    keep: int,
    models: Sequence[object],
) -> Path:
    """Write one checkpoint; all ranks must call.

    Args:
        party: the ranks that save.
        directory: on a disk that all nodes share, or on a disk of each node.
        content: returns what this rank saves; called here, so that all ranks see its errors.
        keep: how many whole checkpoints of this training to keep.
        models: what is trained; see ``trainings``.

    Returns:
        The folder of the new checkpoint.

    Raises:
        CheckpointError: on every rank, if one of them cannot write, could not restore what it has
            written, or names another directory; older checkpoints stay.
    """
    mine, seen = party.together(SAVE, lambda: (content().for_header(), Directory.of(directory)))
    number, ranks = _next_number(party, seen), _gathered(party, mine)
    known = gather_values(party.world, run_of(models, directory), SAVE)  # A new node knows of none.
    run = next((one for one in known if one is not None and one < number), number)
    header, places = party.together(SAVE, lambda: lay_out(ranks))
    draft = Draft(directory, number, party.node)
    pieces = (
        (header.places[name], mine.tensors[i].data) for i, name in places[party.place].items()
    )
    try:
        party.leaders(SAVE, lambda: draft.create(header))
        party.together(SAVE, lambda: draft.write(pieces))
        found = party.leaders(SAVE, draft.finish)
        party.together(SAVE, lambda: _read_back(party, directory, number, mine))
        files = tuple(File(*one) for one in _of_leaders(party, found and astuple(found)))
        machines = party.writers.nodes if party.cluster.machines else ()
        whole = Manifest(number, party.cluster.nodes, files, machines, run)
        party.leaders(SAVE, lambda: draft.commit(whole))
    except CheckpointError:
        # All ranks raise this error together. After any other error, such as an interrupt of one
        # rank, the checkpoint may be complete, and other ranks may be deleting older ones.
        _forget(party, directory, number)
        raise
    assign(models, directory, run)
    _prune(party, directory, run, number, keep)
    return directory / folder.name_of(number)


def _gathered(party: Party, mine: Content) -> list[tuple[str, list[Any]]]:
    """For each rank of this node: its tree as JSON, and its tensors' names, kinds and digests."""
    alone = len(party.writers.nodes[party.node]) == 1
    tensors = [
        [name, t.kind.dtype, t.kind.shape, "" if alone else quick_digest([t.data.data])]
        for name, t in zip(mine.names, mine.tensors, strict=True)
    ]
    # Two messages: the trees are large, and stay text.
    parts = [json.dumps(part).encode() for part in (mine.tree, tensors)]
    trees, lists = (party.siblings.allgather(one, SAVE) for one in parts)
    return [(tree.decode(), json.loads(one)) for tree, one in zip(trees, lists, strict=True)]


def _next_number(party: Party, mine: Directory) -> int:
    """The number of the new checkpoint, after a check that the ranks' directories fit together."""
    every = [Directory(*one) for one in gather_values(party.world, mine, SAVE)]
    if (warning := compare(every, party.cluster, party.has_met)) and party.world.rank == 0:
        messages.warn("checkpoint folders", warning)
    return 1 + max(one.last for one in every)


def _read_back(party: Party, directory: Path, number: int, mine: Content) -> None:
    """Check that this rank could restore what it has written."""
    try:
        with closing(Reader(directory, number, party.node)) as reader:
            mine.require_in(reader, party.place)
    except CheckpointError as error:
        raise CheckpointError(f"this state could not be restored: {error}") from None


def _of_leaders(party: Party, mine: object) -> list[Any]:
    """The values of the first rank of each node."""
    every = gather_values(party.world, mine, SAVE)
    return [every[ranks[0]] for ranks in party.writers.nodes]


def _prune(party: Party, directory: Path, run: int, newest: int, keep: int) -> None:
    """Delete the training's checkpoints before its last ``keep`` that are whole on all nodes."""
    mine = party.leaders(SAVE, lambda: _survey(party, directory, run, newest, keep))
    finished, own, whole = zip(*_of_leaders(party, mine), strict=True)
    kept = set.intersection(*map(set, whole))
    old = {n for its in own for n in its if len(kept) == keep and n < min(kept)}

    def remove() -> None:
        others = set(finished[party.node]) - set(own[party.node])
        for number in folder.numbers(directory):
            is_abandoned = run <= number < newest and not any(number in its for its in finished)
            if is_abandoned or (number in old and number not in others):
                folder.remove(directory, number)

    party.leaders(SAVE, remove)


def _survey(
    party: Party, directory: Path, run: int, newest: int, keep: int
) -> tuple[list[int], list[int], list[int]]:
    """This node's finished checkpoints, those of the training, and its last ``keep`` whole ones."""
    finished = folder.finished(directory)
    own: list[int] = []
    whole: list[int] = []
    for number in (n for n in reversed(finished) if run <= n <= newest):
        with suppress(CheckpointError):
            if folder.read_manifest(directory, number).run != run:
                continue
            own.append(number)
            if len(whole) < keep:
                if number != newest:  # Any other may have been damaged since it was last read.
                    _examined(party, directory, number, ())
                whole.append(number)
    return finished, own, whole


def _forget(party: Party, directory: Path, number: int) -> None:
    """Delete an unfinished checkpoint after an error."""
    if party.leads:
        try:
            folder.remove(directory, number)
        except OSError as error:
            messages.warn(
                "unfinished checkpoint", f"{folder.name_of(number)} stays unfinished: {error}"
            )


# Restoring -------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Prepared:
    """What the machines have found out about a checkpoint while they copied its files.

    Attributes:
        needed: the files that this machine will read; by default its share of them.
        missing: the files that no machine has, and that the mean leaves out.
        refusal: why the checkpoint cannot be used; the same on all ranks.
    """

    needed: Sequence[int] = ()
    missing: tuple[int, ...] = ()
    refusal: str = ""


@dataclass(frozen=True)
class Found:
    """A checkpoint that all nodes can restore.

    Attributes:
        directory: the directory of all checkpoints.
        whole: the checkpoint's manifest.
        missing: the files that no machine has; only if the machines have met by address.
    """

    directory: Path
    whole: Manifest
    missing: tuple[int, ...] = ()

    @property
    def path(self) -> Path:
        """Its folder."""
        return self.directory / folder.name_of(self.whole.number)


def newest(
    party: Party,
    directory: Path,
    prepare: Callable[[int], Prepared] = lambda _: Prepared(),
) -> Found | None:
    """Find the newest checkpoint that is complete on every node; all ranks must call.

    Args:
        party: the ranks.
        directory: of all checkpoints.
        prepare: called before a checkpoint is examined; may say which files this rank needs.

    Returns:
        The checkpoint; None if no save into the directory has ever ended.

    Raises:
        CheckpointError: if there are checkpoints but none is complete; gives a reason for each.
    """
    mine = party.together(RESTORE, lambda: (folder.numbers(directory), folder.finished(directory)))
    every = gather_values(party.world, mine, RESTORE)
    candidates = sorted({n for numbers, _ in every for n in numbers}, reverse=True)
    unfinished = {n for numbers, finished in every for n in numbers if n not in finished}
    refused: list[str] = []
    for number in candidates:
        prepared = prepare(number)
        why = prepared.refusal or _verdict(party, directory, number, prepared.needed)
        if not why:
            for line in refused if party.world.rank == 0 else ():
                messages.warn("refused checkpoint", f"refused {line}")
            manifest = partial(folder.read_manifest, directory, number)
            found = Found(directory, party.together(RESTORE, manifest), prepared.missing)
            if found.missing and party.leads:
                messages.warn(
                    "missing checkpoint files",
                    f"no machine has {', '.join(map(file_of, found.missing))} of {found.path}. "
                    "The mean is that of the other files, and their first rank takes the place of "
                    "rank 0.",
                )
            return found
        refused.append(f"{folder.name_of(number)}: {why}")
    # A gap in the numbers shows that a save has ended, and has pruned.
    if not unfinished == set(candidates) == set(range(len(candidates))):
        raise CheckpointError(
            f"no checkpoint in {directory} is whole. Refused " + " ".join(refused)
        )
    if refused and party.world.rank == 0:
        text = f"the first save into {directory} was never finished, so nothing is restored."
        messages.warn("refused checkpoint", text)
    return None


def _verdict(party: Party, directory: Path, number: int, needed: Sequence[int]) -> str:
    """Why a checkpoint cannot be used; empty if it can."""
    seen, failure = "", ""
    if party.leads:
        try:
            seen = _examined(party, directory, number, needed)
        except CheckpointError as error:
            failure = str(error)
    every = gather_values(party.world, [seen, failure], RESTORE)
    for node, ranks in enumerate(party.writers.nodes):
        if every[ranks[0]][1]:
            kind = "machine" if party.cluster.machines else "node"
            return f"on {kind} {node}, {every[ranks[0]][1]}"
    if len({seen for seen, _ in every if seen}) > 1:
        return "its manifest is not the same on all nodes."
    return ""


def _examined(party: Party, directory: Path, number: int, needed: Sequence[int]) -> str:
    """Check this node's part of the files; returns the digest of the manifest."""
    whole = folder.read_manifest(directory, number)
    nodes, same = len(party.writers.nodes), whole.same_as(party.cluster)
    # A job with other nodes reads all files, so its nodes divide them among themselves.
    share = [party.node] if same else range(party.node, len(whole.files), nodes)
    for node in (node for node in needed or share if node < len(whole.files)):
        folder.verify(directory, whole, node)
    return digest([whole.text()])


def state_of(
    found: Found, node: int, place: int, make: Callable[[Tensor], Any], kinds: Kinds = COMMON
) -> Any:
    """Read the state that one rank has saved.

    Args:
        found: the checkpoint.
        node: the rank's node.
        place: the rank's position in its node.
        make: converts a tensor to the framework's type.
        kinds: how all other values were converted; see ``state_tree``.

    Raises:
        CheckpointError: if the file is damaged.
    """
    reader = Reader(found.directory, found.whole.number, node)
    try:
        tree, names = parts(reader, place)
        # Equal tensors were written once; each is read into memory of its own.
        return unflatten(tree, len(names), lambda i: make(read(reader, names[i])), kinds)
    finally:
        reader.close()
