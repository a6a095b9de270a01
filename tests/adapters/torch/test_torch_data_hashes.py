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


@pytest.mark.parametrize(
    ("make", "row", "corrected"),
    [
        *((make, 0.5, 0.25) for make in (in_tensors, in_a_table, InAList)),
        *((make, [1, 2], [1, 3]) for make in (in_tensors, in_a_table, InAList)),
        *((make, "a txet", "a text") for make in (in_a_table, InAList)),
        (InAList, {"image": "/data/a.png"}, {"image": "/data/b.png"}),
    ],
)
def test_one_corrected_row_of_any_kind_is_found(make, row, corrected, monkeypatch):
    monkeypatch.setattr(row_sample, "SECONDS", 0.0)
    rows = [row] * ROWS
    first, again = (hash_data([Reading(make([*rows]))]) for _ in range(2))
    rows[1234] = corrected
    assert first == again != hash_data([Reading(make(rows))])


def test_files_in_another_folder_and_a_model_that_trains_change_no_rows():
    class Files(InAList):
        def __getitem__(self, index):
            return self.targets[index][1]

    here, there = (Files([(f"/{top}/{i}.png", i) for i in range(99)]) for top in "ab")
    here.model, there.model = (torch.nn.Linear(1, 99) for _ in range(2))
    assert hash_data([Reading(here)]) == hash_data([Reading(there)])


def test_a_stream_is_recognized_by_its_first_rows():
    first, again, other = (hash_data([Reading(Stream(start))]) for start in (0, 0, 1))
    assert first == again != other


def test_some_rows_are_spread_over_a_data_set_and_begin_a_stream():
    assert some_rows(Reading(range(100)), 4) == [0, 25, 50, 75]
    assert some_rows(Reading(Stream(7)), 2) == [7, 8]
