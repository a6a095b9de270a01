"""Types of values in checkpoints and broadcasts, default dtypes and devices, and resumed runs."""

from __future__ import annotations

import ast
import io
import logging
import shutil
import tempfile
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from torch.optim.lr_scheduler import LinearLR, MultiStepLR, SequentialLR
from warned import warned

import gossip_hvd
import gossip_hvd.torch as hvd
from gossip_hvd.collectives import group
from gossip_hvd.torch.core.model import saved

pytestmark = pytest.mark.large_model

PAIR = [Job(2)]

VALUES: dict[str, Any] = {
    "size": torch.Size([2, 3]),
    "dtype": torch.bfloat16,
    "device": torch.device("cuda", 1),
    "layout": torch.strided,
    "rate": np.float32(0.1),
    "milestones": Counter([2, 4]),
    "array": np.arange(6, dtype=np.uint16).reshape(2, 3),
    "nothing": np.zeros((0, 2)),
    "weight": torch.nn.Parameter(torch.ones(2), requires_grad=False),
}


@contextmanager
def directory(me: Rank) -> Iterator[Path]:
    path = Path(me.gather(tempfile.mkdtemp())[0])
    try:
        yield path
        me.settle()
    finally:
        shutil.rmtree(path, ignore_errors=True)


def assert_same(found: Any, expected: Any) -> None:
    assert found.keys() == expected.keys()
    for name, value in expected.items():
        assert type(found[name]) is type(value), name
        if isinstance(value, np.ndarray):
            assert found[name].dtype == value.dtype
            assert np.array_equal(found[name], value)
        elif isinstance(value, torch.Tensor):
            assert torch.equal(found[name], value)
            assert found[name].requires_grad == value.requires_grad
        else:
            assert found[name] == value, name


@on_ranks(PAIR)
def test_values_are_restored_from_a_checkpoint_with_their_types(me: Rank) -> None:
    model = torch.nn.BatchNorm1d(2)
    optimizer = torch.optim.SGD(model.parameters(), lr=np.float64(0.1), momentum=0.9)
    hvd.DistributedOptimizer(optimizer, model.named_parameters())
    best = model.state_dict()
    with directory(me) as path:
        hvd.save_checkpoint(
            path, model=model, optimizer=optimizer, extra={"all": VALUES, "best": best}
        )
        optimizer.param_groups[0]["lr"] = 1.0
        found = hvd.restore(path, model=model, optimizer=optimizer)
    assert found is not None
    assert_same(found.extra["all"], VALUES)
    assert_same(found.extra["best"], best)
    assert found.extra["best"]._metadata == best._metadata
    assert type(optimizer.param_groups[0]["lr"]) is np.float64
    assert optimizer.param_groups[0]["lr"] == 0.1


@on_ranks(PAIR)
def test_values_are_broadcast_with_their_types(me: Rank) -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=np.float32(0.1 + me.rank))
    # The values are in a group, because PyTorch converts those in the state of a parameter.
    optimizer.param_groups[0]["all"] = VALUES if me.rank == 0 else None
    hvd.broadcast_optimizer_state(optimizer, 0)
    assert_same(optimizer.param_groups[0]["all"], VALUES)
    assert type(optimizer.param_groups[0]["lr"]) is np.float32


def scheduled() -> tuple[Any, Any]:
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.4)
    parts = [
        LinearLR(optimizer, start_factor=0.25, total_iters=3),
        MultiStepLR(optimizer, milestones=[2, 4], gamma=0.1),
    ]
    return optimizer, SequentialLR(optimizer, parts, milestones=[3])


def rates(optimizer: Any, schedule: Any, epochs: int) -> list[float]:
    found = []
    for _ in range(epochs):
        optimizer.step()
        schedule.step()
        found.append(optimizer.param_groups[0]["lr"])
    return found


@on_ranks(PAIR)
def test_a_schedule_continues_from_a_checkpoint(me: Rank) -> None:
    whole = rates(*scheduled(), 9)
    optimizer, schedule = scheduled()
    first = rates(optimizer, schedule, 2)
    with directory(me) as path:
        hvd.save_checkpoint(path, optimizer=optimizer, extra=schedule.state_dict())
        optimizer, schedule = scheduled()
        found = hvd.restore(path, optimizer=optimizer)
    assert found is not None
    schedule.load_state_dict(found.extra)
    assert first + rates(optimizer, schedule, 7) == whole


