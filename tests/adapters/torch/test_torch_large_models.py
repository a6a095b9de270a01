"""Checks, merges and broadcasts work in pieces, and leave quantized or offloaded weights alone."""

from __future__ import annotations

import tempfile
from contextlib import contextmanager
from importlib.util import find_spec
from unittest import mock

import pytest
import torch
from launch import PROGRAMS, launch
from rank import Rank
from ranks import Job, on_ranks
from torch import nn
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

import gossip_hvd.torch as hvd
from gossip_hvd.anywhere.ddp import attaching, first_weights
from gossip_hvd.buffer import pieces
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.torch.core.checks import masks
from gossip_hvd.torch.core.model import resuming
from gossip_hvd.torch.core.model.broadcasting import broadcast_differing
from gossip_hvd.torch.core.model.buffers import broadcast_model
from gossip_hvd.torch.core.step import parameters

PIECE = 1 << 16
FP8 = getattr(torch, "float8_e4m3fn", torch.int8)


class LargestAllocation(TorchDispatchMode):
    """Notes the bytes of the largest result of an operation that is no view of its arguments."""

    largest = 0

    def __torch_dispatch__(self, operation, _, args=(), kwargs=None):
        results = operation(*args, **(kwargs or {}))
        if not any(one.alias_info for one in operation._schema.returns):
            tensors = filter(torch.is_tensor, pytree.tree_flatten(results)[0])
            self.largest = max([self.largest, *(t.numel() * t.element_size() for t in tensors)])
        return results


@contextmanager
def in_pieces():
    with mock.patch.object(pieces, "PIECE", PIECE), LargestAllocation() as allocations:
        yield
    assert 0 < allocations.largest <= 4 * PIECE


def frozen(values):
    return nn.Parameter(values, requires_grad=False)


def large_model(rank):
    """Its tensors have 16 pieces or more; all but the base and the mask differ between ranks."""
    torch.manual_seed(0)
    model = nn.Linear(2, 2)
    model.base = frozen(torch.randn(1024, 1024).bfloat16())
    model.register_buffer("mask", torch.rand(1024, 1024) > 0.5)
    model.teacher = frozen(torch.arange(1024.0).repeat(512, 1).t() + rank)
    model.eight_bits = frozen(torch.full((1024, 1024), 1.0 + 2 * rank).to(FP8))
    model.register_buffer("table", torch.full((1024, 512), rank, dtype=torch.int16))
    return model


@pytest.mark.extended
@on_ranks([Job(2, "node"), Job(2, "world")])
def test_a_broadcast_allocates_only_pieces(me: Rank) -> None:
    expected = large_model(1).state_dict()
    for broadcast in (
        broadcast_model,
        lambda m, root: hvd.broadcast_parameters(m.state_dict(), root),
    ):
        model = large_model(me.rank)
        with in_pieces():
            broadcast(model, 1)
        for name, tensor in model.state_dict().items():
            assert torch.equal(tensor.float(), expected[name].float()), name


