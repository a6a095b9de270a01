"""Runs each use case of Accelerate's guides once on two nodes, and checks its result."""

from __future__ import annotations

import logging
import os
import tempfile
import traceback
import warnings
from importlib.util import find_spec
from typing import Any
from unittest import mock

import torch
from accelerate import PartialState, utils
from accelerate.local_sgd import LocalSGD
from accelerate.logging import get_logger
from accelerate.tracking import GeneralTracker, on_main_process
from impatient import outlast_them, short_timeouts
from safetensors.torch import load_file
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset, WeightedRandomSampler

import gossip_hvd.torch as hvd
from gossip_hvd.torch.accelerate import GossipAccelerator
from gossip_hvd.torch.trainers.accelerate.horovod_backend import tell_ranks

warnings.simplefilter("ignore")
accelerator = GossipAccelerator(
    node_size=1, gossip={"method": "crossover"}, gradient_accumulation_steps=2, cpu=True
)
rank, size = hvd.rank(), hvd.size()
data = TensorDataset(torch.randn(32, 4, generator=torch.Generator().manual_seed(0)))


def folder() -> str:
    made: str = hvd.broadcast_object(tempfile.mkdtemp())
    return made


def prepared(outputs: int = 2) -> Any:
    torch.manual_seed(rank)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, outputs))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    return accelerator.prepare(model, optimizer, DataLoader(data, 4, shuffle=True), schedule)


def assert_equal(model: torch.nn.Module) -> None:
    """Check that replicas are equal: two nodes with ATC have the exact mean after every step."""
    weights = hvd.allgather_object([p.detach().tolist() for p in model.parameters()])
    assert all(one == weights[0] for one in weights), "replicas differ"


def epoch(model: Any, optimizer: Any, loader: Any, schedule: Any, clip: Any = None) -> int:
    steps = 0
    for (x,) in loader:
        with accelerator.accumulate(model), accelerator.autocast():
            accelerator.backward(model(x).square().mean())
            if accelerator.sync_gradients and clip is not None:
                clip(model.parameters())
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
        steps += 1
    return steps


# The uses --------------------------------------------------------------------------------------


def accumulation_clipping_and_schedules() -> None:
    for clip in (
        lambda ps: accelerator.clip_grad_norm_(ps, 0.1),
        lambda ps: accelerator.clip_grad_value_(ps, 0.01),
    ):
        model, optimizer, loader, schedule = prepared()
        assert epoch(model, optimizer, loader, schedule, clip) == 32 // 4 // size
        assert optimizer.optimizer.gossip.round == 32 // 4 // size // 2
        rates = hvd.allgather_object(schedule.get_last_lr())
        assert all(one == rates[0] for one in rates)
        assert rates[0][0] < 0.01
        hvd.average_parameters(model)  # A clipped step differs from its prediction.
        assert_equal(model)


def no_sync_by_hand() -> None:
    model, optimizer, loader, _ = prepared()
    (x,) = next(iter(loader))
    with accelerator.no_sync(model):
        accelerator.backward(model(x).sum())
    assert optimizer.optimizer.gossip.round == 0
    accelerator.backward(model(x).sum())
    optimizer.step()
    optimizer.zero_grad()
    assert optimizer.optimizer.gossip.round == 1
    assert_equal(model)


def two_models_and_optimizers() -> None:
    g, g_step, loader, _ = prepared(4)
    d, d_step, _, _ = prepared(1)
    for (x,) in loader:
        d_step.zero_grad()
        accelerator.backward(d(g(x).detach()).square().mean())
        d_step.step()
        g_step.zero_grad()
        accelerator.backward((d(g(x)) - 1).square().mean())
        g_step.step()
    assert_equal(g)
    assert_equal(d)


