"""What recognizes a data set when a training resumes."""

import pytest

torch = pytest.importorskip("torch")

from torch.utils.data import IterableDataset, TensorDataset  # noqa: E402

from gossip_hvd.anywhere.data import row_sample  # noqa: E402
from gossip_hvd.anywhere.data.row_sample import Reading, hash_data, some_rows  # noqa: E402

ROWS = 5000


def in_tensors(labels):
    return TensorDataset(torch.zeros(ROWS, 2), torch.tensor(labels))


def in_a_table(labels):
    return pytest.importorskip("datasets").Dataset.from_dict({"label": labels})


class InAList:
    def __init__(self, labels):
        self.targets = labels

    def __len__(self):
        return len(self.targets)

    def __getitem__(self, index):
        return self.targets[index]


class Stream(IterableDataset):
    def __init__(self, first):
        self.first = first

    def __iter__(self):
        return iter(range(self.first, 100))


@pytest.mark.parametrize("make", [in_tensors, in_a_table, InAList])
def test_one_corrected_label_is_found_without_time_to_read_it(make, monkeypatch):
    monkeypatch.setattr(row_sample, "SECONDS", 0.0)
    labels = [0] * ROWS
    first, again = (hash_data([Reading(make([*labels]))]) for _ in range(2))
    labels[1234] = 1
    assert first == again != hash_data([Reading(make(labels))])


def test_a_stream_is_recognized_by_its_first_rows():
    first, again, other = (hash_data([Reading(Stream(start))]) for start in (0, 0, 1))
    assert first == again != other


def test_some_rows_are_spread_over_a_data_set_and_begin_a_stream():
    assert some_rows(Reading(range(100)), 4) == [0, 25, 50, 75]
    assert some_rows(Reading(Stream(7)), 2) == [7, 8]
