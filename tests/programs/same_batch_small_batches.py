"""Loops with ``same_batch`` whose batches have few rows; see ``forked_machines``."""

import gc
import os
from copy import deepcopy
from functools import partial
from importlib.util import find_spec

import torch
import torch._dynamo  # An optimizer imports it, which each fork would repeat.
from forked_machines import main, require, run_job, say
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import DataLoader, TensorDataset

from gossip_hvd.torch import ddp

if HAS_ACCELERATE := bool(find_spec("accelerate")):
    from accelerate import Accelerator

    from gossip_hvd.torch.accelerate import attach, prepare_divided

EXACT = {"method": "allreduce", "same_batch": True}


def points(length):
    torch.manual_seed(0)
    x = torch.randn(length, 4)
    return TensorDataset(x, x.sum(1, True))


def weights_of(model):
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()]).tolist()


def divided(data, size, passes=1):
    ddp.init()
    sampler = ddp.DistributedSampler(data, shuffle=False)
    batches = sampler.batches(size, accumulation=passes, same_batch=True)
    return DataLoader(data, batch_sampler=batches)


def accelerated(together, data, model, size, passes, workers=0, **options):
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=passes)
    loader = DataLoader(data, size, num_workers=workers * int(os.environ["GOSSIP_HVD_NODE"]))
    if together:
        loader = prepare_divided(accelerator, loader, same_batch=True, speed=1, **options)
    else:
        loader = accelerator.prepare(loader)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.01))
    gossip = together and attach(accelerator, model, optimizer, **EXACT)
    return accelerator, loader, optimizer, gossip


def compare(*programs, **settings):
    """Run each ``program(together)`` alone and then in one job; returns the job and the results."""

    def machine(_):
        for together in (False, True):
            for program in programs:
                gc.collect()
                say(f"{together}", program(together))

    job = run_job(machine, SPEED=1, **settings)
    require(job, [0, 0])
    return job, job[0].said("False"), [end.said("True") for end in job]


def require_close(found, wanted):
    torch.testing.assert_close(found, wanted, atol=2e-5, rtol=1e-4)


def counts_batches(together):
    """It sizes its schedule by ``len(loader)``, and acts on the batch's index."""
    data, model = points(12 * 8), nn.Linear(4, 1)
    accelerator, loader, optimizer, gossip = accelerated(together, data, model, 8, passes=3)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer.optimizer, 2 * len(loader) // 3)
    steps = evaluations = 0
    for epoch in range(2):
        total = 0.0
        for i, (x, y) in enumerate(loader):
            with accelerator.accumulate(model):
                accelerator.backward(loss := mse_loss(model(x), y))
                optimizer.step()
                optimizer.zero_grad()
            total += loss.item() / len(loader)
            steps += accelerator.sync_gradients
            if (i + 1) % 3 == 0:
                schedule.step()
            if i + 1 in (6, len(loader)):
                evaluations += 1
                together and gossip.average_parameters()
            if (epoch, i + 1) == (1, 9):
                break
    end = [steps, evaluations, *schedule.get_last_lr(), *weights_of(model)]
    return {"loss": total, "end": end}


def case_an_accumulating_loop_under_accelerate_sees_every_batch():
    if HAS_ACCELERATE:
        _, (plain,), ((first,), (second,)) = compare(counts_batches)
        assert plain["end"][:2] == [7, 3]
        require_close([first["end"], second["end"]], [plain["end"]] * 2)
        require_close((first["loss"] + second["loss"]) / 2, plain["loss"])


def sequences(together, *, size, passes):
    """Its ``BatchNorm1d`` gets a sequence, so one row is enough. The last batch is short."""
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(12 * size - 1, 2, 5))
    model = nn.Sequential(nn.Conv1d(2, 3, 1), nn.BatchNorm1d(3))
    accelerator, loader, optimizer, _ = accelerated(together, data, model, size, passes)
    sizes = []
    for (x,) in loader:
        sizes.append(len(x))
        with accelerator.accumulate(model):
            accelerator.backward(model(x).square().mean())
            optimizer.step()
            optimizer.zero_grad()
    assert model[1]._forward_pre_hooks == model[1]._forward_hooks == {}
    return [len(loader), len(sizes), max(sizes)]


def case_batch_norm_1d_after_a_convolution_sees_every_batch_in_parts():
    if HAS_ACCELERATE:
        loops = partial(sequences, size=2, passes=4), partial(sequences, size=4, passes=1)
        assert compare(*loops)[2] == [[[12, 12, 1], [12, 12, 2]]] * 2


def segments(together, *, is_frozen):
    torch.manual_seed(0)
    images = torch.randn(40, 3, 8, 8)
    data = TensorDataset(images, images.argmax(1))
    model = nn.Sequential(nn.Conv2d(3, 4, 1), nn.BatchNorm2d(4), nn.Conv2d(4, 3, 1))
    model[1].train(not is_frozen)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    loader = divided(data, 2) if together else DataLoader(data, 2)
    together and ddp.attach(model, optimizer, **EXACT)
    for x, y in loader:
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
    return cross_entropy(model(images), images.argmax(1)).item()


def case_batch_norm_2d_trains_with_one_image_on_each_machine():
    _, plain, (found, _) = compare(*(partial(segments, is_frozen=one) for one in (True, False)))
    require_close(found[0], plain[0])
    assert found[1] < 1.2 * plain[1] < 0.5