def weights_by_safetensors() -> None:
    model, optimizer, loader, schedule = prepared()
    epoch(model, optimizer, loader, schedule)
    where, wanted = folder(), accelerator.unwrap_model(model).state_dict()
    path = os.path.join(where, "model.safetensors")
    accelerator.save(accelerator.get_state_dict(model), path, safe_serialization=True)
    accelerator.wait_for_everyone()
    for saved in (load_file(path),):
        assert saved.keys() == wanted.keys()
        assert all(torch.equal(saved[name], wanted[name]) for name in wanted)
    accelerator.wait_for_everyone()
    accelerator.save_model(model, where)
    accelerator.wait_for_everyone()
    saved = load_file(path)
    assert saved.keys() == wanted.keys()
    assert all(torch.equal(saved[name], wanted[name]) for name in wanted)


def state_saved_and_loaded() -> None:
    model, optimizer, loader, schedule = prepared()
    epoch(model, optimizer, loader, schedule)
    where = folder()
    kept = [p.detach().clone() for p in model.parameters()]
    for safe in (True, False):
        accelerator.save_state(where, safe_serialization=safe)
        accelerator.wait_for_everyone()
        epoch(model, optimizer, loader, schedule)
        accelerator.load_state(where)
        assert all(torch.equal(a, b) for a, b in zip(kept, model.parameters(), strict=True))
        accelerator.wait_for_everyone()
    epoch(model, optimizer, loader, schedule)
    assert_equal(model)


def metrics_gathered() -> None:
    model, _, loader, _ = prepared()
    rows = 0
    with torch.no_grad():
        for (x,) in loader:
            rows += len(accelerator.gather_for_metrics(model(x)))
    assert rows == 32


def triggers_and_trackers() -> None:
    if rank == 1:
        accelerator.set_trigger()
    assert accelerator.check_trigger(), "rank 1 set the trigger, and another rank does not see it"
    assert not accelerator.check_trigger()


def skipped_batches() -> None:
    model, optimizer, loader, schedule = prepared()
    rest = accelerator.skip_first_batches(loader, 2)
    assert epoch(model, optimizer, rest, schedule) == 32 // 4 // size - 2


def memory_released() -> None:
    model, optimizer, loader, schedule = prepared()
    epoch(model, optimizer, loader, schedule)
    model, optimizer, loader, schedule = accelerator.free_memory(model, optimizer, loader, schedule)
    assert model is None
    model, optimizer, loader, schedule = prepared()
    epoch(model, optimizer, loader, schedule)
    assert_equal(model)


def uneven_inputs() -> None:
    model, optimizer, loader, schedule = prepared()
    with accelerator.join_uneven_inputs([model]):
        epoch(model, optimizer, loader, schedule)
    assert_equal(model)


def uneven_batches_are_joined() -> None:
    accelerator.free_memory()
    model, optimizer, _, _ = prepared()
    loader, steps = accelerator.prepare(DataLoader(data[:12][0], 4)), 0
    with accelerator.join_uneven_inputs([model], even_batches=False):
        for x in loader:
            optimizer.optimizer.zero_grad()
            accelerator.backward(model(x).square().mean())
            optimizer.optimizer.step()
            steps += 1
    assert hvd.allgather_object(steps) == [2, 1]
    assert len(loader) == 2
    assert_equal(model)


def free_functions_and_the_state() -> None:
    mine = torch.tensor([rank + 1.0])
    assert utils.gather({"a": mine})["a"].tolist() == [1, 2]
    assert utils.gather_object([rank]) == [0, 1]
    assert utils.reduce(mine).item() == 1.5
    assert accelerator.reduce(mine, "max").item() == 2
    assert utils.broadcast(mine.clone(), from_process=1).item() == 2
    assert utils.broadcast_object_list([rank], from_process=1) == [1]
    assert utils.pad_across_processes(torch.ones(rank + 1)).tolist() == [1, rank]
    torch.manual_seed(rank)
    utils.synchronize_rng_states(["torch"])
    assert len(set(hvd.allgather_object(torch.rand(1).item()))) == 1
    assert accelerator.use_distributed
    with PartialState().split_between_processes(torch.arange(3), apply_padding=True) as part:
        assert part.tolist() == [[0, 1], [2, 2]][rank]
    where = os.path.join(folder(), "made")
    with PartialState().main_process_first():
        assert os.path.exists(where) == bool(rank)
        os.makedirs(where, exist_ok=True)


