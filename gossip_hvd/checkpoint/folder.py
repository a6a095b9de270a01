"""Reads and writes checkpoints on one rank's disk; a crash never leaves half of one that is used.

Each file is written under a temporary name, synced to the disk and renamed, and then its folder is
synced. The manifest is written last: a checkpoint without one was never finished. Files have fixed
names inside the directory, links are not followed, and only their owner may read them.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import re
import stat
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import numpy as np

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.checkpoint import manifest, tensors
from gossip_hvd.checkpoint.manifest import Manifest, file_of
from gossip_hvd.checkpoint.tensors import Header, Place
from gossip_hvd.errors import CheckpointError

MANIFEST = "manifest.json"
DRAFT = ".draft"
OURS = re.compile(r"(manifest\.json|node\d{4,}\.safetensors)(\.node\d{4,})?(\.draft)?")
PIECE = 1 << 24
"""Most bytes that are written, read or hashed in one call."""


def name_of(number: int) -> str:
    """The folder of checkpoint ``number``."""
    return f"checkpoint-{number:06d}"


def numbers(directory: Path) -> list[int]:
    """The numbers of all checkpoints in a directory, finished or not, oldest first."""
    if not directory.exists():
        return []
    found = (re.fullmatch(r"checkpoint-(\d{6,15})", entry.name) for entry in directory.iterdir())
    known = [int(match[1]) for match in found if match]
    return sorted(n for n in known if os.path.lexists(directory / name_of(n)))


# Writing ---------------------------------------------------------------------------------------


class Draft:
    """One node's file of a checkpoint while it is written.

    Args:
        directory: the directory of all checkpoints.
        number: number of this checkpoint.
        node: number of the node.
    """

    def __init__(self, directory: Path, number: int, node: int) -> None:
        self._directory, self._node = directory, node
        self._folder = directory / name_of(number)
        self._name = file_of(node)

    def create(self, header: Header) -> None:
        """Create the file with its full size, and write its header."""
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._folder.mkdir(mode=0o700, exist_ok=True)
        with _opened(self._folder) as folder, _created(folder, self._name + DRAFT) as file:
            # A full disk is an error here, before the first tensor is written.
            os.posix_fallocate(file, 0, header.nbytes)
            _write(file, np.frombuffer(header.data, np.uint8), 0)
            os.fsync(file)

    def write(self, pieces: Iterator[tuple[Place, Bytes]]) -> None:
        """Write one rank's tensors; the ranks of a node may write at the same time."""
        with (
            _opened(self._folder) as folder,
            _file(folder, self._name + DRAFT, os.O_WRONLY) as file,
        ):
            for place, data in pieces:
                _write(file, data, place.start)
            os.fsync(file)

    def finish(self) -> manifest.File:
        """Read the file back, and give it its final name; returns its size and digest."""
        with _opened(self._folder) as folder:
            with _file(folder, self._name + DRAFT, os.O_RDONLY) as file:
                found = manifest.File(os.fstat(file).st_size, _digest(file))
            _rename(folder, self._name + DRAFT, self._name)
        _sync(self._directory)
        return found

    def commit(self, whole: Manifest) -> None:
        """Write the manifest, which makes the checkpoint a finished one."""
        # If nodes share a disk, each writes the same manifest, and the last one stays.
        draft = f"{MANIFEST}.node{self._node:04d}{DRAFT}"
        text = whole.text()
        manifest.parse(text, whole.number)  # What cannot be read is not written.
        data = np.frombuffer(text, np.uint8)
        with _opened(self._folder) as folder:
            with _created(folder, draft) as file:
                _write(file, data, 0)
                os.fsync(file)
            _rename(folder, draft, MANIFEST)
        _sync(self._directory)


class Copy:
    """A file of a finished checkpoint on its way to another disk, piece by piece.

    Args:
        directory: the directory of all checkpoints.
        number: number of the checkpoint.
        node: whose file it is.
        writer: tells apart those who copy it to the same disk.
    """

    def __init__(self, directory: Path, number: int, node: int, writer: int) -> None:
        self._directory, self._number, self._name = directory, number, file_of(node)
        self._folder = directory / name_of(number)
        self._draft = f"{self._name}.node{writer:04d}{DRAFT}"
        self._original, self._begun = (directory, number, node), False

    def extents(self, size: int) -> list[tuple[int, int]]:
        """Start and length of the original's pieces, which begin where its tensors do."""
        starts = {0}
        with suppress(CheckpointError), closing(Reader(*self._original)) as reader:
            starts |= {place.start for place in reader.header.places.values()}
        bounds = itertools.pairwise([*sorted(start for start in starts if start < size), size])
        return [
            (at, min(PIECE, stop - at)) for one, stop in bounds for at in range(one, stop, PIECE)
        ]

    def read(self, start: int, length: int) -> Bytes:
        """A piece of the original; what a damaged file lacks is left to its digest."""
        with _readable(self._directory, self._number, self._name) as file:
            found = _read(file, start, max(0, min(length, os.fstat(file).st_size - start)))
        return np.pad(found, (0, length - found.size))

    def write(self, pieces: Iterable[tuple[int, Bytes]]) -> None:
        """Add pieces to the copy, each at its start."""
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._folder.mkdir(mode=0o700, exist_ok=True)
        flags, self._begun = os.O_WRONLY | os.O_CREAT | (0 if self._begun else os.O_TRUNC), True
        with _opened(self._folder) as folder, _file(folder, self._draft, flags, 0o600) as file:
            for start, piece in pieces:
                _write(file, piece, start)
            os.fsync(file)

    def finish(self) -> None:
        """Give the copy its final name."""
        with _opened(self._folder) as folder:
            _rename(folder, self._draft, self._name)


