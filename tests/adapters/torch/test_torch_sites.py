"""Jobs whose nodes are sites: their ranks are neither consecutive nor equally many."""

from __future__ import annotations

import socket

import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session

SITES = [Job(3, sites="1;2,0"), Job(3, "world", sites="1;2,0")]


@on_ranks(SITES)
def test_a_site_is_a_node_that_averages_its_gradients(me: Rank) -> None:
    assert (hvd.node(), hvd.nodes(), hvd.node_rank()) == (me.rank % 2, 2, me.rank // 2)
    assert (hvd.local_rank(), hvd.local_size()) == (me.rank, 3)
    assert session.current().cluster.machines == (((0,), (2,)), ((1,),))
    x = torch.nn.Parameter(torch.zeros(4))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([x], 1.0), [("x", x)], method="allreduce")
    (x.sum() * 3.0**me.rank).backward()
    optimizer.step()
    torch.testing.assert_close(x.detach(), torch.full((4,), -13 / 3))


@on_ranks([Job(3)], bare=True)
def test_sites_are_declared_by_names_or_addresses_and_must_fit_the_job(me: Rank) -> None:
    with pytest.raises(ConfigError, match=r"no site has .* \(rank 2\)"):
        hvd.init(sites="0;1")
    with pytest.raises(ConfigError, match="differ in sites"):
        hvd.init(sites="0;1,2" if me.rank else "0,1;2")
    for name in (f"me@{socket.gethostname().upper()}:3", "127.0.0.1"):
        hvd.init(sites=[[name]])
        assert session.current().cluster.nodes == ((0, 1, 2),)
        assert not session.current().cluster.machines
        hvd.shutdown()
    if me.rank:
        hvd.init([1, 2], sites=[[1], [0]])
        assert (hvd.node(), hvd.nodes()) == (me.rank - 1, 2)
