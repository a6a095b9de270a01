"""What trainers compare and convert between machines that differ in their data or ranks."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import TensorDataset

from gossip_hvd.torch.core.data.fingerprint import fingerprint_of, is_same_data


class Augmented(torch.utils.data.Dataset):
    def __init__(self, labels):
        self.labels = labels

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        return torch.rand(3), torch.tensor(self.labels[index])


def test_data_with_random_augmentation_is_told_apart_by_its_labels():
    first, same, other = (fingerprint_of(Augmented(x)) for x in ([0, 1, 2], [0, 1, 2], [5, 1, 7]))
    assert is_same_data([first, same])
    assert not is_same_data([first, other])


def test_dictionaries_of_data_sets_are_compared_by_their_names_and_rows():
    def named(**parts):
        return fingerprint_of({name: TensorDataset(torch.tensor(x)) for name, x in parts.items()})

    first = named(a=[1, 2], b=[3])
    assert first["length"] == 3
    assert is_same_data([first, named(b=[3], a=[1, 2])])
    for other in (named(a=[1, 2], b=[4]), named(a=[1], b=[2, 3]), named(a=[1, 2], c=[3])):
        assert not is_same_data([first, other])


def test_data_that_has_other_keys_than_numbers_is_known_by_its_length():
    assert fingerprint_of({"a": 1, "b": 2}) == {"length": 2, "samples": None}


def test_a_schedule_goes_on_at_the_same_step_on_a_machine_with_more_ranks():
    pytest.importorskip("accelerate")
    from gossip_hvd.torch.trainers.accelerate.schedule import RepeatedSchedule

    def machine(ranks):
        optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], 1.0)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=10 * ranks)
        return optimizer, schedule, RepeatedSchedule(schedule, ranks)

    (running, schedule, gives), (returning, own, takes) = machine(1), machine(4)
    for _ in range(6):
        running.step()
        schedule.step()
    returning.load_state_dict(running.state_dict())
    takes.load_state_dict(gives.state_dict())
    assert returning.param_groups[0]["lr"] == pytest.approx(0.4)
    returning.step()
    for _ in range(4):
        own.step()
    assert returning.param_groups[0]["lr"] == pytest.approx(0.3)


def test_a_generating_trainer_cuts_its_prompts_for_the_ranks_of_all_machines(monkeypatch):
    pytest.importorskip("transformers")
    from accelerate.utils import DataLoaderConfiguration

    from gossip_hvd.torch.trainers.hugging_face import data

    monkeypatch.setattr(data, "ddp", SimpleNamespace(size=lambda: 5, rank=lambda: 3))
    state = SimpleNamespace(num_processes=2, process_index=1)
    accelerator = SimpleNamespace(state=state, dataloader_config=DataLoaderConfiguration())
    args = SimpleNamespace(generation_batch_size=16)
    with data._as_rank_of_the_job(SimpleNamespace(accelerator=accelerator, args=args)):
        assert (args.generation_batch_size, state.num_processes) == (40, 5)
    assert (args.generation_batch_size, state.num_processes) == (16, 2)