class Projector:
    """What GaLore keeps in its optimizer's state."""

    def __init__(self, basis: torch.Tensor) -> None:
        self.basis = basis


@on_ranks(PAIR)
def test_sparse_momentum_and_objects_of_an_optimizer_resume_to_the_bit(me: Rank) -> None:
    def made() -> tuple[Any, Any]:
        torch.manual_seed(0)
        model = torch.nn.Embedding(20, 3, sparse=True)
        sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        return model, hvd.DistributedOptimizer(sgd, model.named_parameters(), method="crossover")

    def train(model: Any, optimizer: Any) -> list[Any]:
        for step in range(3):
            optimizer.zero_grad()
            model(torch.tensor([step, 1, 1, 5 + me.rank])).square().mean().backward()
            optimizer.step()
        return model.weight.tolist()

    model, optimizer = made()
    train(model, optimizer)
    matrix = torch.eye(4)
    layouts = [matrix.to_sparse_csr(), matrix.to_sparse_csc(), matrix.to_sparse_bsr((2, 2))]
    optimizer.state[model.weight]["projector"] = Projector(matrix)
    with directory(me) as path:
        hvd.save_checkpoint(path, model=model, optimizer=optimizer, extra=layouts)
        whole = train(model, optimizer)
        for merge in (True, False):
            model, optimizer = made()
            found = hvd.restore(path, model=model, optimizer=optimizer, merge=merge)
            state = optimizer.state[model.weight]
            assert state["momentum_buffer"].is_sparse
            assert torch.equal(state["projector"].basis, matrix)
            assert (train(model, optimizer) == whole) is not merge
    assert [one.layout for one in found.extra] == [one.layout for one in layouts]
    assert all(torch.equal(one.to_dense(), matrix) for one in found.extra)


class Images(torch.Tensor):
    """A user's subclass of ``torch.Tensor``."""


