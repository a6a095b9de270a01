"""From a checkpoint of every release, the next step gives the weights that it gave then."""

from __future__ import annotations

from unittest.mock import patch

import numpy as np
import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from released import RELEASES, stored_by
from released.auto_sample import STEPS
from released.torch_sample import EXTRA, SIZES, Training
from scripted import config_named, scripted

import gossip_hvd.torch as hvd
from gossip_hvd import messages
from gossip_hvd.engine.saving.state_v1 import holds_momentum


@on_ranks([Job(2)])
def test_checkpoints_of_the_first_and_the_last_release_keep_their_meaning(me: Rank) -> None:
    check_next_steps(me, [RELEASES[0], RELEASES[-1]])


@pytest.mark.extended
@pytest.mark.slow
@on_ranks([Job(2)])
def test_checkpoints_of_the_other_releases_keep_their_meaning(me: Rank) -> None:
    check_next_steps(me, RELEASES[1:-1])


@on_ranks([Job(3)])
def test_three_nodes_go_on_from_the_mean_of_a_released_checkpoint(me: Rank) -> None:
    from safetensors.torch import load_file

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
def test_checkpoints_of_the_first_method_auto_train_on_with_equal_replicas(me: Rank) -> None:
    """The mean of the replicas follows one process, since the gradients are linear."""
    from safetensors.torch import load_file

    resumed = {"four_bits": "accurate-4", "gossip": "gossip"}
    with stored_by("8c80d1a.auto") as folder:
        for case in sorted(path.name for path in folder.iterdir()):
            with scripted({0: "host", STEPS + 2: "host"}):
                run = Training("auto")
                found = hvd.restore(folder / case, model=run.model, optimizer=run.optimizer)
                present = run.optimizer.gossip.engine.tuner.state.present
                assert present == config_named(resumed.get(case, "host")), case
                saved = load_file(found.path / f"node{me.rank:04}.safetensors")
                assert torch.equal(run.model[1], saved["model//1"])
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


def check_next_steps(me: Rank, releases) -> None:
    for release in releases:
        with stored_by(release) as folder:
            for case in sorted((folder / "torch").iterdir()):
                run = Training(case.name)
                found = hvd.restore(case, model=run.model, optimizer=run.optimizer)
                assert found is not None
                assert torch.equal(found.extra, EXTRA)
                error = np.abs(run.step() - np.load(case / f"next{me.rank}.npy")).max()
                run.optimizer.gossip.drain()
                assert max(me.gather(error)) < 1e-6, (release, case.name, error)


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
def test_a_narrow_wire_goes_on_with_its_old_cells_also_after_the_next_save(me: Rank) -> None:
    first, second = Training("int8"), Training("int8")
    with stored_by("893e9b9") as folder:
        hvd.restore(folder / "torch/int8", model=first.model, optimizer=first.optimizer)
    second.optimizer.gossip.load_state_dict(first.optimizer.gossip.state_dict())
    for gossip in (first.optimizer.gossip, second.optimizer.gossip):
        gossip.drain()
        cells = gossip.engine.ctx.grid("segments").chunks
        assert max(cell.nbytes for cell in cells) == gossip.options.chunk_bytes


@pytest.mark.extended
@on_ranks([Job(2)])
def test_the_momentum_stays_where_its_release_kept_it_also_after_the_next_save(me: Rank) -> None:
    for release in RELEASES:
        run = Training("quasi_global")
        gossip, weight = run.optimizer.gossip, run.model[0]
        with stored_by(release) as folder:
            hvd.restore(folder / "torch/quasi_global", model=run.model, optimizer=run.optimizer)
        gossip.load_state_dict(state := gossip.state_dict())
        tracked = state["replicas"]["qg_momentum"].view(torch.float32)[: len(weight)]
        run.step()
        buffer = run.optimizer.state[weight]["momentum_buffer"]
        is_local = torch.allclose(buffer, 0.9 * tracked + weight.grad, atol=1e-6)
        assert is_local == holds_momentum(state) == (release == RELEASES[0])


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
        del old["distances"], old["state"]["phases"][1]["in_replicas"]
        gossip.load_state_dict(old)
    assert sgd.state[weight]["momentum_buffer"].tolist() == [1.5, 1.5]
    assert holds_momentum(gossip.state_dict())
