"""Reads and hashes a random sample of a data set's rows, in a limited time.

Every row is read with the same seed, so random augmentation gives it one value on all machines.
Afterwards all generators are as before, so the program's batches do not change.
"""

from __future__ import annotations

import base64
import io
import itertools
import math
import os
import random
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from time import monotonic
from types import FunctionType, ModuleType
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import DataLoader, IterableDataset, Subset, SubsetRandomSampler

from gossip_hvd import messages
from gossip_hvd.anywhere.data.random_state import RandomState
from gossip_hvd.anywhere.data.row_keys import choose_rows
from gossip_hvd.settings import setting

ROWS_PER_ROOT, FEWEST_WANTED, MOST_WANTED = 12, 1024, 16384
"""Independent samples of 12 √n out of the same n rows have about 144 rows in common."""

SECONDS, ENOUGH_ROWS, SECONDS_IF_SLOW = 3.0, 64, 10.0
"""Reading ends after the first time if it has found so many rows, and else after the second."""

MOST_HASHED, ROWS_OF_STREAM = 2**17, 8
"""The most rows by which a data set is recognized in a later start, and those of a stream."""

MOST_BYTES, MOST_OBJECTS = 2**29, 2**20
"""A larger array, or a longer list of other things than numbers, is known by those rows alone."""

HASH = "the hash of"
"""The names of these hashes begin so."""

FLOATS_OF_ARRAY, DROPPED_BITS = 256, 13
"""So many floats of an array are hashed, without their last bits, which differ by processor."""

SEARCHED_OBJECTS, SEARCHED_ENTRIES = 2000, 64
"""So many objects are searched for a data set's own generators, and no larger list than this."""

ROW = np.dtype([("content", "<u4"), ("key", "u1"), ("position", "u1")])
"""A row of a sample: a hash of its values, and a byte each of its key and of its position."""


class Reading(NamedTuple):
    """A data set, and how the program's loader reads it.

    Attributes:
        dataset: any object; only one with a length and rows by number gives a sample.
        sampler: the loader's sampler or batch sampler, which may select a part of the rows.
        num_workers, worker_init_fn, multiprocessing_context: as in ``DataLoader``.
    """

    dataset: Any
    sampler: Any = None
    num_workers: int = 0
    worker_init_fn: Callable[[int], None] | None = None
    multiprocessing_context: Any = None

    @classmethod
    def of_loader(cls, loader: Any) -> Reading:
        """Return that of a ``DataLoader``; of another loader, one without a data set."""
        if not isinstance(loader, DataLoader):
            return cls(None)
        workers = loader.num_workers, loader.worker_init_fn, loader.multiprocessing_context
        sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        return cls(loader.dataset, sampler, *workers)

    def apply(self, function: Callable[[Any], Any]) -> Any:
        """Call it with the data set, in a worker if the loader has some.

        A file that a data set opens at its first row must not be open when the workers are forked.
        """
        (found,) = DataLoader(
            cast(Any, [self.dataset]),
            batch_size=None,
            collate_fn=function,
            num_workers=min(1, self.num_workers),
            worker_init_fn=self.worker_init_fn,
            multiprocessing_context=self.multiprocessing_context,
            generator=torch.Generator(),
        )
        return found


class RowSample(NamedTuple):
    """A random sample of a data set, as JSON can carry it.

    Attributes:
        length: of the data set.
        encoded: the bytes of ``rows``, in Base64.
    """

    length: int
    encoded: str

    @property
    def rows(self) -> NDArray[Any]:
        """An array of ``ROW``."""
        return np.frombuffer(base64.b64decode(self.encoded), ROW)


def sample_rows(reading: Reading, part_of_time: float = 1.0) -> RowSample | None:
    """Return a sample; None for a stream, and for rows that cannot be read again or be hashed."""
    dataset = reading.dataset
    if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__getitem__"):
        return None
    for sampler in (reading.sampler, getattr(reading.sampler, "sampler", None)):
        if isinstance(sampler, SubsetRandomSampler):
            reading = reading._replace(dataset=Subset(dataset, sampler.indices))
    try:
        return RowSample(*reading.apply(partial(_read_sample, part_of_time)))
    except Exception as error:  # For example, its sampler may use other keys than numbers.
        messages.debug(f"the training data are not compared with other machines': {error!r}")
        return None