class Scaled(torch.Tensor):
    """Has its values in other tensors, as the 8-bit moments of torchao have."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # Results are plain tensors.

    def __new__(cls, codes: torch.Tensor, scale: float) -> Any:
        made = torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)
        made.codes, made.scale = codes, scale
        return made

    def __tensor_flatten__(self) -> Any:
        return ["codes"], self.scale

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, args: Any, kwargs: Any = None) -> Any:
        return function(args[0].codes * args[0].scale, *args[1:], **(kwargs or {}))


@on_ranks(PAIR)
def test_tensors_of_all_kinds_come_back(me: Rank) -> None:
    values = torch.tensor([[1.0, 2.0], [3.0, 4.0]])
    images, marked = values.as_subclass(Images), values.clone()
    images.source = marked.source = "camera"
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch calls some of them experimental or deprecated.
        scales, points = torch.tensor([0.5, 0.25]), torch.tensor([0, 1])
        quantized = [
            torch.quantize_per_tensor(values, 0.5, 3, torch.quint8),
            torch.quantize_per_channel(values, scales, points, 1, torch.qint8),
        ]
        rare = values.to(torch.complex32)
        extra = [images, marked, Scaled(values.to(torch.int8), 0.5), rare, *quantized]
        with directory(me) as path:
            hvd.save_checkpoint(path, extra=extra)
            found = hvd.restore(path).extra
        assert [(type(t), t.dtype) for t in found] == [(type(t), t.dtype) for t in extra]
        assert all(torch.equal(one, values) and one.source == "camera" for one in found[:2])
        assert torch.equal(found[2] * 2, values)
        assert torch.equal(found[3].to(torch.complex64).real, values)
        assert all(torch.equal(one.dequantize(), values) for one in found[4:])


class Clip:
    """An object with code of its own."""

    def __call__(self, value: float) -> float:
        return min(value, self.limit)


@on_ranks(PAIR)
def test_a_file_names_only_functions_and_classes_that_the_program_vouches_for(me: Rank) -> None:
    def made(function: Any) -> Any:
        return torch.optim.SGD([{"params": [torch.ones(1)], "squash": function}], lr=0.1)

    clip, optimizer = Clip(), made(torch.sign)
    clip.limit = 2
    with directory(me) as path:
        hvd.save_checkpoint(path, optimizer=made(torch.tanh))
        hvd.restore(path, optimizer=optimizer)
        assert optimizer.param_groups[0]["squash"] is torch.tanh
        for value, why in ((rates, "add_safe_globals"), (lambda: 0, "no name"), (clip, "only")):
            with pytest.raises(hvd.CheckpointError, match=why):
                hvd.save_checkpoint(path, extra=value)
        if not hasattr(torch.serialization, "safe_globals"):
            return
        with torch.serialization.safe_globals([rates, Clip]):
            hvd.save_checkpoint(path, extra=[rates, Clip, clip])
            function, kind, again = hvd.restore(path).extra
        assert (function, kind, again(5)) == (rates, Clip, 2)
        with pytest.raises(hvd.CheckpointError, match=r"names .*rates\. If you trust it"):
            hvd.restore(path)


@on_ranks(PAIR)
def test_optimizers_that_the_script_does_not_name_resume_too(me: Rank) -> None:
    def made(seed: int) -> tuple[list[Any], list[Any]]:
        """Two models; the first has two optimizers, and the second has buffers."""
        torch.manual_seed(seed)
        first = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
        second = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2, affine=False))
        optimizers = [
            hvd.DistributedOptimizer(
                torch.optim.Adam(part.parameters(), 0.1), part.named_parameters(), method="gossip"
            )
            for part in (*first, second.append(torch.nn.Linear(2, 2)))
        ]
        return [first, second], optimizers

    def values(models: list[Any]) -> list[Any]:
        return [value.tolist() for one in models for value in one.state_dict().values()]

    def train(models: list[Any], optimizers: list[Any]) -> list[Any]:
        for _ in range(2):
            for model in models:
                model.zero_grad()
                model(torch.eye(2) + me.rank).square().mean().backward()
            for optimizer in optimizers:
                optimizer.step()
        return values(models)

    models, optimizers = made(0)
    train(models, optimizers)
    with directory(me) as path:
        hvd.save_checkpoint(path, model=models[0], optimizer=optimizers[0])
        whole = train(models, optimizers)
        # A model that has trained since, and is not named, does not go back.
        assert len(hvd.restore(path, model=models[0], optimizer=optimizers[0]).rounds) == 2
        assert values(models[1:]) == whole[4:]
        for options, count in (({}, 3), ({"merge": True}, 3), ({"whole": False}, 1)):
            models, optimizers = made(1)
            found = hvd.restore(path, model=models[0], optimizer=optimizers[0], **options)
            assert [*found.rounds.values()] == [2] * count
            assert (train(models, optimizers) == whole) == (not options)
        # As a job does that starts from another one's checkpoint, and then resumes its own.
        models, optimizers = made(1)
        hvd.restore(path, model=models[0], optimizer=optimizers[0])
        train(models, optimizers)
        hvd.save_checkpoint(later := me.new_path(), model=models[0], optimizer=optimizers[0])
        models, optimizers = made(1)
        for folder in (path, later):
            hvd.restore(folder, model=models[0], optimizer=optimizers[0])
        assert values(models) == whole
        del optimizers[1:]
        with warned(me, "also holds 2 distributed optimizers"):
            hvd.restore(path, model=models[0], optimizer=optimizers[0])


@on_ranks([Job(2, node_size=None)])
def test_on_one_node_a_restore_leaves_another_training_alone(me: Rank) -> None:
    """Such a job makes no rounds."""

    def made() -> dict[str, Any]:
        model = torch.nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        return {"model": model, "optimizer": hvd.DistributedOptimizer(optimizer)}

    first, second, paths = made(), made(), (me.new_path(), me.new_path())
    hvd.save_checkpoint(paths[0], **first)
    second["model"](torch.ones(2)).sum().backward()
    second["optimizer"].step()
    trained = second["model"].weight.tolist()
    hvd.save_checkpoint(paths[1], **second)
    hvd.restore(paths[0], **first)
    assert second["model"].weight.tolist() == trained

    first, second = made(), made()
    hvd.restore(paths[1], **second)
    hvd.restore(paths[0], **first)
    assert second["model"].weight.tolist() == trained


@on_ranks(PAIR)
def test_a_restore_that_names_only_a_model_loads_no_optimizer(me: Rank) -> None:
    def made(rate: float) -> tuple[Any, Any]:
        model = torch.nn.Linear(2, 2)
        optimizer = torch.optim.Adam(model.parameters(), rate)
        return model, hvd.DistributedOptimizer(optimizer, model.named_parameters())

    teacher = torch.nn.Linear(2, 2)
    with directory(me) as path:
        model, optimizer = made(0.1)
        hvd.save_checkpoint(path, model=teacher)
        model, optimizer = made(0.001)
        before = model.weight.tolist()
        hvd.restore(path, model=teacher)
        assert model.weight.tolist() == before

        hvd.save_checkpoint(path, model=model)
        model, optimizer = made(1e-5)
        for options, rate in (({}, 1e-5), ({"whole": True}, 0.001)):
            hvd.restore(path, model=model, **options)
            assert (model.weight.tolist(), optimizer.param_groups[0]["lr"]) == (before, rate)


@on_ranks(PAIR)
def test_tensors_without_plain_values_are_refused_with_their_path(me: Rank) -> None:
    class Local(torch.Tensor):
        pass

    wrong = {
        "extra/a is a Local, whose class cannot be found": torch.ones(2).as_subclass(Local),
        "extra/a is a .*device meta": torch.empty(2, device="meta"),
    }
    with directory(me) as path:
        for message, value in wrong.items():
            with pytest.raises(hvd.CheckpointError, match=message):
                hvd.save_checkpoint(path, extra={"a": value})
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer.state[model.weight]["odd"] = torch.empty(2, device="meta")
    with pytest.raises(hvd.ConfigError, match=r"state/state/0/odd is a .*device meta"):
        hvd.broadcast_optimizer_state(optimizer, 0)


# Defaults of the program ------------------------------------------------------------------------


@contextmanager
def other_defaults() -> Iterator[None]:
    """Make double precision and a device without memory the defaults for new tensors."""
    torch.set_default_device("meta")
    torch.set_default_dtype(torch.float64)
    try:
        yield
    finally:
        torch.set_default_device("cpu")
        torch.set_default_dtype(torch.float32)


def use_everything(me: Rank, model: Any) -> None:
    """Call all functions that a script uses, with tensors on the CPU."""
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    ones = torch.ones(2, device="cpu", dtype=torch.float32)
    assert hvd.broadcast_object({"a": 1}) == {"a": 1}
    assert hvd.allgather_object(me.rank) == [*range(me.size)]
    for found in (
        hvd.allreduce(ones),
        hvd.allgather(ones),
        hvd.alltoall(ones),
        hvd.reducescatter(ones),
        hvd.broadcast(ones, 0),
    ):
        assert (found.device.type, found.dtype) == ("cpu", torch.float32)
    sparse = torch.sparse_coo_tensor(
        torch.zeros(1, 1, dtype=torch.int64, device="cpu"), ones[:1], (2,), device="cpu"
    )
    found = hvd.sparse_allreduce_async(sparse, "sparse", hvd.Sum)()
    assert found.device.type == "cpu"
    hvd.broadcast_parameters(model.state_dict(), 0)
    hvd.broadcast_optimizer_state(optimizer, 0)
    with directory(me) as path:
        hvd.save_checkpoint(path, model=model, optimizer=optimizer, extra=torch.Size([1]))
        assert hvd.restore(path, model=model, optimizer=optimizer) is not None


@on_ranks(PAIR)
def test_tensors_of_the_library_are_on_the_cpu_for_every_default(me: Rank) -> None:
    model = torch.nn.Linear(3, 2)
    with other_defaults():
        use_everything(me, model)
        hvd.join()


@on_ranks(PAIR)
def test_the_gradient_of_allgather_for_every_default(me: Rank) -> None:
    mine = torch.ones(1 + me.rank, device="cpu", requires_grad=True)
    with other_defaults():
        hvd.allgather(mine).sum().backward()
    assert mine.grad is not None
    assert mine.grad.tolist() == [1.0] * (1 + me.rank)


@on_ranks(PAIR)
def test_operations_and_broadcasts_in_inference_mode(me: Rank) -> None:
    model = torch.nn.Linear(3, 2)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    if me.rank == 0:
        model(torch.ones(1, 3)).sum().backward()
        optimizer.step()
    with torch.inference_mode():
        use_everything(me, torch.nn.Linear(3, 2))  # its weights are inference tensors
        use_everything(me, model)
        hvd.broadcast_parameters(model.state_dict(), 0)
        hvd.broadcast_optimizer_state(optimizer, 0)
    optimizer.zero_grad()
    model(torch.ones(1, 3)).sum().backward()
    optimizer.step()  # fails if its state has inference tensors
    assert len(set(me.gather(str(model.state_dict())))) == 1


FACTORIES = ("tensor", "as_tensor", "zeros", "ones", "empty", "full", "arange", "sparse_coo_tensor")


def test_every_new_tensor_says_its_device() -> None:
    """Otherwise the program's default device would be used."""
    folder = Path(gossip_hvd.__file__).parent / "torch"
    for path in folder.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            made = isinstance(node, ast.Call) and ast.unparse(node.func).removeprefix("torch.")
            if not made or made not in FACTORIES or not ast.unparse(node.func).startswith("torch."):
                continue
            assert isinstance(node, ast.Call)
            given = {keyword.arg for keyword in node.keywords}
            assert "device" in given, f"{path.name}:{node.lineno}"


