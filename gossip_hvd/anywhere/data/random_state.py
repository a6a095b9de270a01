"""Gives all machines the same random order of data, and each its own dropout and noise.

Python, NumPy and PyTorch each have one global generator, from which a program draws both. So the
generators are switched: loaders draw from a state that all machines have agreed on, and each pass
from a seed of its own.
"""

from __future__ import annotations

import base64
import json
import random
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from gossip_hvd.anywhere.rendezvous.run_seed import has_seed_of_run


@dataclass(frozen=True)
class RandomState:
    """The states of the global generators on the CPU, and of further ones of PyTorch."""

    python: tuple[Any, ...]
    numpy: tuple[Any, ...]
    pytorch: tuple[bytes, ...]

    @classmethod
    def current(cls, generators: Sequence[torch.Generator] = ()) -> RandomState:
        """Return the present states."""
        legacy: Any = np.random.get_state()
        name, keys, *rest = legacy
        states = (one.get_state() for one in (torch.default_generator, *generators))
        of_torch = tuple(state.numpy().tobytes() for state in states)
        return cls(random.getstate(), (name, tuple(keys.tolist()), *rest), of_torch)

    def restore(self, generators: Sequence[torch.Generator] = ()) -> None:
        """Put the generators into these states."""
        random.setstate(self.python)
        np.random.set_state(self.numpy)
        for one, state in zip((torch.default_generator, *generators), self.pytorch, strict=False):
            one.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))

    def to_text(self) -> str:
        """Return a text for a message or a checkpoint."""
        plain = json.dumps([self.python, self.numpy, [state.hex() for state in self.pytorch]])
        return base64.b64encode(zlib.compress(plain.encode())).decode()

    @classmethod
    def from_text(cls, text: str) -> RandomState:
        """Read the result of ``to_text``."""
        python, numpy, of_torch = json.loads(zlib.decompress(base64.b64decode(text)))
        return cls(
            (python[0], tuple(python[1]), python[2]),
            (numpy[0], tuple(numpy[1]), *numpy[2:]),
            tuple(map(bytes.fromhex, of_torch)),
        )


class LoaderRandomness:
    """What a loader draws from during an epoch, whatever else the program draws meanwhile.

    It begins with the global state at its first use. Whenever the loader has drawn, the program
    goes on from there, as it would alone.
    """

    def __init__(self) -> None:
        self._state: RandomState | None = None

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Within it the global generators are the loader's."""
        of_program = RandomState.current()
        before = self._state or of_program
        before.restore()
        try:
            yield
        finally:
            self._state = RandomState.current()
            if self._state == before:
                of_program.restore()


def noise_key(local_rank: int) -> tuple[int, int]:
    """Return a key that differs between a machine's ranks unless the program seeds them alike.

    ``run`` seeds all ranks alike, and without it those of an unseeded program would differ.
    """
    return torch.initial_seed(), local_rank if has_seed_of_run() else 0


def seed_noise(*key: object) -> None:
    """Seed the generators of NumPy and PyTorch, also those of GPUs, by a hash of these values."""
    seed = zlib.crc32(repr(key).encode())
    np.random.seed(seed)
    torch.manual_seed(seed)


@contextmanager
def seeded(*key: object) -> Iterator[None]:
    """Seed all global generators within it; afterwards those on the CPU go on as before."""
    before = RandomState.current()
    seed_noise(*key)
    random.seed(repr(key))
    try:
        yield
    finally:
        before.restore()


def generators_of(loader: Any) -> list[torch.Generator]:
    """Return the generators that a loader and its samplers have of their own."""
    found = [getattr(loader, "generator", None)]
    for name in ("sampler", "batch_sampler"):
        if (sampler := getattr(loader, name, None)) is not None:
            found += generators_of(sampler)
    return [one for one in found if isinstance(one, torch.Generator) and one.device.type == "cpu"]
