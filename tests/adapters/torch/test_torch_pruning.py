"""Whatever happens to a directory of checkpoints, its newest whole one opens."""

from __future__ import annotations

import copy
import errno
import hashlib
import itertools
import json
import os
import random
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest import mock

import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from repeats import repeats

import gossip_hvd.torch as hvd
from gossip_hvd.checkpoint import folder, job

PAIR = [Job(2)]
CHANGES = ("posix_fallocate", "pwrite", "fsync", "rename", "unlink")


@contextmanager
def killed_at(stop):
    """From this system call on, the rank leaves its disk as a killed process would."""
    calls = itertools.count()

    class System:
        def __getattr__(self, name):
            if name in CHANGES and next(calls) >= stop:
                raise OSError(errno.EIO, "killed")
            return getattr(os, name)

    with mock.patch.object(folder, "os", System()), mock.patch.object(job, "_forget"):
        yield


def damage(file: Path) -> None:
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)


def whole_on_all(me: Rank, disk: Path) -> list[str]:
    """The names of the whole checkpoints, found without the library."""
    me.settle()
    found = set()
    for path in disk.glob("checkpoint-*"):
        with suppress(OSError):
            entry = json.loads((path / "manifest.json").read_text())["files"][me.rank]
            if hashlib.sha256((path / entry["name"]).read_bytes()).hexdigest() == entry["sha256"]:
                found.add(path.name)
    return sorted(set.intersection(*me.gather(found)))


@on_ranks(PAIR)
def test_a_damaged_checkpoint_does_not_count_as_kept(me: Rank) -> None:
    path, model = me.new_path(), torch.nn.Linear(2, 2)
    for damaged in (1, 0):  # The restore refuses the first, and never reads the second.
        saved = [hvd.save_checkpoint(path, model=model, keep=3) for _ in range(3)]
        if me.rank == 1:
            damage(saved[1 + damaged] / "node0001.safetensors")
        me.settle()
        assert hvd.restore(path, model=model).path == saved[2 - damaged]
        last = hvd.save_checkpoint(path, model=model, keep=3)
        assert whole_on_all(me, path) == [saved[0].name, saved[2 - damaged].name, last.name]


@on_ranks(PAIR)
def test_damage_after_a_save_of_the_same_process_is_found_before_pruning(me: Rank) -> None:
    path, model = me.new_path(), torch.nn.Linear(2, 2)
    good, damaged = (hvd.save_checkpoint(path, model=model, keep=2) for _ in range(2))
    if me.rank == 1:
        damage(damaged / "node0001.safetensors")
    me.settle()
    last = hvd.save_checkpoint(path, model=model, keep=2)
    assert whole_on_all(me, path) == [good.name, last.name]


@on_ranks(PAIR)
def test_copies_of_a_model_belong_to_the_training_of_their_optimizer(me: Rank) -> None:
    path = me.new_path()
    for resumes, left in ((False, [1, 2]), (False, [1, 2, 4, 5]), (True, [1, 2, 7, 8])):
        model = torch.nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if resumes:
            hvd.restore(path, model=model, optimizer=optimizer)
        for _ in range(3):
            hvd.save_checkpoint(path, model=copy.deepcopy(model), optimizer=optimizer, keep=2)
        assert folder.numbers(path) == left


@on_ranks(PAIR)
def test_a_new_model_prunes_no_checkpoint_of_another_unless_it_has_restored(me: Rank) -> None:
    path, backbone = me.new_path(), torch.nn.Linear(2, 2)
    for _ in range(2):
        head = torch.nn.Linear(2, 2)
        for _ in range(3):  # Another wrapper makes no other training.
            hvd.save_checkpoint(path, model=torch.nn.Sequential(backbone, head), keep=2)
    assert folder.numbers(path) == [1, 2, 4, 5]
    again = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    hvd.restore(path, model=again)
    hvd.save_checkpoint(path, model=again, keep=1)
    assert folder.numbers(path) == [1, 2, 6]


@on_ranks(PAIR)
def test_after_kills_during_the_first_save_nothing_is_restored(me: Rank) -> None:
    path, model = me.new_path(), torch.nn.Linear(2, 2)
    for stop in (0, 4):
        with killed_at(stop), pytest.raises(hvd.CheckpointError, match="killed"):
            hvd.save_checkpoint(path, model=model)
        assert folder.numbers(path)
        assert hvd.restore(path, model=model) is None
    assert hvd.save_checkpoint(path, model=model) == hvd.restore(path, model=model).path


def random_history(me: Rank, seed: int) -> set[str]:
    """Kill, damage, save, prune and restore in a random order; returns what has happened."""
    draw, root, seen = random.Random(seed), me.new_path(), set()
    disk = root / f"disk{me.rank}" if seed % 2 else root
    model, training, saved = torch.nn.Linear(2, 2), 0, {}
    for turn in range(1, 41):
        before = whole_on_all(me, disk)
        action = draw.choice(["save", "save", "kill", "kill", "damage", "restore", "begin"])
        if action in ("save", "kill"):
            model.bias.data.fill_(turn)
            known = set().union(*me.gather(set(folder.numbers(disk))))
            saved[name := folder.name_of(max(known, default=-1) + 1)] = turn, training
            stop = [draw.randrange(20) if action == "kill" else 1000 for _ in range(2)][me.rank]
            keep = draw.randint(1, 3)
            try:
                with killed_at(stop):
                    hvd.save_checkpoint(disk, model=model, keep=keep)
            except hvd.CheckpointError:
                seen.add("killed")
                action = "restore"
            after = whole_on_all(me, disk)
            assert name in after or (action == "restore" and after == before), (seed, turn)
            pruned = set(before) - set(after)
            assert all(saved[one][1] == training for one in pruned), (seed, turn)
            own = [one for one in after if saved[one][1] == training]
            assert not pruned or len(own) >= keep, (seed, turn)
            seen.update(["pruned"] if pruned else [])
        if action == "damage" and before:
            name, victim = draw.choice(before[-2:]), draw.randrange(2)
            if me.rank == victim:
                damage(disk / name / f"node{victim:04d}.safetensors")
        if action in ("restore", "begin"):
            model, training = torch.nn.Linear(2, 2), turn
        if action == "restore" and (whole := whole_on_all(me, disk)):
            assert hvd.restore(disk, model=model).path.name == whole[-1], (seed, turn)
            value, training = saved[whole[-1]]
            assert model.bias.tolist() == [value] * 2
            seen.add("restored" if whole[-1] == max(saved) else "restored an older one")
    return seen


@on_ranks(PAIR)
def test_the_newest_whole_checkpoint_opens_after_any_history(me: Rank) -> None:
    seen = set().union(*(random_history(me, seed) for seed in range(repeats(8))))
    assert seen == {"killed", "pruned", "restored", "restored an older one"}