# Operations -------------------------------------------------------------------------------------


@on_ranks(PAIR)
def test_overwriting_a_tensor_that_autograd_needs_is_an_error(me: Rank) -> None:
    weight = torch.full((600,), float(me.rank), requires_grad=True)
    loss = (weight * weight).sum()
    hvd.broadcast_(weight.data if me.rank == 0 else weight.detach(), 0)
    if me.rank == 1:
        with pytest.raises(RuntimeError, match="modified by an inplace operation"):
            loss.backward()


@on_ranks(PAIR)
def test_rows_that_are_too_large_for_one_call(me: Rank) -> None:
    """MPI cannot send more than 2 GiB in one call; the test sets a lower limit."""
    before, group.LARGEST = group.LARGEST, 1000
    try:
        mine = torch.full((5000 if me.rank else 3,), me.rank, dtype=torch.uint8)
        gathered = hvd.allgather(mine)
        assert gathered.tolist() == [0] * 3 + [1] * 5000
        received, counts = hvd.alltoall(mine, [1, len(mine) - 1])
        assert counts.tolist() == ([1, 1] if me.rank == 0 else [2, 4999])
        assert received.tolist() == [0] * counts[0] + [1] * counts[1]
        rows = torch.full((3, 2000), 1.0 + me.rank)
        assert torch.equal(
            hvd.reducescatter(rows, op=hvd.Sum), torch.full((2 - me.rank, 2000), 3.0)
        )
    finally:
        group.LARGEST = before


