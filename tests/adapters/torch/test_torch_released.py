"""The checkpoints of every release open whole, and training goes on from them."""

from __future__ import annotations

import json
from copy import deepcopy
from itertools import product
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from released import RELEASES, split_sample, stored_by
from released.auto_sample import SCHEDULES, STEPS
from released.resumed_sample import BEGUN_BY
from released.torch_sample import EXTRA, SIZES, Training
from safetensors.torch import load_file
from scripted import config_named, scripted

import gossip_hvd.torch as hvd
from gossip_hvd import ConfigError, messages
from gossip_hvd.methods import RoundedAllReduce

ROUNDED_OTHERWISE = {
    (release, wire): tolerance
    for release in ("893e9b9", "4a0bcfa")
    for wire, tolerance in (("int8", 0.005), ("int4", 0.05))
}
"""Their exchange in flight travels at full precision now, so it differs by their rounding."""

FIRST_SPARSE_RULE = ("a6fd7a7", "3b2bb46.resumed")


def tensors_in(file: Path) -> dict[str, bytes]:
    """The bytes of each tensor; safetensors itself refuses the first release's complex ones."""
    content = file.read_bytes()
    start = 8 + int.from_bytes(content[:8], "little")
    header, data = json.loads(content[8:start]), content[start:]
    del header["__metadata__"]
    return {name: data[slice(*entry["data_offsets"])] for name, entry in header.items()}


def restored_whole(me: Rank, case: str, folder: Path) -> tuple[Training, dict[str, bytes]]:
    """Restore a case, and compare the job with this rank's file; returns both."""
    run = Training(case)
    found = hvd.restore(folder, model=run.model, optimizer=run.optimizer)
    saved = tensors_in(found.path / f"node{me.rank:04}.safetensors")
    assert case == "auto" or torch.equal(found.extra, EXTRA)
    gossip = run.optimizer.gossip.state_dict()
    now = {f"model//{name}": weights for name, weights in run.model.state_dict().items()}
    now |= {f"gossip//arrays/{name}": array for name, array in gossip["arrays"].items()}
    if not case.startswith("quasi_global"):  # It has a test of its own.
        for i, state in run.optimizer.state_dict()["state"].items():
            now |= {f"optimizer//state/{i}/{name}": tensor for name, tensor in state.items()}
        assert {name for name in saved if name.startswith("optimizer")} <= now.keys()
    for name, tensor in now.items():
        assert tensor.numpy().tobytes() == saved[name], (folder, name)
    return run, saved


def check_training_goes_on(me: Rank, release: str, folder: Path) -> None:
    """The next step gives the weights that it gave then, unless the rule has changed."""
    for case in sorted(folder.iterdir()):
        run, _ = restored_whole(me, case.name, case)
        if case.name.startswith("sparse") and release in FIRST_SPARSE_RULE:
            check_like_a_new_sparse_job(me, run, case.name)
            continue
        error = np.abs(run.step() - np.load(case / f"next{me.rank}.npy")).max()
        run.optimizer.gossip.drain()
        tolerance = ROUNDED_OTHERWISE.get((release, case.name), 1e-6)
        assert max(me.gather(error)) < tolerance, (release, case.name, error)


def check_like_a_new_sparse_job(me: Rank, run: Training, case: str) -> None:
    """All nodes share one model, which has moved about as far as in a job that begins today."""

    def shared_after_13_rounds(one: Training) -> np.ndarray:
        while one.optimizer.gossip.round < 13:
            one.step()
        return one.optimizer.gossip.state_dict(drain=True)["arrays"]["shared"].numpy().view("f4")

    start = np.concatenate([np.pad(np.arange(n) % 7 / 8, (0, -n % 16)) for n in SIZES])
    resumed, new = shared_after_13_rounds(run), shared_after_13_rounds(Training(case))
    assert len(set(me.gather(resumed.tobytes()))) == 1
    assert np.abs(resumed - start).mean() == pytest.approx(np.abs(new - start).mean(), rel=0.25)


@on_ranks([Job(2)])
def test_checkpoints_of_the_first_and_the_last_release_go_on(me: Rank) -> None:
    for release in RELEASES[0], RELEASES[-1]:
        with stored_by(release) as folder:
            check_training_goes_on(me, release, folder / "torch")