def decorators_trackers_and_the_logger() -> None:
    ran = []

    class Tracker(GeneralTracker):
        name, requires_logging_directory, tracker = "own", False, None

        @on_main_process
        def log(self, values, step=None):
            ran.append("tracker")

    with mock.patch.object(accelerator, "trackers", [Tracker()]):
        accelerator.log({"loss": 1.0})
    accelerator.on_main_process(ran.append)("main")
    PartialState().on_local_main_process(ran.append)("local")
    accelerator.on_last_process(ran.append)("last")
    accelerator.on_process(ran.append, process_index=1)("second")
    logger = get_logger("program")
    with mock.patch.object(logger.logger, "log") as logged:
        logger.warning("once")
    assert logged.call_count == (rank == 0)
    assert ran == [["tracker", "main", "local"], ["last", "second"]][rank], ran


def random_samplers_with_different_seeds() -> None:
    torch.manual_seed(rank)
    for sampler in (
        SubsetRandomSampler(range(40)),
        WeightedRandomSampler([1.0] * 40, 40, replacement=False),
        SubsetRandomSampler(range(40), torch.Generator().manual_seed(rank)),
    ):
        loader = accelerator.prepare(DataLoader(torch.arange(80), 4, sampler=sampler))
        epochs = [torch.cat([accelerator.gather(x) for x in loader]).tolist() for _ in range(2)]
        assert [sorted(seen) for seen in epochs] == [list(range(40))] * 2
        assert epochs[0] != epochs[1]


def any_order_in_prepare() -> None:
    for together in (True, False):
        accelerator.free_memory()
        torch.manual_seed(rank)
        model = torch.nn.Linear(4, 2)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        given = schedule, optimizer, DataLoader(data, 4), model
        ready = accelerator.prepare(*given) if together else map(accelerator.prepare, given)
        schedule, optimizer, loader, same = ready
        assert same is model, "the model was wrapped"
        if together:
            assert set(optimizer.optimizer._parameter_names.values()) == {"0.weight", "0.bias"}
        assert_equal(model)
        epoch(model, optimizer, loader, schedule)
        assert optimizer.optimizer.gossip.round == 2
        assert_equal(model)


def an_optimizer_need_not_be_prepared() -> None:
    accelerator.free_memory()
    for through_accelerator in (True, False):
        model = torch.nn.Linear(4, 2)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        model = accelerator.prepare(model)
        for step in (1, 2):
            optimizer.zero_grad()
            loss = model(data[rank][0]).square().sum()
            accelerator.backward(loss) if through_accelerator else loss.backward()
            with mock.patch.object(logging.getLogger("gossip_hvd"), "warning") as warning:
                optimizer.step()
            assert warning.called == (step == 1 and not through_accelerator and rank == 0)
            assert optimizer.gossip.round == step
            assert_equal(model)
    accelerator.free_memory()


def the_first_clipping_sees_the_mean_gradient() -> None:
    own = GossipAccelerator(gossip={"method": "allreduce"}, gradient_accumulation_steps=2, cpu=True)
    model = own.prepare(torch.nn.Linear(1, 1, bias=False))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with own.no_sync(model):
        model(torch.tensor([1.0])).backward()
    model(torch.tensor([4.0 * rank])).backward()
    assert own.clip_grad_norm_(model.parameters(), 1.0).item() == 3
    optimizer.step()
    assert optimizer.gossip.round == 1

    foreign = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), 0.1)
    with mock.patch.object(model, "named_parameters", wraps=model.named_parameters) as walk:
        for _ in range(3):
            foreign.step()
    assert walk.call_count == 1


def streams_with_files_of_different_sizes() -> None:
    if find_spec("datasets") is None:
        return
    import datasets

    def rows(files):
        return ({"number": number} for file in files for number in range(*file))

    files = {"files": [(0, 20), (20, 24)]}
    stream = datasets.IterableDataset.from_generator(rows, gen_kwargs=files)
    loader = accelerator.prepare(DataLoader(stream, 4))
    assert torch.cat([accelerator.gather(x["number"]) for x in loader]).tolist() == [*range(24)]


def the_main_process_may_take_long() -> None:
    hvd.barrier()
    if rank == 0:
        with accelerator.main_process_first():
            outlast_them()
    else:
        with short_timeouts(), accelerator.main_process_first():
            pass