@on_ranks([Job(2, "node")])
def test_an_impossible_reduction_is_named_with_the_possible_ones(me: Rank) -> None:
    model = torch.nn.Linear(2, 1)

    def wrap(op: Any) -> None:
        hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), op=op)

    for op, name in ((hvd.Adasum, "Adasum"), (hvd.Min, "Min"), (hvd.Max, "Max")):
        with pytest.raises(hvd.ConfigError, match=rf"{name} \(op={op}\) cannot.*Average or Sum"):
            wrap(op)
    with pytest.raises(hvd.ConfigError, match="op=17, which is no reduction of Horovod's"):
        wrap(17)
    for act in (hvd.allreduce, hvd.reducescatter):
        with pytest.raises(NotImplementedError, match=r"Adasum \(op=2\).*horovod_scope='world'"):
            act(torch.ones(2), op=hvd.Adasum)
        with pytest.raises(ValueError, match="op=17, which is no reduction"):
            act(torch.ones(2), op=17)


@on_ranks([Job(2, "node", 2), Job(2, "world", 2)])
def test_batch_norm_without_running_statistics_is_evaluated_on_one_rank(me: Rank) -> None:
    torch.manual_seed(0)
    x = torch.randn(8, 3)
    ours = hvd.SyncBatchNorm(3, track_running_stats=False)
    plain = torch.nn.BatchNorm1d(3, track_running_stats=False)
    together = ours(x + 10 * me.rank)
    assert not torch.allclose(together, plain(x + 10 * me.rank), atol=1e-3)
    ours.eval()
    if me.rank == 0:
        torch.testing.assert_close(ours(x), plain.eval()(x))
    me.settle()


