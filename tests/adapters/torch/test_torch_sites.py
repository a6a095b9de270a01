"""Jobs whose nodes are sites: their ranks are neither consecutive nor equally many."""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
import tempfile
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.torch as hvd
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.job import session
from gossip_hvd.simulate import Simulation
from gossip_hvd.transport import EAGER, uplinks

pytestmark = pytest.mark.large_model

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


@on_ranks(SITES[:1])
def test_all_ranks_cut_smaller_fragments_between_distant_sites(me: Rank) -> None:
    world = session.current().world
    assert world.wire().fragment == 0
    with mock.patch.object(world, "round_trip", 0.05):
        assert world.wire().fragment == EAGER // 2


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


SIZE = 4096


class Run:
    """Adam on a quadratic loss whose minimum differs between ranks."""

    def __init__(self, kind=torch.optim.Adam, **options):
        self.model = torch.nn.Linear(SIZE // 2, 2, bias=False)
        torch.nn.init.zeros_(self.model.weight)
        optimizer = kind(self.model.parameters(), 0.125)
        self.optimizer = hvd.DistributedOptimizer(
            optimizer, self.model.named_parameters(), **options
        )
        self.state = {"model": self.model, "optimizer": self.optimizer}

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            ((self.model.weight.flatten() - target(hvd.rank())).square().sum() / 2).backward()
            self.optimizer.step()
        return self

    def weights(self):
        self.optimizer.gossip.drain()
        return self.model.weight.detach().flatten().clone()


def target(rank):
    return torch.randn(SIZE, generator=torch.Generator().manual_seed(rank))


@pytest.mark.extended
@on_ranks(SITES[:1])
def test_recipes_equal_the_simulator_and_a_site_sends_one_copy(me: Rank) -> None:
    cluster = session.current().cluster
    means = [np.mean([target(rank).numpy() for rank in site], 0) for site in me.nodes]

    def sgd(slots):
        slots["weights"] -= 0.125 * slots["gradients"]

    for options, steps, bits, atol in (
        ({}, 3, 32, 1e-6),
        ({"method": "allreduce"}, 3, 32, 1e-6),
        ({"recipe": "accurate"}, 3, 7, 0.03),
        ({"recipe": "accurate", "bits": 4}, 3, 4, 0.2),
        ({"recipe": "decentralized"}, 30, 4, 0.03),
    ):
        run = Run(torch.optim.SGD, **options).train(steps - 1)
        gossip = run.optimizer.gossip
        before = gossip.bytes_sent
        sent = me.gather(run.train(1) and gossip.bytes_sent - before)
        for site in me.nodes:
            assert sum(sent[r] for r in site) == pytest.approx(SIZE * bits / 8, rel=0.2), sent
        how = {"timing": gossip._model.engine.timing, "wire_dtype": gossip.options.wire_dtype}
        sim = Simulation(cluster, gossip.method, gossip.layout, slots=["gradients"], **how)
        scale = cluster.gradient_scale if gossip.method.needs.replicated else lambda _: 1.0
        for _ in range(steps):
            sim.train(lambda node, x, scale=scale: scale(node) * (x - means[node]), sgd)
        sim.drain()
        # A gradient that differs in its last bit may be rounded to another level.
        np.testing.assert_allclose(run.weights(), sim.nodes()[me.node], atol=atol, rtol=0)
        hvd.average_parameters(run.model)
        everybody = (1 - 0.875**steps) * np.average(means, 0, cluster.node_sizes)
        np.testing.assert_allclose(run.weights(), everybody, atol=atol, rtol=0)


@on_ranks(SITES[:1])
def test_with_adam_and_with_sums_every_rank_counts_equally(me: Rank) -> None:
    for method in ("crossover", "sgp", "local_sgd"):
        for kind, op, expected in (
            (torch.optim.Adam, hvd.Average, -2 / 3),  # Steps of −1, +1 and −1.
            (torch.optim.SGD, hvd.Sum, -2 * (1 - 5 + 3)),
        ):
            model = torch.nn.Linear(1, 1, bias=False)
            torch.nn.init.zeros_(model.weight)
            optimizer = hvd.DistributedOptimizer(
                kind(model.parameters(), 1.0), method=method, op=op
            )
            for _ in range(2):
                optimizer.zero_grad()
                (model.weight.sum() * (1, -5, 3)[me.rank]).backward()
                optimizer.step()
            hvd.average_parameters(model)
            assert model.weight.item() == pytest.approx(expected, rel=1e-5), (method, op)


@pytest.mark.extended(except_rows="4x1-auto")
@on_ranks([Job(4, sites="3;0,2;1"), SITES[1]])
def test_broadcasts_and_means_pass_through_the_sites(me: Rank) -> None:
    every = torch.stack([target(rank) for rank in range(me.size)])
    world = session.current().world
    with mock.patch.object(uplinks, "PIECE", 5000):
        for root in range(me.size):
            values = every[me.rank].clone()
            world.broadcast(values.view(torch.uint8).numpy(), root, "a test")
            assert torch.equal(values, every[root])
            assert torch.equal(hvd.broadcast(every[me.rank].repeat(20), root)[:SIZE], every[root])
        for dtype in (torch.float32, torch.bfloat16, torch.complex64):
            model = torch.nn.ParameterList(every[me.rank].to(dtype).clone().split([SIZE - 1, 1]))
            model[0].data[0] = 0.1
            hvd.average_parameters(model)
            found, mean = torch.cat(list(model)).detach(), every.to(dtype).mean(0)
            atol = 0.02 if dtype == torch.bfloat16 else 1e-6
            torch.testing.assert_close(found[1:], mean[1:], atol=atol, rtol=0)
            assert found[0] == torch.tensor(0.1, dtype=dtype)
            assert len({str(one) for one in me.gather(found.tolist())}) == 1
    large = hvd.allreduce(every[me.rank].repeat(100))
    torch.testing.assert_close(large, every.mean(0).repeat(100))


@contextlib.contextmanager
def disks(me):
    """A folder for each rank, as if each had a disk of its own."""
    folder = me.gather(tempfile.mkdtemp() if me.rank == 0 else None)[0]
    yield [Path(folder, f"{rank}") for rank in range(me.size)]
    me.gather(None)
    if me.rank == 0:
        shutil.rmtree(folder)


@pytest.mark.extended
@on_ranks(SITES[:1])
def test_a_job_resumes_from_disks_that_no_machines_share(me: Rank) -> None:
    with disks(me) as folders:
        run = Run(timing="delayed").train(2)
        path = hvd.save_checkpoint(folders[me.rank], **run.state, extra=me.rank)
        names = sorted(file.name for file in path.iterdir())
        assert names == ["manifest.json", f"node{me.rank:04d}.safetensors"]
        expected = run.train(2).weights()
        # Then the hosts are in another order, and then one of them is new.
        for folder in (
            folders[me.rank],
            folders[me.rank - 1],
            [*folders[:2], path / "new"][me.rank],
        ):
            again = Run(timing="delayed")
            found = hvd.restore(folder, **again.state)
            assert (found.merged, found.extra) == (False, me.rank)
            assert torch.equal(again.train(2).weights(), expected)

        run = Run(method="none").train(2)
        hvd.save_checkpoint(folders[me.rank], **run.state)
        assert hvd.restore(folders[me.rank], **again.state, merge=True).merged
        torch.testing.assert_close(again.weights(), hvd.allreduce(run.weights()))


@on_ranks([Job(3)], bare=True)
def test_a_resumed_job_gets_no_other_sites_silently(me: Rank) -> None:
    def restarted(sites):
        hvd.shutdown()
        hvd.init(node_size=1, sites=sites)
        return Run(method="none")

    with disks(me) as folders:
        folder, run = folders[me.rank], restarted(None).train(2)
        path, mean = hvd.save_checkpoint(folder, **run.state), hvd.allreduce(run.weights())
        assert json.loads((path / "manifest.json").read_text())["version"] == 2

        run = restarted("0,2;1")
        session.current().arguments["sites"] = "auto"  # as if they had been found
        with mock.patch("gossip_hvd.messages.warn") as warn:
            assert hvd.restore(folder, **run.state).merged
        assert me.rank or "GOSSIP_HVD_SITES=none" in warn.call_args_list[0].args[1]
        torch.testing.assert_close(run.weights(), mean)
        hvd.save_checkpoint(folder, **run.train(1).state)
        mean = hvd.allreduce(run.weights())

        with pytest.raises(CheckpointError, match=r'found no sites.*GOSSIP_HVD_SITES="0,2;1"'):
            hvd.restore(folder, **restarted(None).state)
        for sites in ("none", "0;1,2"):
            run = restarted(sites)
            assert hvd.restore(folder, **run.state).merged
            torch.testing.assert_close(run.weights(), mean)


@on_ranks([Job(3, node_size=None, sites="1;2,0")])
def test_a_merged_checkpoint_counts_ranks_and_returns_their_own_parameters(me: Rank) -> None:
    run = Run(method="none").train(2)
    run.model.own = torch.nn.Parameter(torch.full((2,), me.rank + 2.0))
    plain = torch.optim.SGD([run.model.own], 0.0)
    run.model.own.sum().backward()
    plain.step()
    mean = hvd.allreduce(run.weights())
    with disks(me) as folders:
        hvd.save_checkpoint(folders[me.node], **run.state)
        run.model.own.data.zero_()
        hvd.restore(folders[me.node], **run.state, merge=True)
    torch.testing.assert_close(run.weights(), mean)
    assert run.model.own.tolist() == [me.rank + 2.0] * 2
