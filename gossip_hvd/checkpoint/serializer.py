"""Streams a program's state to another rank without pickle; large tensors can be left out.

A stream is a series of messages. Each is ``HEADER``, a JSON text, and bytes of tensors. Only the
first has a text, which describes the whole state, and it has all small tensors. The large ones
follow in their order. They are read when a message is asked for, so the sender holds no copy of
its state. The receiver holds one, which it loads when it is complete.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from struct import Struct
from typing import Any, NamedTuple

import numpy as np

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.pieces import pieces_of
from gossip_hvd.checkpoint.content import Tensor
from gossip_hvd.checkpoint.format import Format
from gossip_hvd.checkpoint.state_tree import flatten, unflatten
from gossip_hvd.checkpoint.tensors import ITEMSIZE, TensorKind
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.job.agreement import digest

LARGE = 4096
"""A tensor is large if it has at least this number of bytes."""

HEADER = Struct("<q")
"""The length of the JSON text that follows. After the text come the bytes of the tensors."""

READS_IN_PIECE = 16
"""A tensor is read in parts that are so many times smaller than ``buffer.pieces.PIECE``."""


class _Entry(NamedTuple):
    """A tensor of a state, on its device, with its place such as ``"state/model/weight"``."""

    name: str
    kind: TensorKind
    tensor: Any

    @property
    def key(self) -> str:
        """Equal on two ranks if place, shape and dtype are."""
        return digest([f"{self.name} {self.kind}".encode()])


class OutgoingState:
    """The messages of one state; see ``job.context.StateStream``."""

    def __init__(
        self, form: Format, first: bytes, entries: Iterable[_Entry], large: object
    ) -> None:
        self._form = form
        self._first = first
        self._entries = deque(entries)
        self._group_left = 0
        self._reads: Iterator[Bytes] = iter(())
        self.large = large
        self.total = len(first) + sum(entry.kind.nbytes for entry in self._entries)
        self.done = 0

    @property
    def may_pause(self) -> bool:
        """Whether the program may change its state before the next message is read."""
        return not self._group_left

    def read(self, size: int) -> bytes:
        """Return the next message, of about this size; after the last one, an empty one."""
        if not self.done:
            self.done = len(self._first)
            return self._first
        start = self.done
        continues_group = not self.may_pause
        parts = []
        while self.done < min(self.total, start + size):
            if not self._group_left:
                self._begin_group()
            part = next(self._reads)
            parts.append(part.data)
            self.done += part.size
            self._group_left -= part.size
            if continues_group and self.may_pause:
                break
        return b"".join([HEADER.pack(0), *parts]) if parts else b""

    def _begin_group(self) -> None:
        """Take the next tensors that are valid only together, such as the two moments of Adam."""
        group = [self._entries.popleft()]
        name = self._form.group_of(group[0].name)
        while self._entries and self._form.group_of(self._entries[0].name) == name:
            group.append(self._entries.popleft())
        self._group_left = sum(entry.kind.nbytes for entry in group)
        self._reads = (part for entry in group for part in _parts_of(self._form, entry))


def _parts_of(form: Format, entry: _Entry) -> Iterator[Bytes]:
    for index in pieces_of(entry.kind.shape, READS_IN_PIECE * ITEMSIZE[entry.kind.dtype]):
        yield form.to_saved(entry.tensor[index] if index else entry.tensor, entry.name).data


class StateSerializer:
    """Converts the state of a program to bytes, and loads it; see ``job.context.Serializer``.

    Args:
        form: of the framework's tensors.
        get_state: returns the program's state.
        load_state: loads such a state into the program.
        purpose: begins the error for a value that cannot be sent.
    """

    def __init__(
        self,
        form: Format,
        get_state: Callable[[], Any],
        load_state: Callable[[Any], None],
        purpose: str = "this node cannot join with the state of the others",
    ) -> None:
        self._form, self._get_state, self._load_state = form, get_state, load_state
        self._purpose = purpose
        self._own: dict[str, Any] = {}  # by key, the tensors of this rank's own state
        self._tree: Any = None
        self._tensors: list[Any] = []  # of the state that arrives, or that has arrived last
        self._large: list[Any] = []
        self._unfilled: deque[Bytes] = deque()
        self.total = 0
        self.done = 0

    # The sender ------------------------------------------------------------------------------

    def stream(self, facts: Mapping[str, Any], known: object, held: bytes = b"") -> OutgoingState:
        """See ``Serializer.stream``.

        If the state has a value that cannot be sent, the stream holds an error message. So only the
        new node fails, and this one continues.
        """
        try:
            tree, entries = self._flatten(facts)
        except CheckpointError as error:
            return OutgoingState(self._form, _message({"refused": str(error)}, []), [], None)
        large = [entry.kind for entry in entries if entry.kind.nbytes >= LARGE]
        is_whole = large != known
        theirs = dict(token.split(":") for token in held.decode().split())
        same, small, later = {}, [], []
        for i, entry in enumerate(entries):
            if entry.kind.nbytes >= LARGE and not is_whole:
                continue
            if self._is_held(entry, theirs):
                same[i] = entry.key
            elif entry.kind.nbytes < LARGE:
                small.append(self._form.to_saved(entry.tensor, entry.name).data)
            else:
                later.append(entry)
        kinds = [[entry.kind.dtype, entry.kind.shape] for entry in entries]
        header = {"tree": tree, "tensors": kinds, "whole": is_whole, "same": same}
        return OutgoingState(self._form, _message(header, small), later, large)

    def serialize(
        self, facts: Mapping[str, Any], known: object, held: bytes = b""
    ) -> tuple[bytes, object]:
        """Return a whole stream as one message, and its ``large``; for a small state."""
        stream = self.stream(facts, known, held)
        first = stream.read(stream.total)
        return first + stream.read(stream.total)[HEADER.size :], stream.large

    def _flatten(self, facts: Mapping[str, Any]) -> tuple[Any, list[_Entry]]:
        form = self._form
        tree, named = flatten([dict(facts), self._get_state()], form.tensors, "state", form.kinds)
        entries = [
            _Entry(one.name, form.kind_of(one.tensor, one.name), one.tensor) for one in named
        ]
        return tree, entries

    def _is_held(self, entry: _Entry, theirs: Mapping[str, str]) -> bool:
        """Whether the receiver keeps its own tensor: it is equal, or one of them has no values."""
        their_hash = theirs.get(entry.key)
        if their_hash == "" or not self._form.has_values(entry.tensor):
            return True
        return their_hash is not None and their_hash == self._form.digest_of(entry.tensor)

    # The receiver ----------------------------------------------------------------------------

    def inventory(self) -> bytes:
        """See ``Serializer.inventory``; ``load`` takes these tensors from this rank's own state."""
        entries: list[_Entry] = []
        with suppress(CheckpointError):  # The sender names a value that cannot be sent.
            _, entries = self._flatten({})
        self._own = {entry.key: entry.tensor for entry in entries}
        tokens = []
        for entry in entries:
            if not self._form.has_values(entry.tensor):
                tokens.append(f"{entry.key}:")
            elif entry.kind.nbytes >= LARGE:
                tokens.append(f"{entry.key}:{self._form.digest_of(entry.tensor)}")
        return " ".join(tokens).encode()

    def load(self, message: bytes) -> dict[str, Any] | None:
        """See ``Serializer.load``.

        Raises:
            ConfigError: if the sender's state has a value that cannot be sent.
        """
        start = HEADER.size + HEADER.unpack_from(message)[0]
        if start > HEADER.size:
            self._begin(json.loads(message[HEADER.size : start]))
        data = np.frombuffer(message, np.uint8)[start:]
        self.done += data.size
        while data.size:
            room = self._unfilled.popleft()
            count = min(room.size, data.size)
            room[:count] = data[:count]
            data = data[count:]
            if count < room.size:
                self._unfilled.appendleft(room[count:])
        if self._unfilled:
            return None
        facts, state = unflatten(self._tree, len(self._tensors), self._tensor, self._form.kinds)
        self._load_state(state)
        return dict(facts)

    def _begin(self, header: dict[str, Any]) -> None:
        """Make room for the tensors of a new state; an unfinished one is dropped."""
        if "refused" in header:
            raise ConfigError(f"{self._purpose}: {header['refused']}")
        earlier = iter([] if header["whole"] else self._large)
        self._tree = header["tree"]
        self._tensors = []
        self._large = []
        rooms = []
        for i, (dtype, shape) in enumerate(header["tensors"]):
            kind = TensorKind(dtype, tuple(shape))
            if kind.nbytes >= LARGE and not header["whole"]:
                tensor = next(earlier)
            elif (key := header["same"].get(f"{i}")) is not None:
                tensor = self._own_tensor(key, kind)
            else:
                tensor = Tensor(kind, np.empty(kind.nbytes, np.uint8))
                rooms.append(tensor.data)
            self._tensors.append(tensor)
            if kind.nbytes >= LARGE:
                self._large.append(tensor)
        rooms.sort(key=lambda room: room.size >= LARGE)
        self._unfilled = deque(room for room in rooms if room.size)
        self.total = sum(room.size for room in rooms)
        self.done = 0

    def _own_tensor(self, key: str, kind: TensorKind) -> Any:
        if key not in self._own:
            raise ConfigError(
                f"{self._purpose}: a tensor of shape {kind.shape} is on the sender's device meta, "
                "which cannot be sent, and this rank has no such tensor of its own."
            )
        return self._own[key]

    def _tensor(self, number: int) -> Any:
        tensor = self._tensors[number]
        return self._form.from_saved(tensor) if isinstance(tensor, Tensor) else tensor

    def free(self) -> None:
        """See ``Serializer.free``."""
        self._own = {}
        self._tensors = []
        self._large = []
        self._unfilled.clear()


def _message(header: Mapping[str, Any], tensors: Iterable[Bytes]) -> bytes:
    text = json.dumps(header).encode()
    return b"".join([HEADER.pack(len(text)), text, *(tensor.data for tensor in tensors)])


def in_common(inventories: Iterable[bytes]) -> bytes:
    """Return the inventory of the tensors that several receivers all have."""
    sets = [set(one.split()) for one in inventories]
    return b" ".join(sorted(set.intersection(*sets))) if sets else b""
