"""A fault-tolerant job whose hosts fall into sites prints the declaration to type."""

from __future__ import annotations

import json
import re
from types import SimpleNamespace

import pytest

from gossip_hvd.anywhere.elastic.detection import advice, advise_sites
from gossip_hvd.anywhere.elastic.view import View
from gossip_hvd.anywhere.rendezvous.launching.hosts import read_hosts

NODES = ((0, 1), (2, 3), (4, 5), (6, 7))
HOSTS = {rank: name for node, name in zip(NODES, "axby", strict=True) for rank in node}


def trips(between):
    def seconds(a, b):
        return 1e-4 if (HOSTS[a] in "ab") == (HOSTS[b] in "ab") else between

    return {a: {b: seconds(a, b) for b in HOSTS if b != a} for a, _ in NODES}


@pytest.mark.parametrize(("rank", "wanted"), [(0, True), (0, False), (1, True)])
def test_rank_0_names_the_sites_unless_none_are_wanted(rank, wanted, caplog):
    told = [json.dumps((r, [*trips(0.02).get(r, {}).items()])).encode() for r in HOSTS]
    world = SimpleNamespace(rank=rank, allgather=lambda data, what: told)
    places = {r: SimpleNamespace(host=h) for r, h in HOSTS.items()}
    job = SimpleNamespace(
        connector=SimpleNamespace(has_sites=False, addresses=places),
        membership=SimpleNamespace(joining=False),
        links=SimpleNamespace(far=True, rank=rank, round_trips=dict),
        operations=SimpleNamespace(program_view=View(0, NODES)),
    )
    advise_sites(world, job, wanted=wanted)
    found = re.findall(r'launch --sites "(.*)"', caplog.text)
    assert found == ["a:2,b:2;x:2,y:2"] * (wanted and not rank)
    assert all(len(read_hosts(one.replace(";", ","))) == 4 for one in found)


def test_a_flat_or_unmeasured_network_gets_no_advice():
    assert not advice(NODES, HOSTS, trips(2e-4))
    assert not advice(NODES, HOSTS, {0: trips(0.02)[0]})
    assert not advice(NODES, {r: "p" if h in "ab" else "q" for r, h in HOSTS.items()}, trips(0.02))