def largest_batch(together, *, length, size, passes=1):
    data, model = points(length), nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    loader = divided(data, size, passes) if together else DataLoader(data, size * passes)
    passes = passes if together else 1
    together and ddp.attach(model, optimizer, backward_passes_per_step=passes, **EXACT)
    sizes = []
    for i, (x, y) in enumerate(loader, 1):
        sizes.append(len(x))
        (mse_loss(model(x), y) / passes).backward()
        if i % passes == 0:
            optimizer.step()
            optimizer.zero_grad()
    return {"sizes": sorted(set(sizes)), "weights": weights_of(model)}


def largest_accumulated_batch(together, *, size=8, reduction="mean", norm=(), skip=0, **options):
    """It counts its steps by ``sync_gradients``."""
    data = points(16 * size)
    model = nn.Sequential(nn.Linear(4, 2), *deepcopy(norm), nn.Linear(2, 1))
    accelerator, loader, optimizer, _ = accelerated(together, data, model, size, 4, **options)
    sizes, steps = [], skip // 4
    for x, y in accelerator.skip_first_batches(loader, skip) if skip else loader:
        sizes.append(len(x))
        with accelerator.accumulate(model):
            accelerator.backward(mse_loss(model(x), y, reduction=reduction))
            optimizer.step()
            optimizer.zero_grad()
        steps += accelerator.sync_gradients
    assert steps == 4
    return {"sizes": sorted(set(sizes)), "weights": weights_of(model), "batches": len(sizes)}


def same_weights(*programs, **settings):
    """Return the job, and the results of both machines."""
    job, plain, machines = compare(*programs, **settings)
    for found in machines:
        require_close([one["weights"] for one in found], [one["weights"] for one in plain])
    return job, machines


def case_a_batch_need_only_fit_when_it_is_divided():
    programs = [partial(largest_batch, length=4 * 135 + 3, size=4)]  # The last batch is short.
    programs += [partial(largest_accumulated_batch, size=4)] * HAS_ACCELERATE
    for found in same_weights(*programs)[1]:
        assert {max(one["sizes"]) for one in found} == {2}


def case_also_a_short_step_of_unequal_machines_is_divided():
    def machine(number):
        how = {"length": 16 * 3 + 15, "size": 16 >> number, "passes": 1 << number}
        plain, found = (largest_batch(together, **how) for together in (False, True))
        require_close(found["weights"], plain["weights"])
        assert max(found["sizes"]) == how["size"] // 2, found

    require(run_job(machine, SPEED=1), [0, 0])


def case_no_share_is_rounded_up_to_an_even_one():
    job, machines = same_weights(partial(largest_batch, length=56, size=10))
    assert [max(found["sizes"]) for (found,) in machines] == [5, 5]
    assert "GOSSIP_HVD_SHARES=aligned" in job[0].text


def on_two_and_three_ranks(**settings):
    """Batches of 3 and of 2 have no common divisor. Return the job, and each rank's largest."""

    def machine(number):
        plain = largest_batch(False, length=34, size=6)
        found = largest_batch(True, length=34, size=3 - number)
        require_close(found["weights"], plain["weights"])
        say("size", max(found["sizes"]))

    require(job := run_job(machine, ranks=[2, 3], SPEED=1, **settings), [0] * 5)
    return job, [end.said("size")[0] for end in job]


def case_batch_sizes_without_a_common_divisor_are_divided():
    job, sizes = on_two_and_three_ranks()
    assert sizes == [2, 1, 1, 1, 1]
    assert "GOSSIP_HVD_SHARES=aligned" in job[0].text


def case_shares_are_even_if_that_makes_none_larger():
    for (found,) in same_weights(partial(largest_batch, length=58, size=12))[1]:
        assert not any(size % 2 for size in found["sizes"])


def case_aligned_shares_are_even():
    for (found,) in same_weights(partial(largest_batch, length=56, size=10), SHARES="aligned")[1]:
        assert not any(size % 2 for size in found["sizes"])
    assert on_two_and_three_ranks(SHARES="aligned")[1] == [3, 3, 2, 2, 2]


def case_accelerate_divides_passes_where_a_batch_has_too_few_rows():
    if HAS_ACCELERATE:
        pooled = [nn.Unflatten(1, (2, 1, 1)), nn.BatchNorm2d(2), nn.Flatten()]
        loops = (
            {"size": 1, "reduction": "sum"},
            {"size": 2, "norm": [nn.BatchNorm1d(2)], "reduction": "sum"},
            {"size": 3, "norm": [nn.BatchNorm1d(2, track_running_stats=False)], "skip": 4},
            {"size": 2, "norm": pooled, "workers": 2},
        )
        job, machines = same_weights(*(partial(largest_accumulated_batch, **how) for how in loops))
        assert [[max(one["sizes"]) for one in found] for found in machines] == [[1, 2, 3, 2]] * 2
        assert all(one["batches"] < 16 for found in machines for one in found[:2])
        assert job[0].text.count("cannot train on a single row") == 3
        assert "already loaded" not in job[0].text


def case_an_epoch_that_is_loaded_before_batch_norm_fails_trains_with_a_warning():
    if HAS_ACCELERATE:
        how = {"size": 2, "norm": [nn.BatchNorm1d(2)], "skip": 12, "workers": 2}
        job, _, ((first,), (second,)) = compare(partial(largest_accumulated_batch, **how))
        assert first["weights"] == second["weights"]
        assert "already loaded" in job[0].text


def case_a_summed_loss_is_told_the_argument_that_divides_its_passes():
    if HAS_ACCELERATE:
        summed = partial(largest_accumulated_batch, reduction="sum")
        job, plain, (found, _) = compare(partial(summed, divide_passes=True), summed)
        require_close(found[0]["weights"], plain[0]["weights"])
        assert (found[0]["sizes"], found[1]["sizes"]) == ([8], [4])
        assert job[0].text.count("call prepare_divided with divide_passes=True") == 1


if __name__ == "__main__":
    main(globals())
