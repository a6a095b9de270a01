"""Converts a program's state to bytes without pickle; large tensors can be left out."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from struct import Struct
from typing import Any

import numpy as np

from gossip_hvd.checkpoint.content import Content, Tensor
from gossip_hvd.checkpoint.format import Format
from gossip_hvd.checkpoint.tensors import TensorKind
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.job.agreement import digest
from gossip_hvd.serialization.state_tree import unflatten

LARGE = 4096
"""A tensor is large if it has at least this number of bytes."""

HEADER = Struct("<q")
"""The length of the JSON text that follows. After the text come the bytes of the tensors."""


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
        self._large: list[Tensor] = []
        self._own: dict[str, Tensor] = {}

    def inventory(self) -> bytes:
        """See ``Serializer.inventory``; ``load`` takes these tensors from this rank's own state."""
        with suppress(CheckpointError):  # The sender names a value that cannot be sent.
            content = self._form.content([{}, self._get_state()], "state")
            self._own = {key: content.tensors[i] for i, key in _hashes_of(content).items()}
        return " ".join(self._own).encode()

    def serialize(
        self, facts: Mapping[str, Any], known: object, held: bytes = b""
    ) -> tuple[bytes, object]:
        """See ``Serializer.serialize``.

        If the state has a value that cannot be sent, the bytes hold an error message. So only the
        new node fails, and this one continues.
        """
        try:
            content = self._form.content([dict(facts), self._get_state()], "state")
        except CheckpointError as error:
            text = json.dumps({"refused": str(error)}).encode()
            return HEADER.pack(len(text)) + text, None
        tensors = content.tensors
        kinds = [[list(t.kind.shape), t.kind.dtype] for t in tensors]
        large = [kind for kind, t in zip(kinds, tensors, strict=True) if t.data.size >= LARGE]
        complete = large != known
        theirs = set(held.decode().split() if complete else ())
        same = {i: key for i, key in _hashes_of(content).items() if key in theirs} if theirs else {}
        header = {"tree": content.tree, "tensors": kinds, "whole": complete, "same": same}
        text = json.dumps(header).encode()
        sent = [
            t.data.tobytes()
            for i, t in enumerate(tensors)
            if (complete and i not in same) or t.data.size < LARGE
        ]
        return b"".join([HEADER.pack(len(text)), text, *sent]), large

    def load(self, data: bytes) -> dict[str, Any]:
        """See ``Serializer.load``.

        Raises:
            ConfigError: if the sender's state has a value that cannot be sent.
        """
        start = HEADER.size + HEADER.unpack_from(data)[0]
        header = json.loads(data[HEADER.size : start])
        if "refused" in header:
            raise ConfigError(f"{self._purpose}: {header['refused']}")
        earlier, self._large = iter(self._large), []
        tensors = []
        for i, (shape, dtype) in enumerate(header["tensors"]):
            kind = TensorKind(dtype, tuple(shape))
            if kind.nbytes >= LARGE and not header["whole"]:
                tensor = next(earlier)
            elif (key := header["same"].get(f"{i}")) is not None:
                tensor = self._own[key]
            else:
                stop = start + kind.nbytes
                tensor = Tensor(kind, np.frombuffer(data[start:stop], np.uint8).copy())
                start = stop
            tensors.append(tensor)
            if kind.nbytes >= LARGE:
                self._large.append(tensor)
        form = self._form
        facts, state = unflatten(
            header["tree"], len(tensors), lambda i: form.from_saved(tensors[i]), form.kinds
        )
        self._load_state(state)
        return dict(facts)

    def free(self) -> None:
        """See ``Serializer.free``."""
        self._large, self._own = [], {}


def in_common(inventories: Iterable[bytes]) -> bytes:
    """Return the inventory of the tensors that several receivers all have."""
    sets = [set(one.split()) for one in inventories]
    return b" ".join(sorted(set.intersection(*sets))) if sets else b""


def _hashes_of(content: Content) -> dict[int, str]:
    """Return a hash of the place, shape and values of each large tensor, by its number."""
    return {
        i: digest([f"{name} {tensor.kind}".encode(), tensor.data.data])
        for i, (name, tensor) in enumerate(zip(content.names, content.tensors, strict=True))
        if tensor.data.size >= LARGE
    }
