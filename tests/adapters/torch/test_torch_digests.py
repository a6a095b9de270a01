"""The hashes of tensors: what they accept, what they notice, and what they hash once."""

import hashlib

import pytest
import torch
import xxhash

from gossip_hvd.buffer import pieces
from gossip_hvd.torch.core.operations import digests
from gossip_hvd.torch.core.operations.digests import digest_of, digest_to_store


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(pieces, "PIECE", 30_000)
    torch.manual_seed(0)


@pytest.mark.parametrize("shape", [(), (0, 3), (70_001,), (301, 257), (2, 3, 20_001)])
@pytest.mark.parametrize("dtype", [torch.float16, torch.int16])
def test_a_hash_is_that_of_the_values_in_order_whatever_the_strides(shape, dtype):
    tensor = (100 * torch.randn(shape)).to(dtype)
    data, backwards = tensor.numpy().tobytes(), [*range(len(shape))][::-1]
    transposed = tensor.permute(backwards).contiguous().permute(backwards)
    for one in (tensor, transposed, torch.cat([tensor.new_ones(1), tensor.flatten()])[1:]):
        assert digest_of(one) == xxhash.xxh3_128_hexdigest(data)
        assert digest_to_store(one) == hashlib.sha256(data).hexdigest()[:32]  # as in old files


class Wrapped(torch.Tensor):
    """Has the form of torchao's tensors: no memory of its own, and no operations."""

    def __new__(cls, values):
        tensor = torch.Tensor._make_wrapper_subclass(cls, values.shape)
        tensor.codes = values.to(torch.int8)
        return tensor

    def __tensor_flatten__(self):
        return ["codes"], None

    @classmethod
    def __torch_dispatch__(cls, *_):
        raise NotImplementedError


KINDS = {
    "FP8": lambda t: t.to(getattr(torch, "float8_e4m3fn", torch.int8)),
    "bool": lambda t: t > 1,
    "conjugate": lambda t: torch.complex(t, t).conj(),
    "sparse": lambda t: t.to_sparse(),
    "qint8": lambda t: torch.quantize_per_tensor(t, 0.1, 0, torch.qint8),
    "qint8 by channel": lambda t: torch.quantize_per_channel(
        t, torch.full([len(t)], 0.1), torch.zeros(len(t)).long(), 0, torch.qint8
    ),
    "wrapper": Wrapped,
}


@pytest.mark.filterwarnings("ignore:.*quantiz")
@pytest.mark.parametrize("convert", KINDS.values(), ids=KINDS)
def test_every_kind_of_tensor_has_a_hash_that_follows_its_last_value(convert):
    first = torch.randn(300, 300)
    second = first.clone()
    first[-1, -1] = 0
    second[-1, -1] = 2
    assert digest_of(convert(first)) == digest_of(convert(first.clone()))
    assert digest_of(convert(first)) != digest_of(convert(second))


def test_a_tensor_on_meta_has_a_hash():
    assert digest_of(torch.empty(10**6, 10**6, device="meta")) == digest_of(torch.empty(0))


def test_a_frozen_weight_is_hashed_once(monkeypatch):
    layer = torch.nn.Linear(300, 300, bias=False).requires_grad_(False)
    first = digest_to_store(layer.weight)
    monkeypatch.setattr(digests, "_hash", lambda *_: pytest.fail("hashed again"))
    assert digest_to_store(layer.state_dict()["weight"]) == first


@pytest.mark.parametrize(
    "write",
    [
        lambda data: data[17, 5].add_(1e-3),
        lambda data: data[-1, -1].add_(1e-3),
        lambda data: data.neg_(),
        lambda data: data[:2].copy_(data[:2].flip(0)),
    ],
    ids=["one value", "the last value", "all signs", "two rows swapped"],
)
def test_a_write_that_pytorch_does_not_count_is_noticed(write):
    weight = torch.nn.Parameter(torch.randn(300, 300), requires_grad=False)
    before = digest_to_store(weight)
    write(weight.data)
    assert weight._version == 0
    assert before != digest_to_store(weight) == digest_to_store(weight.clone())
