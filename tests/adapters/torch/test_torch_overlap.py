"""Samples of two data sets show whether they overlap, also if these are large, slow or random."""

from __future__ import annotations

import itertools
import random

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, IterableDataset, Subset

from gossip_hvd.anywhere.data import row_sample
from gossip_hvd.anywhere.data.overlap import LARGE, common_fraction
from gossip_hvd.anywhere.data.random_state import RandomState
from gossip_hvd.anywhere.data.row_sample import Reading, sample_rows

MILLION = 1_000_000


class Clock:
    """Only the reading of rows takes time."""

    now = 0.0


@pytest.fixture(autouse=True)
def virtual_time(monkeypatch):
    Clock.now = 0.0
    monkeypatch.setattr(row_sample, "monotonic", lambda: Clock.now)


class Opaque(Dataset):
    """It has no attribute that tells its rows apart."""

    def __init__(self, values, seconds=0.0):
        self.read = values.__getitem__
        self.length = len(values)
        self.seconds = seconds

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        Clock.now += self.seconds
        return int(self.read(index))


class Files(Opaque):
    def __init__(self, values, folder, names=None):
        super().__init__(values, seconds=0.03)
        self.samples = [(f"{folder}/{n}.jpg", 0) for n in (values if names is None else names)]


def fraction(first, second, **options):
    return common_fraction(sample_rows(Reading(first)), sample_rows(Reading(second)), **options)


def split(seed, length, part=0.8):
    return np.random.RandomState(seed).permutation(length)[: int(part * length)]


@pytest.mark.parametrize("length", [40, 5000, MILLION])
def test_splits_with_two_seeds_overlap_and_two_halves_do_not(length):
    assert 0.6 < fraction(Opaque(split(0, length)), Opaque(split(1, length))) <= 1
    assert fraction(Opaque(range(0, length, 2)), Opaque(range(1, length, 2))) == 0


def test_a_tenth_of_common_rows_is_no_large_overlap():
    assert 0 < fraction(*(Opaque(split(seed, 100_000, 0.1)) for seed in (0, 1))) < LARGE


@pytest.mark.parametrize("seconds", [0.03, 0.5])
def test_a_split_of_a_million_slow_rows_is_found_in_limited_time(seconds):
    whole = ConcatDataset([Opaque(range(n, MILLION, 2), seconds) for n in (0, 1)])
    assert fraction(Subset(whole, split(0, MILLION)), Subset(whole, split(1, MILLION))) > 0.5
    assert Clock.now < 2 * (3.1 if seconds < 0.1 else 11)