@pytest.mark.extended
@pytest.mark.slow
@on_ranks([Job(2)])
def test_checkpoints_of_the_other_releases_go_on(me: Rank) -> None:
    for release in RELEASES[1:-1]:
        with stored_by(release) as folder:
            check_training_goes_on(me, release, folder / "torch")


@on_ranks([Job(2)])
def test_old_jobs_that_a_later_release_has_resumed_and_saved_go_on(me: Rank) -> None:
    for release in "3b2bb46.resumed", "5bcd245.resumed":
        with stored_by(release) as folder:
            assert {path.name for path in folder.iterdir()} == BEGUN_BY.keys()
            check_training_goes_on(me, release, folder)


@on_ranks([Job(2)])
def test_the_optimizer_gets_the_quasi_global_momentum_wherever_it_was_kept(me: Rank) -> None:
    for release in (*RELEASES[:2], RELEASES[-1]):
        with stored_by(release) as folder:
            run, saved = restored_whole(me, "quasi_global", folder / "torch/quasi_global")
        tracked = saved["gossip//replicas/qg_momentum"][: 4 * SIZES[0]]
        assert run.optimizer.state[run.model[0]]["momentum_buffer"].numpy().tobytes() == tracked
        was_in_optimizer = saved["optimizer//state/0/momentum_buffer"] == tracked
        assert was_in_optimizer == (release != RELEASES[0])


@pytest.mark.extended
@on_ranks([Job(2)])
def test_a_merge_says_if_the_momentum_had_another_meaning(me: Rank) -> None:
    for release in RELEASES:
        run = Training("quasi_global")
        with stored_by(release) as folder, patch.object(messages, "warn") as warning:
            case = folder / "torch/quasi_global"
            hvd.restore(case, model=run.model, optimizer=run.optimizer, merge=True)
        said = "outside of the optimizer" in str(warning.call_args_list)
        assert said == (release == RELEASES[0] and me.rank == 0)


@on_ranks([Job(2)])
def test_an_old_schedule_keeps_its_momentum_before_the_phase_of_quasi_global(me: Rank) -> None:
    weight = torch.nn.Parameter(torch.ones(2))
    sgd, phases = torch.optim.SGD([weight], 0.1, momentum=0.5), {0: "gossip", 9: "quasi_global"}
    gossip = hvd.DistributedOptimizer(sgd, method="schedule", phases=phases).gossip
    for _ in range(2):
        sgd.zero_grad()
        weight.sum().backward()
        sgd.step()
        old = {**gossip.state_dict(), "version": 1}
        del old["distances"]
        gossip.load_state_dict(old)
    assert sgd.state[weight]["momentum_buffer"].tolist() == [1.5, 1.5]


@on_ranks([Job(3)])
def test_three_nodes_go_on_from_the_mean_of_a_released_checkpoint(me: Rank) -> None:
    run = Training("slowmo")
    with stored_by(RELEASES[-1]) as folder:
        case = folder / "torch/slowmo"
        found = hvd.restore(case, model=run.model, optimizer=run.optimizer, merge=True)
        first, second = map(load_file, found.path.glob("node*"))
    for name, weights in run.model.state_dict().items():
        mean = (first[f"model//{name}"] + second[f"model//{name}"]) / 2
        torch.testing.assert_close(weights, mean)
    assert run.optimizer.gossip.round == 3


@on_ranks([Job(2)])
def test_checkpoints_of_method_auto_go_on_in_the_method_that_it_had_chosen(me: Rank) -> None:
    for release, (case, schedule) in product(("3b2bb46", "5bcd245"), SCHEDULES.items()):
        with stored_by(f"{release}.auto") as folder:
            with scripted(schedule):
                run, _ = restored_whole(me, "auto", folder / case)
                present = run.optimizer.gossip._model.engine.tuner.state.present
                chosen = "host" if case == "before_merge" else schedule[max(schedule)]
                assert present == config_named(chosen), case
                error = np.abs(run.step() - np.load(folder / case / f"next{me.rank}.npy")).max()
                run.optimizer.gossip.drain()
            # These releases have quantized these tensors, which are now averaged exactly.
            assert max(me.gather(error)) < (0.05 if case == "four_bits" else 1e-6), (case, error)


