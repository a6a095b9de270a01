"""Declarations of sites, as people type them, and the clusters that they make."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_hvd.errors import ConfigError
from gossip_hvd.settings import setting
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.topology.sites import Host, ranks_of, read, written

HOSTS = [
    Host("A1.eu.example", (0, 3), ("10.0.0.1",)),
    Host("b1", (1,), ("fd00::7",)),
    Host("a2.eu.example", (2, 4)),
]


@pytest.mark.parametrize(
    "typed",
    [
        "a1,a2;b1",
        " B1 ; a2 , A1 ;",
        "a1 a2;;b1,",
        "a1\na2;\r\nb1\n",
        "me@a1:2,a2.eu:2;me@b1.us.example.",
        "a[1-2];b1",
        "a[1,2].eu.example;b1*1",
        "a1,a1,a2;b1",
        "10.0.0.1:2,a2;[fd00:0::7]:1",
        "a1,a2;fd00::7",
        "0,2-4;1",
        [["a1", "a2"], ["b1"]],
        ["a1,a2", "b1"],
        [{1}, ("a1", 2, 4)],
        [[0, *range(2, 5)], range(1, 2)],
        {"eu": ["a1", "a2"], "us": ["b1"]},
    ],
    ids=repr,
)
def test_every_way_to_type_a_declaration_means_the_same(typed):
    assert ranks_of(read(typed), HOSTS) == ([[0, 2, 3, 4], [1]], [])


def test_a_declaration_may_name_hosts_that_this_job_does_not_use():
    assert ranks_of(read("a[1-3];b1;c1"), HOSTS) == ([[0, 2, 3, 4], [1]], ["a3", "c1"])


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        ("a1,a2", r"no site has b1 \(rank 1\).*put the value in quotes"),
        ("a1,a2;bl", r"no site has b1 .*calls itself 'bl'; did you mean 'b1'\?"),
        ("a1.us.example,a2;b1", r"no site has A1.eu.example \(rank 0,3\)"),
        ("a1,a2;b1,A2.eu", r"host 'a2.eu' is in two sites, numbers 1 and 2"),
        ("0-2;2-4", "rank 2 is in two sites"),
        ("0-2;3-5", "rank 3-5: the job has ranks 0 to 4"),
        ([[0, -1]], "'-1' is neither a host nor a rank"),
        ("a1,a2|b1", r"'a2\|b1' is neither"),
        ("eu=a1,a2;us=b1", "'eu=a1' is neither"),
        ([[["a1"]]], r"\['a1'\] is neither"),
        ("a[1-999999999]", "1 to 100000 hosts"),
        (2, "expected lists of hosts"),
        (";", "no host is named"),
        ([], "no host is named"),
    ],
)
def test_a_wrong_declaration_is_refused_with_its_cause(typed, message):
    with pytest.raises(ConfigError, match=message):
        ranks_of(read(typed), HOSTS)


def test_a_name_that_fits_two_hosts_is_refused():
    hosts = [Host("n1.eu", (0,)), Host("n1.us", (1,))]
    assert ranks_of(read("n1.us;n1.eu"), hosts)[0] == [[0], [1]]
    with pytest.raises(ConfigError, match=r"'n1' fits several hosts: n1.eu \(rank 0\), n1.us"):
        ranks_of(read("n1;1"), hosts)


def test_the_variable_is_read_like_the_argument():
    def value(text):
        return setting("SITES", environ={"GOSSIP_HVD_SITES": text})

    assert [*map(value, ("", " Auto", "NONE", "off"))] == ["auto", "auto", "none", "none"]
    assert value('"a2, a1;b1"') == read([["a1", "a2"], ["b1"]])
    with pytest.raises(ConfigError, match=r"GOSSIP_HVD_SITES=.*'a/b' is neither"):
        value("a/b")


names = st.sampled_from(["a", "A", "a.x", "b", "c", "7", "none", "a b", "d-1"])


@given(st.lists(st.tuples(st.integers(0, 4), st.integers(0, 2)), min_size=1), st.data())
def test_a_written_declaration_gives_its_sites_again(places, data):
    flat = Cluster.by_host([f"{host}" for host, _ in places])
    hosts = [Host(data.draw(names), ranks) for ranks in flat.nodes]
    sites = Cluster.by_host([f"{site}" for _, site in places]).nodes
    cluster = flat.in_sites(ranks_of(read(written(sites, hosts)), hosts)[0])
    assert cluster.nodes == sites
    assert bool(cluster.machines) == (sites != flat.nodes)
    for rank, place in enumerate(places):
        assert cluster.machine_of(rank) == tuple(r for r, p in enumerate(places) if p == place)


def test_sites_are_numbered_by_their_first_ranks_and_know_their_machines():
    flat = Cluster.by_host("abcac")
    cluster = flat.in_sites([[1], [4, 2, 3, 0]])
    assert cluster == Cluster(((0, 2, 3, 4), (1,)), (((0, 3), (2, 4)), ((1,),)))
    assert written(cluster.nodes, HOSTS) == "A1.eu.example,a2.eu.example;b1"
    assert flat.in_sites(reversed(flat.nodes)) == flat
