"""The manifest of a checkpoint: which nodes wrote which files, with sizes and digests."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import Any

from gossip_hvd import __version__, json_values
from gossip_hvd.errors import CheckpointError
from gossip_hvd.topology.nodes import Cluster

FORMAT = "gossip_hvd checkpoint"
VERSION = 3
"""Version 3 has sites, and a file for each machine; without sites version 2 is written. In version
1 every tree was in a header, and complex128 had a dtype that safetensors lacks."""

LARGEST = 64_000_000
"""The most bytes of a manifest; real ones have some hundred for each node."""


@dataclass(frozen=True)
class File:
    """One node's file.

    Attributes:
        nbytes: its size.
        sha256: its digest, as 64 hexadecimal digits.
    """

    nbytes: int
    sha256: str


@dataclass(frozen=True)
class Manifest:
    """The list of a checkpoint's files.

    Attributes:
        number: number of the checkpoint; later ones have larger numbers.
        nodes: the world ranks of each node of the job that wrote it.
        files: the file of each of ``writers``.
        machines: if the nodes were sites, the world ranks of each machine.
        run: the number of the first checkpoint of the training that wrote it; 0 if that is unknown.
    """

    number: int
    nodes: tuple[tuple[int, ...], ...]
    files: tuple[File, ...]
    machines: tuple[tuple[int, ...], ...] = ()
    run: int = 0

    @property
    def writers(self) -> tuple[tuple[int, ...], ...]:
        """The world ranks that have written each file."""
        return self.machines or self.nodes

    def same_as(self, cluster: Cluster) -> bool:
        """Whether a job with these nodes and machines can continue exactly."""
        return (self.nodes, self.writers) == (cluster.nodes, cluster.flat.nodes)

    def why_merged(self, cluster: Cluster) -> str:
        """Why a job with these nodes starts from the mean, as the words after the folder."""
        if len(self.nodes) != len(cluster.nodes):
            return f"was written by {len(self.nodes)} nodes, this job has {len(cluster.nodes)}"
        if self.same_as(cluster):
            return "is merged"
        return "was written by nodes of other ranks or machines"

    def text(self) -> bytes:
        """The content of the manifest's file; the same bytes on every node."""
        entries = [
            {"name": file_of(i), "bytes": f.nbytes, "sha256": f.sha256}
            for i, f in enumerate(self.files)
        ]
        content = {
            "format": FORMAT,
            "version": VERSION if self.machines else 2,
            "written_by": f"gossip_hvd {__version__}",
            "number": self.number,
            "run": self.run,
            "nodes": self.nodes,
            **({"machines": self.machines} if self.machines else {}),
            "files": entries,
        }
        return (json.dumps(content, indent=1) + "\n").encode()


def file_of(node: int) -> str:
    """The name of a node's file; a manifest with another name is an error."""
    return f"node{node:04d}.safetensors"


def parse(data: bytes, number: int) -> Manifest:
    """Read the content of a manifest's file.

    Args:
        data: the bytes of the file.
        number: number of the checkpoint that the file belongs to.

    Raises:
        CheckpointError: if it is damaged, or of another checkpoint, version or library.
    """
    try:
        content = json_values.parsed(data)
    except ValueError as error:
        raise CheckpointError(f"its manifest is {error}.") from None
    if not isinstance(content, dict) or content.get("format") != FORMAT:
        raise CheckpointError("its manifest is not that of a gossip_hvd checkpoint.")
    if content.get("version") not in range(1, VERSION + 1):
        raise CheckpointError(
            f"it is of format version {content.get('version')!r:.40}, written by "
            f"{content.get('written_by')!r:.80}; this gossip_hvd reads versions 1 to {VERSION}."
        )
    if content.get("number") != number:
        raise CheckpointError(f"its manifest is that of checkpoint {content.get('number')!r:.40}.")
    try:
        nodes = _nodes(content.get("nodes"))
        machines = _nodes(content.get("machines")) if content["version"] > 2 else ()
        if machines and sum(map(len, machines)) != sum(map(len, nodes)):
            raise ValueError("its machines have other ranks")
    except ValueError as error:
        raise CheckpointError(
            f"its manifest does not list the ranks of its nodes: {error}."
        ) from None
    listed = content.get("files")
    if not isinstance(listed, list) or len(listed) != len(machines or nodes):
        raise CheckpointError("its manifest does not name one file for each node.")
    files = tuple(_file(entry, i) for i, entry in enumerate(listed))
    if type(run := content.get("run", 0)) is not int:
        raise CheckpointError(f"its manifest has the run {run!r:.40}.")
    return Manifest(number, nodes, files, machines, run)


def _nodes(value: Any) -> tuple[tuple[int, ...], ...]:
    nodes = tuple(
        tuple(json_values.whole(rank) for rank in json_values.items(ranks))
        for ranks in json_values.items(value)
    )
    ranks = sorted(rank for node in nodes for rank in node)
    if not ranks or () in nodes or ranks != [*range(len(ranks))]:
        raise ValueError(f"{nodes!r:.80}")
    return nodes


def _file(entry: Any, node: int) -> File:
    try:
        fields = json_values.entries(entry)
        if fields.get("name") != file_of(node):
            raise ValueError(f"{fields.get('name')!r:.40} in place of its name")
        size, digest = (
            json_values.whole(fields.get("bytes")),
            json_values.text(fields.get("sha256")),
        )
        if not re.fullmatch("[0-9a-f]{64}", digest):
            raise ValueError(f"{digest!r:.40} in place of its digest")
    except ValueError as error:
        raise CheckpointError(f"its manifest does not name {file_of(node)}: {error}.") from None
    return File(size, digest)
