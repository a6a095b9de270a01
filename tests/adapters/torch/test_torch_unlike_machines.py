"""What trainers compare and convert between machines that differ in their data or ranks."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import TensorDataset

from gossip_hvd.anywhere.data.fingerprint import fingerprint_of, is_same_data
from gossip_hvd.anywhere.data.row_check import RowCheck, hash_rows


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


def is_same(first, second):
    return is_same_data([fingerprint_of(first), fingerprint_of(second)])


def spectrograms(seed, dtype=torch.float32):
    """Of three tones in 16 bits; another dtype rounds differently, as another processor does."""
    pitches = torch.rand(3, 1, generator=torch.Generator().manual_seed(seed)).double()
    sounds = ((2e4 * torch.sin(pitches * torch.arange(4096))).round() / 32768).to(dtype)
    window = torch.hann_window(400, dtype=dtype)
    power = torch.stft(sounds, 400, window=window, return_complex=True).abs() ** 2
    return power.clamp(min=1e-10).log10().float()


def test_spectrograms_are_the_same_data_if_they_differ_by_rounding():
    for seed in range(20):
        assert is_same(spectrograms(seed), spectrograms(seed, torch.float64))
        assert not is_same(spectrograms(seed), spectrograms(seed + 1))


def test_a_stream_of_spectrograms_may_differ_by_rounding():
    def is_refused(second):
        check = RowCheck()
        for step in range(40):
            batches = enumerate((spectrograms(step), second(step)))
            hashes = {machine: hash_rows([batch], lambda *_: 0) for machine, batch in batches}
            if check.differences(hashes, {0: "a", 1: "b"}, compares=True):
                return True
        return False

    assert not is_refused(lambda step: spectrograms(step, torch.float64))
    assert is_refused(lambda step: spectrograms(step + 1))


FORMS = {
    "plain": lambda x: x,
    "tiny": lambda x: 1e-20 * x,
    "with an offset": lambda x: 1000 + x,
    "sparse": lambda x: x * (x > 2),
    "padded": lambda x: torch.cat([x[:, :4], torch.full((3, 200), -23.0)], 1),
    "beside a huge column": lambda x: torch.cat([x, torch.full((3, 1), 1e9)], 1),
    "partly not finite": lambda x: torch.cat([x.log(), x[:, :1] / 0], 1),
    "of unequal lengths": lambda x: [x[0, :0], x[1, :9], x[2]],
    "single numbers": lambda x: x[:, 0],
}


@pytest.mark.parametrize("form", FORMS)
def test_floats_may_differ_in_their_last_bits_only(form):
    first, other = map(FORMS[form], torch.randn(2, 3, 64, generator=torch.manual_seed(0)))
    assert is_same(first, [row * (1 + 2e-7) for row in first])
    assert not is_same(first, other)
    assert not is_same(first, [row * (1 + 2e-7) for row in other])
    assert not is_same(first, [*first[:2], other[2]])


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
    from gossip_hvd.anywhere.trainers.accelerate.schedule import RepeatedSchedule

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


@pytest.mark.extended
def test_a_generating_trainer_cuts_its_prompts_for_the_ranks_of_all_machines(monkeypatch):
    pytest.importorskip("transformers")
    from accelerate.utils import DataLoaderConfiguration

    from gossip_hvd.anywhere.trainers.hugging_face import data

    monkeypatch.setattr(data, "ddp", SimpleNamespace(size=lambda: 5, rank=lambda: 3))
    state = SimpleNamespace(num_processes=2, process_index=1)
    accelerator = SimpleNamespace(state=state, dataloader_config=DataLoaderConfiguration())
    args = SimpleNamespace(generation_batch_size=16)
    with data._as_rank_of_the_job(SimpleNamespace(accelerator=accelerator, args=args)):
        assert (args.generation_batch_size, state.num_processes) == (40, 5)
    assert (args.generation_batch_size, state.num_processes) == (16, 2)