@pytest.mark.parametrize("missing", [0, MILLION // 3, MILLION - 1])
def test_a_slow_copy_that_lacks_one_row_is_found(missing):
    rows = np.arange(MILLION)
    assert fraction(Opaque(rows, 0.03), Opaque(np.delete(rows, missing), 0.03)) > LARGE


def test_file_names_choose_the_rows_but_prove_nothing():
    first, second = split(0, 100_000), split(1, 100_000)
    assert fraction(Files(first, "/a"), Files(second, "/b")) > 0.6
    assert fraction(Files(first, "/a"), Files(first + 100_000, "/a", names=first)) == 0


def test_more_rows_than_have_keys():
    assert fraction(Opaque(range(10**10), 0.03), Opaque(range(10**10 - 5), 0.03)) > 0.9


@pytest.mark.parametrize("length", [100, 1000, 30_000])
def test_own_data_with_many_duplicates_do_not_overlap(length):
    generator = np.random.RandomState(length)
    draws = [lambda: generator.zipf(1.2, length)]
    for values in (2, length // 10, length // 2, length, 3 * length):
        draws.append(lambda values=values: generator.randint(values, size=length))
    for draw in draws:
        assert fraction(Opaque(draw()), Opaque(draw())) < LARGE
    assert fraction(Opaque(draws[4]()), Opaque(draws[4]()[: length // 5])) < LARGE


def test_blank_rows_do_not_hide_an_older_copy():
    rows = np.arange(1000) * (np.arange(1000) % 4 == 0)
    assert fraction(Opaque(rows), Opaque(rows[1:])) > 0.9


def test_shared_data_may_be_equal_but_not_in_another_order():
    rows = split(0, 3000) % 2000
    assert fraction(Opaque(rows), Opaque(rows, 0.03), ignores_same_position=True) == 0
    assert fraction(Opaque(rows), Opaque(rows[::-1]), ignores_same_position=True) > 0.7


class Noise:
    def __init__(self):
        self.own = np.random.default_rng(), random.Random(), np.random.RandomState()
        self.of_torch = torch.Generator()

    def __call__(self):
        drawn = [one.random() for one in (*self.own, random, np.random)]
        return sum(drawn) + torch.rand(300) + torch.rand((), generator=self.of_torch)


class Augmented(Opaque):
    def __init__(self, values):
        super().__init__(values)
        self.transforms = [Noise()]

    def __getitem__(self, index):
        return {"image": self.transforms[0]() + super().__getitem__(index), "label": index}


def test_random_rows_are_compared_and_no_generator_moves():
    data = Augmented(range(100))
    (noise,) = data.transforms

    def states():
        of_numpy = noise.own[0].bit_generator.state, noise.own[2].get_state()[1].tolist()
        return RandomState.current([noise.of_torch]), noise.own[1].getstate(), of_numpy

    other, own = Augmented(range(99)), Augmented(range(100, 200))
    before = states()
    assert fraction(data, other) == 1
    assert fraction(data, own) == 0
    assert states() == before


def test_floats_may_round_differently_and_sparse_rows_differ():
    rows = torch.randn(200, 1000, generator=torch.Generator().manual_seed(0))
    assert fraction(rows, rows[1:] * (1 + 1e-7)) > 0.8
    one_hot = [(row, number % 100) for number, row in enumerate(torch.eye(200, 5000))]
    assert fraction(one_hot[:100], one_hot[100:]) == 0


def test_data_that_reading_would_use_up_or_that_cannot_be_hashed_give_no_sample():
    class Stream(IterableDataset):
        def __iter__(self):
            raise AssertionError

    class Consuming(Opaque):
        def __getitem__(self, _):
            return next(self.source)

    consuming = Consuming(range(100))
    consuming.source = itertools.count()
    unknown = [(object(), number) for number in range(100)]
    for data in (Stream(), consuming, unknown, {"a": 1}, [], None):
        assert sample_rows(Reading(data)) is None
    assert next(consuming.source) == 0


@pytest.mark.parametrize("reads_per_row", [1, 100])
def test_a_data_set_that_counts_its_reads_stays_as_it_was(reads_per_row):
    class Cursor(Opaque):
        reads = 0

        def __getitem__(self, index):
            self.reads += 1
            return index, self.reads // reads_per_row

    cursor = Cursor(range(100))
    for reads in range(2):
        assert sample_rows(Reading(Subset(cursor, range(50)))) is None
        assert cursor.reads == reads
        cursor[0]


@pytest.mark.extended
@pytest.mark.slow
def test_slow_tables_of_hugging_face_are_sampled_by_their_indices_or_names():
    datasets = pytest.importorskip("datasets")

    def decode(rows):
        Clock.now += 0.03
        return rows

    def part(columns, seed):
        return datasets.Dataset.from_dict(columns).train_test_split(0.2, seed=seed)["train"]

    floats = {"x": np.random.RandomState(0).rand(50_000, 2).tolist()}
    assert fraction(*(part(floats, seed).with_transform(decode) for seed in (0, 1))) > 0.6
    names = {"file": [f"{number}.wav" for number in range(50_000)]}
    flat = (part(names, seed).flatten_indices().with_transform(decode) for seed in (0, 1))
    assert fraction(*flat) > 0.6


@pytest.mark.extended
def test_the_source_of_training_step_tells_whether_it_may_skip():
    pytest.importorskip("lightning")
    from gossip_hvd.anywhere.trainers.lightning.returns_none import may_return_none

    class Module:
        def plain(self, batch, weight=None):
            with torch.no_grad():
                self.log(batch[:, None])
                return batch if weight is None else weight

        def log(self, value):
            pass

        def early(self, loss):
            if loss.isnan():
                return None
            return loss

        def implicit(self, loss):  # noqa: RET503
            if loss.isfinite():
                return loss

        def indirect(self, batch):
            loss = self.early(batch)
            return loss  # noqa: RET504

    skipping = [
        name for name in ("plain", "early", "implicit", "indirect") if may_return_none(Module, name)
    ]
    assert skipping == ["early", "implicit", "indirect"]