@pytest.mark.extended
@on_ranks([Job(2)])
def test_a_merge_allocates_only_pieces(me: Rank) -> None:
    model = large_model(me.rank)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([model.weight, model.bias], lr=0.1))
    model(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    with in_pieces():
        hvd.average_parameters(model, buffers="auto")
    assert torch.equal(model.teacher, large_model(0.5).teacher)
    assert not model.table.any()


@on_ranks([Job(2)])
def test_a_broadcast_sends_the_tensors_that_differ_in_any_value(me: Rank) -> None:
    def state(rank):
        random = torch.Generator().manual_seed(rank)
        last = torch.ones(300, 300)
        last[-1, -1] = rank
        transposed = torch.ones(300, 300).cumsum(0)
        return {
            "random": torch.randn(300, 300, generator=random),
            "last": last,
            "equal": transposed.t().contiguous().t() if rank else transposed,
        }

    mine = state(me.rank)
    differing = broadcast_differing(mine, 1)
    names = {tensor.data_ptr(): name for name, tensor in mine.items()}
    assert [names[tensor.data_ptr()] for tensor in differing] == ["last", "random"]
    assert all(torch.equal(mine[name], tensor) for name, tensor in state(1).items())


@pytest.mark.skipif(not hasattr(torch, "uint4"), reason="this PyTorch has no such dtype")
@on_ranks([Job(2)])
def test_a_dtype_that_pytorch_cannot_copy_is_broadcast(me: Rank) -> None:
    bits = torch.full((200, 400), me.rank, dtype=torch.uint8)
    hvd.broadcast_parameters({"weight": bits.view(torch.uint4)}, 1)
    assert (bits == 1).all()


@on_ranks([Job(2)])
def test_weights_that_one_rank_has_offloaded_are_left_alone(me: Rank) -> None:
    model = nn.Linear(2, 2)
    model.base = frozen(torch.ones(64, 64, device="meta" if me.rank else "cpu"))
    hvd.average_parameters(model)
    hvd.broadcast_parameters(model.state_dict(), 1)
    assert model.base.is_meta if me.rank else model.base.all()


def test_the_check_for_masks_at_the_shape_of_a_large_embedding():
    embedding = torch.full((1, 1), 0.5, dtype=torch.bfloat16).expand(152_064, 3584)
    with LargestAllocation() as allocations:
        assert not masks._is_mask("embedding", embedding)
    assert 9 * allocations.largest <= pieces.PIECE  # CUDA widens the booleans that it counts.


def test_weights_that_a_broadcast_replaces_wait_on_disk(monkeypatch):
    monkeypatch.setattr(first_weights, "PIECE", PIECE)
    tensors = [torch.randn(512, 512).t(), torch.randn(300).half(), torch.randn(300)]
    expected = [tensors[0].clone(), torch.ones(300).half(), tensors[2].clone()]
    with in_pieces():
        kept = first_weights._KeptValues(tensors)
        for tensor in tensors:
            tensor.zero_()
        kept.note_received()
        tensors[1].data.fill_(1)  # The script loads this one.
        kept.write_back()
    assert kept._file.fileno() > 0
    torch.testing.assert_close(tensors, expected, rtol=0, atol=0)


def four_bits(seed, *, nested=True):
    import bitsandbytes

    torch.manual_seed(seed)
    layer = bitsandbytes.nn.Linear4bit(256, 64, False, compress_statistics=nested, quant_type="nf4")
    return nn.Sequential(layer.to("cpu"))


needs_bitsandbytes = pytest.mark.skipif(not find_spec("bitsandbytes"), reason="no bitsandbytes")


@pytest.mark.extended
@needs_bitsandbytes
@on_ranks([Job(2, "world")])
def test_quantized_bases_of_other_weights_are_sent_or_refused(me: Rank) -> None:
    model = four_bits(me.rank, nested=False)
    hvd.broadcast_parameters(model.state_dict(), 0)
    torch.testing.assert_close(model.state_dict(), four_bits(0, nested=False).state_dict())
    with pytest.raises(ConfigError, match=r"have quantized different weights as '0\.weight'"):
        hvd.broadcast_parameters(four_bits(me.rank).state_dict(), 0)


@pytest.mark.extended
@needs_bitsandbytes
def test_a_machine_that_returns_compares_its_quantized_base_and_gets_none():
    state = resuming.state_to_send(four_bits(0))
    assert not any(map(torch.is_tensor, state.values()))
    rounded = four_bits(0)
    rounded[0].weight.data[0] ^= 1
    rounded[0].weight.quant_state.state2.absmax *= 1 + 1e-6
    resuming.load_part(rounded, state)
    with pytest.raises(ValueError, match=r"quantized weight '0\.weight' has other values"):
        resuming.load_part(four_bits(1), state)


@pytest.mark.extended
@needs_bitsandbytes
@pytest.mark.skipif(not find_spec("lightning"), reason="no Lightning")
@pytest.mark.parametrize("strict", [True, False])
def test_lightning_sends_no_scales_of_a_quantized_base(strict):
    import lightning
    from lightning.fabric.plugins.environments import LightningEnvironment

    from gossip_hvd.anywhere.trainers.lightning.resuming import Position, _TrainerState

    def machine(seed, head):
        module = lightning.LightningModule()
        module.base = four_bits(seed)
        module.head = nn.Parameter(torch.tensor(head))
        module.strict_loading = strict
        without_mpi = LightningEnvironment()
        trainer = lightning.Trainer(accelerator="cpu", barebones=True, plugins=without_mpi)
        trainer.strategy.connect(module)
        module.trainer = trainer
        position = Position(0, 0, 0, 0, 1, None, [], [])
        return module, _TrainerState(trainer, "", {}, lambda: position, lambda _: None)

    sent = machine(0, 1.0)[1].collect()
    assert [n for n, v in sent[1]["state_dict"].items() if torch.is_tensor(v)] == ["head"]
    module, state = machine(0, 2.0)
    module.base[0].weight.quant_state.state2.absmax *= 1 + 1e-6
    state.load(sent)
    assert module.head == 1
    with pytest.raises(ConfigError, match=r"quantized weight 'base\.0\.weight' has other values"):
        machine(1, 2.0)[1].load(sent)


@on_ranks([Job(2), Job(2, "auto", 2)])
def test_placement_is_compared_inside_a_node_only(me: Rank) -> None:
    placed = [torch.ones(1), torch.ones(1, device="meta" if me.rank else "cpu")]
    current = session.current()
    if len(current.node_ranks) == 1:
        parameters.require_same_placement(current, placed, world=False)
    with pytest.raises(ConfigError, match="devices of parameters: rank 1 has 0 1, rank 0 has one"):
        parameters.require_same_placement(current, placed, world=len(current.node_ranks) == 1)


@on_ranks([Job(2)])
def test_a_checkpoint_with_the_names_of_data_parallel_is_restored(me: Rank) -> None:
    torch.manual_seed(0)
    saved = nn.DataParallel(nn.BatchNorm1d(2))
    nn.init.normal_(saved.module.weight)
    with tempfile.TemporaryDirectory() as own:
        folder = hvd.broadcast_object(own)
        hvd.save_checkpoint(folder, model=saved)
        for merge in (False, True):
            model = attaching._unwrapped(nn.DataParallel(nn.BatchNorm1d(2)))
            hvd.restore(folder, model=model, merge=merge)
            torch.testing.assert_close(model.state_dict(), saved.module.state_dict())
        hvd.barrier()


@pytest.mark.release
@pytest.mark.slow
def test_transfers_show_their_progress():
    outcome = launch(PROGRAMS / "large_transfers.py", 1, launcher="python", limit=120, cold=True)
    assert outcome.code == 0, outcome.text
    assert "passed: " in outcome.out
