"""The parts of nodes that reduce-scatter lie in the slices that their ranks get."""

from __future__ import annotations

import math
from itertools import pairwise
from unittest import mock

import pytest

from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.allreduce.reducer import AllReducer
from gossip_hvd.allreduce.slices import slice_bytes
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.compression.codec import CODECS
from gossip_hvd.topology.nodes import Cluster

BLOCK = (768,), (768, 2304), (2304,), (768, 768), (768,), (768, 3072), (3072,), (3072, 768), (768,)
GPT2 = Layout.blocks(
    [
        Field(f"p{i}", "float32", math.prod(shape), 4, shape=shape)
        for i, shape in enumerate([(50257, 768), (1024, 768), *12 * BLOCK])
    ]
)


@pytest.mark.parametrize("codec", [None, "int4"])
@pytest.mark.parametrize("sizes", [(8, 8), (4,) * 8, (8, 1, 5, 2)], ids=str)
def test_each_rank_carries_its_slices_and_an_even_share_of_the_rest(sizes, codec):
    edges = [sum(sizes[:i]) for i in range(len(sizes) + 1)]
    cluster = Cluster(tuple(tuple(range(*pair)) for pair in pairwise(edges)))
    codecs = (codec and CODECS[codec],) * 2
    buckets = Buckets(GPT2, cluster, 0, {size: size for size in sizes}, codecs, sliced=True)
    chunks = buckets.grid.chunks
    assert [0, *(chunk.stop for chunk in chunks)] == [*(c.start for c in chunks), GPT2.nbytes]
    assert len(chunks) < 520
    for node, ranks in enumerate(cluster.nodes):
        loads, sliced = [0] * len(ranks), 0
        for chunk in chunks:
            place = ranks.index(buckets.carrier(chunk.index, node))
            loads[place] += chunk.nbytes
            for field, start, stop in GPT2.pieces(chunk.start, chunk.stop):
                if each := slice_bytes(GPT2.fields[field], len(ranks)):
                    first = GPT2.offsets[field] + place * each
                    assert first <= start < stop <= first + each
                    sliced += stop - start
        assert max(loads) < 1.1 * GPT2.nbytes / len(ranks)
        assert sliced > 0.93 * GPT2.nbytes or len(ranks) in (1, 5)


def test_the_results_of_the_reduce_scatters_count_in_the_memory_of_the_gpu():
    def beyond_scratch(sliced):
        reducer = AllReducer(GPT2, Cluster(((0, 1), (2, 3))), 0, {2: 2}, sliced)
        buckets, reserve = reducer.buckets((None, None)), mock.Mock(return_value=True)
        reducer.stages_for(buckets, (), mock.Mock(on_device=False), mock.Mock(), reserve)
        return reserve.call_args.args[0] - buckets.scratch_bytes - buckets.bytes_of_means

    assert beyond_scratch(sliced=False) == 0
    assert 0.49 * GPT2.nbytes < beyond_scratch(sliced=True) <= GPT2.nbytes / 2