def hash_data(readings: Sequence[Reading], seconds: float = math.inf) -> dict[str, object]:
    """Return, by names for messages, what recognizes these data sets in a later start.

    These are hashes of more and more rows, so a start that reads more slowly has some of them.
    """
    found: dict[str, object] = {}
    for number, reading in enumerate(readings if setting("CHECKS") == "on" else ()):
        name = f"data set {number}" if number else "the training data"
        if isinstance(reading.dataset, IterableDataset):
            if (first := hash_stream(reading)) is not None:
                found[f"{HASH} the first rows of {name}"] = f"{first:08x}"
            continue
        try:
            held = _hash_held_rows(reading.dataset)
            hashes = reading.apply(partial(_hash_rows, min(seconds, SECONDS) / len(readings)))
        except Exception as error:
            messages.debug(f"{name} cannot be recognized in a later start: {error!r}")
            continue
        found[f"{HASH} all held rows of {name}"] = f"{held:08x}"
        found[f"the length of {name}"] = len(reading.dataset)
        found |= {f"{HASH} {rows} rows of {name}": f"{one:08x}" for rows, one in hashes}
    return found


def _hash_held_rows(dataset: Any) -> int:
    """Return a hash of the whole arrays, lists and tables of a data set's rows, in any order.

    A correction of a few rows would escape a sample of them.
    """
    hashes = set()
    for part in _parts_of(dataset, only_rows=True):
        is_table = f"{type(part).__module__}.{type(part).__name__}" == "pyarrow.lib.Table"
        for rows in part.columns if is_table else [part]:
            is_array = isinstance(rows, np.ndarray | torch.Tensor) and rows.ndim > 0
            if (is_table or is_array or isinstance(rows, list)) and len(rows) >= len(dataset):
                with suppress(TypeError, ValueError, RuntimeError):  # They are not plain values.
                    hashes.add(_hash_whole(rows))
    return _hash(sorted(hashes))


def _hash_whole(rows: Any, hashed: int = 0) -> int:
    """Continue a CRC with all numbers and texts in these rows; a file may be in another folder."""
    if getattr(rows, "nbytes", 0) > MOST_BYTES:
        return hashed
    if isinstance(rows, torch.Tensor):
        rows = (rows.float() if rows.is_floating_point() else rows).numpy(force=True)
    elif hasattr(rows, "combine_chunks"):  # a column of a table
        rows = rows.to_numpy()
    elif isinstance(rows, Mapping):
        rows = [rows[key] for key in sorted(rows, key=str)]
    elif isinstance(rows, list | tuple) and {*map(type, rows)} <= {int, float}:
        rows = np.asarray(rows)
    if isinstance(rows, np.ndarray) and rows.dtype.kind in "biuf":
        return zlib.crc32((_rounded(rows) if rows.dtype.kind == "f" else rows).tobytes(), hashed)
    if isinstance(rows, list | tuple | np.ndarray):
        for row in rows if len(rows) <= MOST_OBJECTS else ():
            hashed = _hash_whole(row, hashed)
        return hashed
    if isinstance(rows, str):
        return _hash(os.path.basename(rows) if os.path.isabs(rows) else f"{rows}", hashed)
    return _hash(rows, hashed) if isinstance(rows, int | float) else hashed


def _hash_rows(seconds: float, dataset: Any) -> list[tuple[int, int]]:
    length, hashed, hashes, end = len(dataset), 0, [], monotonic() + seconds
    positions = np.random.default_rng(0).choice(length, min(length, MOST_HASHED), replace=False)
    with _restoring_generators(dataset) as seed_generators:

        def hash_first_row() -> int:
            seed_generators()
            return _hash(dataset[0])

        _require_repeatable(dataset, hash_first_row)
        seed_generators()
        for rows, position in enumerate(positions.tolist(), 1):
            hashed = _hash(dataset[position], hashed)
            if rows.bit_count() == 1 or rows == length:
                hashes.append((rows, hashed))
            if monotonic() > end:
                break
    return hashes