def remove(directory: Path, number: int) -> None:
    """Delete a checkpoint, its manifest first; other files in its folder stay, and so does it."""
    path = directory / name_of(number)
    if not path.is_dir() or path.is_symlink():
        return
    with suppress(FileNotFoundError), _opened(path) as folder:
        ours = [name for name in os.listdir(folder) if OURS.fullmatch(name)]
        for name in sorted(ours):  # "manifest.json" comes before "node…"
            with suppress(FileNotFoundError):
                os.unlink(name, dir_fd=folder)
            if name == MANIFEST:
                os.fsync(folder)
    # Another node on the same disk may delete the same checkpoint at the same time.
    with suppress(OSError):
        path.rmdir()


def finished(directory: Path) -> list[int]:
    """The numbers of all checkpoints in a directory that have a manifest, oldest first."""
    return [n for n in numbers(directory) if os.path.lexists(directory / name_of(n) / MANIFEST)]


# Reading ---------------------------------------------------------------------------------------


def read_manifest(directory: Path, number: int) -> Manifest:
    """Read the manifest of a checkpoint.

    Raises:
        CheckpointError: if it is missing, damaged, or of another library.
    """
    with _readable(directory, number, MANIFEST) as file:
        size = os.fstat(file).st_size
        if size > manifest.LARGEST:
            raise CheckpointError(f"its manifest has {size} bytes.")
        return manifest.parse(_read(file, 0, size).tobytes(), number)


def verify(directory: Path, whole: Manifest, node: int) -> None:
    """Read a node's whole file, and compare its size and digest with the manifest.

    Raises:
        CheckpointError: if the file is missing or differs.
    """
    expected = whole.files[node]
    with _readable(directory, whole.number, file_of(node)) as file:
        size = os.fstat(file).st_size
        if size != expected.nbytes:
            raise CheckpointError(
                f"{file_of(node)} has {size} bytes, and its manifest says {expected.nbytes}."
            )
        if _digest(file) != expected.sha256:
            raise CheckpointError(f"{file_of(node)} is damaged: its manifest has another digest.")


class Reader:
    """One node's file, open for reading until ``close``."""

    def __init__(self, directory: Path, number: int, node: int) -> None:
        with _readable(directory, number, file_of(node)) as file:
            size = os.fstat(file).st_size
            length = tensors.header_length(_read(file, 0, min(8, size)).tobytes(), size)
            self.header = tensors.parse(_read(file, 0, length).tobytes(), size)
            self._file = os.dup(file)

    def read(self, name: str) -> Bytes:
        """A tensor's bytes."""
        place = self.header.places[name]
        return _read(self._file, place.start, place.kind.nbytes)

    def close(self) -> None:
        """Close the file."""
        os.close(self._file)


@contextmanager
def _readable(directory: Path, number: int, name: str) -> Iterator[int]:
    """Open a file of a checkpoint; an ``OSError`` becomes a ``CheckpointError``."""
    try:
        with _opened(directory / name_of(number)) as folder, _file(folder, name, os.O_RDONLY) as f:
            yield f
    except OSError as error:
        missing = isinstance(error, FileNotFoundError)
        hint = ": it was never finished" if missing and name == MANIFEST else ""
        raise CheckpointError(f"{name} cannot be read ({error.strerror}){hint}.") from None


# The operating system --------------------------------------------------------------------------


@contextmanager
def _opened(folder: Path) -> Iterator[int]:
    """Open a folder, which must not be a link."""
    number = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        yield number
    finally:
        os.close(number)


@contextmanager
def _file(folder: int, name: str, flags: int, mode: int = 0) -> Iterator[int]:
    """Open a regular file in a folder; not a link, a pipe or a device."""
    safe = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
    number = os.open(name, flags | safe, mode, dir_fd=folder)
    try:
        if not stat.S_ISREG(os.fstat(number).st_mode):
            raise OSError(0, "not a regular file", name)
        yield number
    finally:
        os.close(number)


@contextmanager
def _created(folder: int, name: str) -> Iterator[int]:
    with suppress(FileNotFoundError):
        os.unlink(name, dir_fd=folder)
    with _file(folder, name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600) as file:
        yield file


def _write(file: int, data: Bytes, start: int) -> None:
    rest = data.data
    while rest:
        done = os.pwrite(file, rest[:PIECE], start)
        rest, start = rest[done:], start + done


def _read(file: int, start: int, nbytes: int) -> Bytes:
    found = np.empty(nbytes, np.uint8)
    rest = found.data
    while rest:
        done = os.preadv(file, [rest[:PIECE]], start)
        if not done:
            raise CheckpointError("a file has become shorter while it was read.")
        rest, start = rest[done:], start + done
    return found


def _digest(file: int) -> str:
    digest, piece, start = hashlib.sha256(), memoryview(bytearray(PIECE)), 0
    while done := os.preadv(file, [piece], start):
        digest.update(piece[:done])
        start += done
    return digest.hexdigest()


def _rename(folder: int, old: str, new: str) -> None:
    os.rename(old, new, src_dir_fd=folder, dst_dir_fd=folder)
    os.fsync(folder)


def _sync(directory: Path) -> None:
    """Sync a directory's entries to the disk; the directory itself may be a link."""
    number = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(number)
    finally:
        os.close(number)