@on_ranks([Job(2)])
def test_checkpoints_of_the_first_method_auto_train_on_with_equal_replicas(me: Rank) -> None:
    """The mean of the replicas follows one process, since the gradients are linear."""
    resumed = {"four_bits": "accurate-4", "gossip": "gossip"}
    with stored_by("8c80d1a.auto") as folder:
        for case in sorted(path.name for path in folder.iterdir()):
            with scripted({0: "host", STEPS + 2: "host"}):
                run, _ = restored_whole(me, "auto", folder / case)
                present = run.optimizer.gossip._model.engine.tuner.state.present
                assert present == config_named(resumed.get(case, "host")), case
                weights = [run.step() for _ in range(6)][-1]
            assert run.optimizer.gossip.round == STEPS + 6
            assert run.optimizer.gossip._model.uses_host
            assert len(set(me.gather(weights.tobytes()))) == 1, case
            errors = np.abs(weights - in_one_process(STEPS + 6))
            if case == "four_bits":  # Its rounding is random.
                assert errors.mean() < 0.02
            else:
                assert errors.max() < 1e-5, case


def in_one_process(steps: int):
    """Return the weights of ``Training`` if each step has the mean gradient of both ranks."""
    weights = np.concatenate([np.arange(size) % 7 / 8 for size in SIZES])
    momentum = np.zeros_like(weights)
    for _ in range(steps):
        momentum = 0.9 * momentum + 2 * (weights - 0.7)
        weights = weights - 0.05 * momentum
    return weights


FOUR_BITS = {"recipe": "accurate", "bits": 4}
AFTER_SPLIT = [
    *((case, FOUR_BITS) for case in ("recipe", "blocking", "auto")),
    ("named", {"method": "quantized_allreduce", "bits": 8}),
    ("auto", split_sample.AUTO),
    ("recipe", {"method": "auto"}),
    ("phase", {"method": "schedule", "phases": {0: RoundedAllReduce(bits=4), 99: "crossover"}}),
    ("phase", {"method": "schedule", "phases": {0: "quantized_allreduce", 99: "crossover"}}),
]
"""A case of ``split_sample``, and options with which it goes on."""


@on_ranks([Job(2)])
def test_states_of_split_allreduce_go_on_in_the_quantized_all_reduce(me: Rank) -> None:
    with stored_by("5bcd245.split") as folder:
        for case, options in AFTER_SPLIT:
            state = torch.load(folder / case / f"gossip{me.rank}.pt", weights_only=True)
            assert ("split" in state) == (case in ("recipe", "named", "auto"))
            run, by_hand = (split_sample.Training(**options) for _ in range(2))
            found = hvd.restore(folder / case, model=run.model, optimizer=run.optimizer)
            assert not found.merged
            saved = load_file(sorted(found.path.glob("node*"))[me.rank])
            for i, weights in enumerate(run.model):
                assert torch.equal(weights, saved[f"model//{i}"])
                momentum = run.optimizer.state[weights]["momentum_buffer"]
                assert torch.equal(momentum, saved[f"optimizer//state/{i}/momentum_buffer"])
            by_hand.model.load_state_dict(run.model.state_dict())
            by_hand.optimizer.load_state_dict(deepcopy(run.optimizer.state_dict()))
            by_hand.optimizer.gossip.load_state_dict(state)
            weights = run.step()
            assert torch.equal(by_hand.step(), weights), (case, options)
            assert len(set(me.gather(weights.numpy().tobytes()))) == 1
            for one in (run, by_hand):
                one.optimizer.gossip.drain()
                assert one.optimizer.gossip.round == split_sample.STEPS + 1


@on_ranks([Job(2)])
def test_the_program_of_a_delayed_accurate_recipe_is_told_what_to_type(me: Rank) -> None:
    with pytest.raises(ConfigError, match="pass bits=4"):
        split_sample.Training(recipe="accurate", timing="delayed").step()