def hash_stream(reading: Reading) -> int | None:
    """Return a hash of a stream's first rows; None if it does not yield the same ones again."""
    try:
        return int(reading.apply(_hash_first_rows))
    except Exception as error:
        messages.debug(f"the stream cannot be compared with other machines': {error!r}")
        return None


def some_rows(reading: Reading, count: int) -> list[Any]:
    """Return the first rows of a stream, or evenly spaced ones; later batches do not change.

    Raises:
        ValueError: if the data set cannot be read without changing it.
    """
    return list(reading.apply(partial(_read_some_rows, count)))


def _read_some_rows(count: int, dataset: Any) -> list[Any]:
    rows: list[Any] = []

    def read() -> int:
        with _restoring_generators(dataset) as seed_generators:
            seed_generators()
            if isinstance(dataset, IterableDataset):
                rows[:] = itertools.islice(dataset, count)
            else:
                rows[:] = [dataset[place * len(dataset) // count] for place in range(count)]
        return _hash(rows)

    _require_repeatable(dataset, read)
    return rows


def _hash_first_rows(stream: Any) -> int:
    def hash_rows() -> int:
        with _restoring_generators(stream):
            return _hash([*itertools.islice(stream, ROWS_OF_STREAM)])

    return _require_repeatable(stream, hash_rows)


def _read_sample(part_of_time: float, dataset: Any) -> RowSample:
    length = len(dataset)
    wanted = min(MOST_WANTED, max(FEWEST_WANTED, ROWS_PER_ROOT * math.isqrt(length)))
    positions, keys = choose_rows(dataset, wanted)
    hashes: list[int] = []
    began = monotonic()
    with _restoring_generators(dataset) as seed_generators:

        def hash_row(position: int) -> int:
            seed_generators()
            return _hash(dataset[position])

        _require_repeatable(dataset, partial(hash_row, int(positions[0])))
        for position in positions.tolist():
            hashes.append(hash_row(position))
            limit = SECONDS if len(hashes) >= ENOUGH_ROWS else SECONDS_IF_SLOW
            if monotonic() - began > limit * part_of_time:
                break
    rows = np.zeros(len(hashes), ROW)
    rows["content"] = hashes
    rows["key"] = keys[: len(rows)] % np.uint64(251)
    rows["position"] = positions[: len(rows)] % 251
    return RowSample(length, base64.b64encode(rows.tobytes()).decode())


def _require_repeatable(dataset: Any, hash_row: Callable[[], int]) -> int:
    """Return a row's hash; raise ValueError if it changes, or if the data set counts its reads.

    Such a counter or cursor is set back. A cache changes only at the first read, and stays.
    """
    before = _numbers_in(dataset)
    first = hash_row()
    between = _numbers_in(dataset)
    second = hash_row()
    after = _numbers_in(dataset)
    counters = [key for key in between.keys() & after.keys() if between[key] != after[key]]
    for part in _parts_of(dataset):
        for owner, name in counters:
            if owner == id(part) and (owner, name) in before:
                vars(part)[name] = before[owner, name]
            elif owner == id(part) and hasattr(type(part), name):  # It began with its class's.
                del vars(part)[name]
    if counters or first != second:
        raise ValueError("reading a row changes the data set")
    return first


def _numbers_in(dataset: Any) -> dict[tuple[int, str], float]:
    """Return the numeric attributes of a data set and its parts, by their owner's id and name."""
    return {
        (id(part), name): value
        for part in _parts_of(dataset)
        if not isinstance(part, type | ModuleType)
        for name, value in getattr(part, "__dict__", {}).items()
        if isinstance(value, int | float) and value == value  # NaN would seem to change.
    }


@contextmanager
def _restoring_generators(dataset: Any) -> Iterator[Callable[[], None]]:
    """Yield a function that seeds the global generators, and those that the data set holds."""
    seeders: list[Callable[[], object]] = [
        partial(random.seed, 0),
        partial(np.random.seed, 0),
        partial(torch.default_generator.manual_seed, 0),
    ]

    def seed_generators() -> None:
        for seed in seeders:
            seed()

    with ExitStack() as restore:
        restore.callback(RandomState.current().restore)
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            restore.callback(torch.cuda.set_rng_state, torch.cuda.get_rng_state())
        for part in _parts_of(dataset):
            if isinstance(part, random.Random):
                restore.callback(part.setstate, part.getstate())
                seeders.append(partial(part.seed, 0))
            elif isinstance(part, np.random.RandomState):
                restore.callback(part.set_state, part.get_state())
                seeders.append(partial(part.seed, 0))
            elif isinstance(part, np.random.Generator):
                bits: Any = part.bit_generator
                restore.callback(setattr, bits, "state", bits.state)
                seeders.append(partial(setattr, bits, "state", type(bits)(0).state))
            elif isinstance(part, torch.Generator):
                restore.callback(part.set_state, part.get_state())
                seeders.append(partial(part.manual_seed, 0))
            elif isinstance(part, Iterator) and not isinstance(part, io.IOBase):
                raise ValueError("reading a row may use up an iterator of the data set")
        yield seed_generators


def _parts_of(dataset: Any, *, only_rows: bool = False) -> Iterator[Any]:
    """Yield a data set and the objects that it holds, such as transforms, the nearest first."""
    found = [dataset]
    seen = {id(dataset)}
    for part in itertools.islice(found, SEARCHED_OBJECTS):
        yield part
        is_trained = isinstance(part, torch.nn.Module | torch.optim.Optimizer)
        if isinstance(part, type | ModuleType) or (only_rows and is_trained):
            continue
        held: Any = getattr(part, "__dict__", {}).values()
        if isinstance(part, list | tuple | dict) and len(part) <= SEARCHED_ENTRIES:
            held = part.values() if isinstance(part, dict) else part
        elif isinstance(part, FunctionType) and not only_rows:  # Its closure and its globals
            names = (name for name in part.__code__.co_names if name in part.__globals__)
            held = [part.__globals__[name] for name in names]
            held += [cell.cell_contents for cell in part.__closure__ or ()]
        for one in [*held, getattr(type(part), "__getitem__", None)]:
            if id(one) not in seen and not isinstance(one, str | int | float):
                seen.add(id(one))
                found.append(one)


def _hash(value: Any, hashed: int = 0) -> int:
    """Continue a CRC with all fields of a row; an unknown field may be all that tells it apart."""
    if value is None or isinstance(value, str | bytes | int):
        return zlib.crc32(repr(value).encode(), hashed)
    if isinstance(value, torch.Tensor):
        dense = value.detach().to_dense().cpu()
        return _hash_array((dense.float() if dense.is_floating_point() else dense).numpy(), hashed)
    if isinstance(value, float) or hasattr(value, "__array_interface__"):  # also PIL's images
        return _hash_array(np.asarray(value), hashed)
    if isinstance(value, Mapping):
        value = [value[key] for key in sorted(value, key=str)]
    elif not isinstance(value, list | tuple):
        return _hash(getattr(value, "__dict__", None) or _text_of(value), hashed)
    if value and {*map(type, value)} <= {int, float}:
        return _hash_array(np.asarray(value), hashed)
    for field in value:
        hashed = _hash(field, hashed)
    return hashed


def _text_of(value: Any) -> str:
    """Return the text of a date, a path or the like."""
    kind: Any = type(value)
    if kind.__str__ is object.__str__:
        raise TypeError(f"a row has a {kind.__name__}, which cannot be hashed")
    return f"{value}"


def _hash_array(array: NDArray[Any], hashed: int) -> int:
    flat = array.reshape(-1)
    if flat.dtype.kind == "O":
        return _hash(flat.tolist(), hashed)
    if flat.dtype.kind != "f":
        return zlib.crc32(flat.tobytes(), hashed)
    if len(flat) > FLOATS_OF_ARRAY:  # Padding or zeros must not fill the values that are hashed.
        is_other = flat != flat[-1]
        hashed = zlib.crc32(np.packbits(is_other).tobytes(), hashed)
        flat = np.append(flat[is_other], flat[-1])
        flat = flat[:: len(flat) // FLOATS_OF_ARRAY | 1]  # An odd stride meets all columns.
    return zlib.crc32(_rounded(flat).tobytes(), hashed)


def _rounded(floats: NDArray[Any]) -> NDArray[Any]:
    bits = floats.astype("<f4").view("<u4")
    return (bits + np.uint32(2 ** (DROPPED_BITS - 1))) >> np.uint32(DROPPED_BITS)