# Resumes ----------------------------------------------------------------------------------------


def train(model: Any, optimizer: Any, steps: int) -> int:
    """Train; returns the number of steps that sent data."""
    sending = 0
    for _ in range(steps):
        before = optimizer.gossip.bytes_sent
        optimizer.zero_grad()
        model(torch.ones(1, 4)).sum().backward()
        optimizer.step()
        sending += optimizer.gossip.bytes_sent > before
    return sending


@on_ranks(PAIR)
def test_a_resume_without_the_state_of_gossip_gives_one_warning(me: Rank) -> None:
    logged: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: logged.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("gossip_hvd").addHandler(handler)
    try:
        resumes(me, logged)
    finally:
        logging.getLogger("gossip_hvd").removeHandler(handler)


def resumes(me: Rank, logged: list[str]) -> None:
    def build(**options: Any) -> Any:
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
        hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
        return model, optimizer

    def resumed(file: io.BytesIO, number: int | None = None, **options: Any) -> int:
        model, optimizer = build(**options)
        if me.rank == 0:
            file.seek(0)
            optimizer.load_state_dict(torch.load(file, weights_only=True))
        hvd.broadcast_parameters(model.state_dict(), 0)
        hvd.broadcast_optimizer_state(optimizer, 0)
        if number is not None:
            optimizer.gossip.begin_at(number)
        return train(model, optimizer, 6)

    phased = {"method": "post_local_sgd", "switch": 4, "period": 3}
    model, optimizer = build(**phased)
    train(model, optimizer, 10)
    file = io.BytesIO()
    torch.save(optimizer.state_dict(), file)
    whole = train(model, optimizer, 6)
    lines = lambda: [line for line in logged if "begins at round 0 again" in line]  # noqa: E731
    assert not lines()
    resumed(file, method="gossip")  # in this method all rounds are alike
    assert resumed(file, 10, **phased) == whole
    assert not lines()
    for _ in range(2):
        assert resumed(file, **phased) > whole
    assert len(lines()) == (me.rank == 0)
    if me.rank == 0:
        assert "taken 10 steps before, and method 'post_local_sgd'" in lines()[0]
        assert "optimizer.gossip.begin_at(10)" in lines()[0]


@on_ranks(PAIR)
def test_one_layers_file_is_as_large_as_in_plain_pytorch(me: Rank) -> None:
    def size(layer: torch.nn.Module) -> int:
        file = io.BytesIO()
        torch.save(layer.state_dict(), file)
        return file.tell()

    model = torch.nn.Sequential(*(torch.nn.Linear(200, 200) for _ in range(10)))
    expected = size(torch.nn.Linear(200, 200))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hvd.DistributedOptimizer(optimizer, model.named_parameters())
    model(torch.ones(1, 200)).sum().backward()
    optimizer.step()
    assert size(model[3]) == expected
    for found in (hvd.broadcast_object(model[3]), *hvd.allgather_object(model[3])):
        assert size(found) == expected


def test_a_saved_dtype_that_this_pytorch_lacks_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(saved.DTYPES, "U16", raising=False)
    tensor = saved.Tensor(saved.TensorKind("U16", (1,)), np.zeros(2, np.uint8))
    with pytest.raises(hvd.CheckpointError, match=r"dtype uint16, which needs PyTorch 2\.3"):
        saved.from_saved(tensor)