def each_rank_gets_a_gpu() -> None:
    for gpus, wanted in ((2, rank), (1, 0)):
        state = mock.Mock(device=torch.device("cuda"))
        with mock.patch.multiple(torch.cuda, device_count=lambda n=gpus: n, set_device=mock.Mock()):
            tell_ranks(state)
        assert (state.device.index, state.distributed_type) == (wanted, "MULTI_GPU")


def what_has_no_effect_is_named() -> None:
    model, *_ = prepared()
    with mock.patch.object(logging.getLogger("gossip_hvd"), "warning") as warning:
        with LocalSGD(accelerator, model, 4) as local:
            local.step()
        GossipAccelerator(cpu=True, fsdp_plugin=object(), gradient_accumulation_steps=2)
    said = str(warning.call_args_list)
    assert ("'period': 4" in said, "fsdp_plugin" in said) == (rank == 0, rank == 0), said
    assert warning.call_count == 2 * (rank == 0)


def the_program_goes_on_after_end_training() -> None:
    accelerator.end_training()
    assert utils.gather_object([rank]) == [0, 1]


def split_between_processes() -> None:
    with accelerator.split_between_processes(list(range(2 * size))) as mine:
        assert mine == [2 * rank, 2 * rank + 1], mine


def no_sync_concerns_its_model_only() -> None:
    (maker, of_maker, *_), (critic, *_) = prepared(4), prepared()
    with accelerator.no_sync(critic):
        accelerator.backward(critic(maker(torch.randn(8, 4) + rank)).square().mean())
        of_maker.optimizer.step()
    assert of_maker.optimizer.gossip.round == 1
    assert accelerator._optimizers[-1].optimizer.gossip._model.engine.pending == 0
    assert_equal(maker)


def a_head_that_no_rank_uses_stays_as_it_is() -> None:
    handler = utils.DistributedDataParallelKwargs(find_unused_parameters=True)
    for method in ("crossover", "allreduce"):
        finding = GossipAccelerator(gossip={"method": method}, kwargs_handlers=[handler], cpu=True)
        heads = torch.nn.ModuleList(torch.nn.Linear(4, 2) for _ in range(2))
        heads, optimizer = finding.prepare(heads, torch.optim.AdamW(heads.parameters(), 0.1))
        with finding.join_uneven_inputs([heads], even_batches=False):
            for step in range(3 + rank):
                optimizer.zero_grad()
                finding.backward(heads[step > 0](torch.randn(8, 4)).square().mean())
                optimizer.optimizer.step()
                if step == 0:
                    resting = heads[0].weight.detach().clone()
        torch.testing.assert_close(heads[0].weight, resting, atol=1e-7, rtol=0)
        assert_equal(heads)


USES = [
    accumulation_clipping_and_schedules,
    no_sync_by_hand,
    no_sync_concerns_its_model_only,
    two_models_and_optimizers,
    weights_by_safetensors,
    state_saved_and_loaded,
    metrics_gathered,
    triggers_and_trackers,
    skipped_batches,
    memory_released,
    uneven_inputs,
    split_between_processes,
    uneven_batches_are_joined,
    free_functions_and_the_state,
    decorators_trackers_and_the_logger,
    random_samplers_with_different_seeds,
    any_order_in_prepare,
    an_optimizer_need_not_be_prepared,
    streams_with_files_of_different_sizes,
    the_first_clipping_sees_the_mean_gradient,
    the_main_process_may_take_long,
    each_rank_gets_a_gpu,
    what_has_no_effect_is_named,
    a_head_that_no_rank_uses_stays_as_it_is,
    the_program_goes_on_after_end_training,
]

wrong = []
for use in USES:
    try:
        use()
        failure = ""
    except Exception:
        failure = traceback.format_exc()
    errors = hvd.allgather_object(failure)
    if any(errors):
        wrong.append(use.__name__)
    if rank == 0:
        print(use.__name__, "FAILED" if any(errors) else "passed", *filter(None, errors))
assert not wrong, wrong
if rank == 0:
    print("all passed")
