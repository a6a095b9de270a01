"""Selects and counts the rows of batches, and tells other rows from augmented ones."""

from __future__ import annotations

from collections import namedtuple
from dataclasses import make_dataclass

import torch

from gossip_hvd.anywhere.data.batches import rows_in, select_rows, tokens_in
from gossip_hvd.anywhere.data.row_check import RowCheck, hash_rows


def test_rows_are_selected_in_any_nesting():
    pair = namedtuple("pair", "points names")(torch.arange(8).view(4, 2), ["a", "b", "c", "d"])
    batch = {"pair": pair, "more": [torch.arange(4), None], "task": "sum", "scale": torch.ones(())}
    assert rows_in(batch) == 4
    part = select_rows(batch, (1, 3))
    assert (part["pair"].points.tolist(), part["pair"].names) == ([[2, 3], [6, 7]], ["b", "d"])
    assert (part["more"][0].tolist(), part["more"][1], part["task"]) == ([1, 3], None, "sum")
    assert rows_in(batch) == 4
    assert rows_in({"images": torch.zeros(4, 3), "boxes": torch.zeros(9, 4)}) is None
    assert rows_in([torch.zeros(4), object()]) is None


def test_tokens_are_those_that_the_loss_counts():
    inputs = torch.tensor([[5, 6, 7], [8, 9, 0]])
    causal = torch.tensor([[5, 6, 7], [8, 9, -100]])
    masked = torch.tensor([[4, -100, -100], [-100, 3, -100]])
    assert tokens_in({"input_ids": inputs, "labels": causal}) == 3
    assert tokens_in({"input_ids": inputs, "labels": masked}) == 2
    assert tokens_in({"input_ids": inputs, "labels": torch.tensor([0, -100])}) == 1


def first_difference(batch_of):
    """The first of 40 steps at which two machines' streams count as different."""
    check = RowCheck()
    for step in range(40):
        hashes = {m: hash_rows([batch_of(m, step)], lambda *_: 0) for m in (0, 1)}
        if check.differences(hashes, {0: "a", 1: "b"}, compares=True):
            return step
    return None


def text(seed):
    generator = torch.Generator().manual_seed(seed)
    tokens = torch.randint(1, 1000, (4, 12), generator=generator)
    tokens[:, 0] = 1
    mask = torch.arange(12) < torch.randint(1, 40, (4, 1), generator=generator)
    return {"input_ids": tokens, "attention_mask": mask.long(), "labels": torch.arange(4) % 2}


def test_streams_with_other_rows_are_found_also_if_they_part_later():
    assert first_difference(lambda machine, step: text(step)) is None
    assert first_difference(lambda machine, step: text(step + 100 * machine)) <= 5
    assert 20 < first_difference(lambda m, step: text(step + 100 * m * (step >= 20))) <= 28


def test_dataclasses_and_strings_are_compared_and_other_objects_are_named():
    batch = make_dataclass("Batch", text(0), frozen=True)
    assert select_rows(batch(**text(0)), (1, 3)).labels.tolist() == [1, 1]
    for form in (lambda seed: batch(**text(seed)), lambda seed: [{"text": f"{seed}"}] * 2):
        assert first_difference(lambda m, step, form=form: form(step)) is None
        assert first_difference(lambda m, step, form=form: form(step + 100 * m)) <= 5
    for form, count in ((text, 0), (lambda _: object(), 1)):
        check, warnings = RowCheck(), ""
        for step in range(20):
            hashes = dict.fromkeys((0, 1), hash_rows([form(step)], lambda *_: 0))
            check.differences(hashes, {0: "a", 1: "b"}, compares=True)
            warnings += check.take_warning()
        assert warnings.count("cannot compare their batches") == count


def test_random_augmentation_is_no_difference():
    def longer(machine, step):
        batch = text(step)
        batch["input_ids"][:, -1] = 7 * step + machine
        return {"input_ids": batch["input_ids"], "labels": batch["labels"]}

    def noisy(machine, step):
        return torch.full((4, 3), step + machine / 2), text(step)["input_ids"][:, 1]

    assert first_difference(longer) is None
    assert first_difference(noisy) is None
