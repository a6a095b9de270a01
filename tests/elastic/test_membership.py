"""Ranks agree on the remaining nodes, and training continues on these nodes."""

from __future__ import annotations

from collections import Counter
from functools import partial
from itertools import chain, combinations, product

import losses
import losses_training
import pytest
from repeats import endings, repeats

from gossip_hvd.anywhere.elastic.ballot import (
    BallotKind,
    BallotMessage,
    Known,
    Voter,
    decode,
    encode,
    receive,
    room_for,
    size_of,
)
from gossip_hvd.anywhere.elastic.service import Pace, Silence, patience_of
from gossip_hvd.anywhere.elastic.view import Position, View, may_continue
from gossip_hvd.topology.nodes import Cluster

NODES = ((0, 1), (2,), (3, 4, 5))


def subsets(ranks: range) -> list[frozenset[int]]:
    return [*map(frozenset, chain(*(combinations(ranks, k) for k in range(len(ranks) + 1))))]


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 6])
def test_two_groups_without_a_common_rank_never_both_continue(size: int) -> None:
    view = View(0, tuple((rank,) for rank in range(size)))
    for ended in subsets(range(size)):
        living = view.ranks - ended
        groups = [group for group in subsets(range(size)) if group <= living]
        allowed = [group for group in groups if group and may_continue(view, group, ended)]
        assert all(one & other for one in allowed for other in allowed)
        assert not living or living in allowed, "all living ranks together must continue"


def test_a_single_node_continues_if_all_others_have_certainly_ended() -> None:
    view = View(0, ((0,), (1,), (2,), (3,)))
    assert may_continue(view, {3}, {0, 1, 2})
    assert not may_continue(view, {3}, {0, 1})
    assert may_continue(view, {0, 3}, ())
    assert not may_continue(view, {2, 3}, ())


def test_sites_have_one_vote_each_and_end_with_one_of_their_ranks() -> None:
    two = View(0, ((0, 1, 2, 3), (4, 5)))
    assert may_continue(two, {4, 5}, {1})  # Rank 0 is silent, on a host that was lost.
    assert not may_continue(two, {4, 5}, ())
    assert may_continue(two, {3, 4, 5}, ())
    three = View(0, ((0, 1, 2), (3,), (4, 5)))
    assert may_continue(three, {3, 4, 5}, ())
    assert not may_continue(three, {0, 1, 2}, ())
    for view, ended in product((two, three), subsets(range(6))):
        groups = [group for group in subsets(range(6)) if not group & ended]
        allowed = [group for group in groups if may_continue(view, group, ended)]
        training = [group for group in allowed if view.followed_by(group, Position()).nodes]
        assert all(one & other for one in training for other in training)


@pytest.mark.parametrize("returns", ["a", "b", "ab", "ba", "aab", "abab"])
def test_the_first_of_two_machines_breaks_the_tie_whichever_have_returned(returns: str) -> None:
    ranks = {"a": (0, 1), "b": (2, 3)}
    view = View(0, (*ranks.values(),))
    for turn, name in enumerate(returns):
        view = view.followed_by(view.ranks.difference(ranks[name]), Position())
        ranks[name] = (4 + 2 * turn, 5 + 2 * turn)
        view = view.followed_by(view.ranks, Position(), ranks[name])
    received = decode(encode(BallotMessage(BallotKind.DECIDE, 1, proposal=view), 2)).proposal
    for one in (view, received):
        assert may_continue(one, ranks["a"], ())
        assert not may_continue(one, ranks["b"], ())


def test_the_oldest_node_breaks_the_tie_while_the_first_is_lost() -> None:
    view = View(0, ((0,), (1,), (2,))).followed_by({1, 2}, Position())
    assert may_continue(view, {1}, ())
    assert not may_continue(view, {2}, ())


def test_the_next_view_has_only_nodes_that_have_all_their_ranks() -> None:
    view = View(3, NODES).followed_by({0, 2, 3, 4, 5}, Position(17, 1))
    assert view == View(4, ((2,), (3, 4, 5)), Position(17, 1))


def test_a_view_counts_the_nodes_that_have_joined_although_they_are_lost_again() -> None:
    with_new = View(3, NODES).followed_by({2}, Position(17), (6, 7))
    assert with_new == View(4, ((2,), (6, 7)), Position(17), joined=1)
    assert with_new.followed_by({2}, Position(18)).joined == 1


@pytest.mark.parametrize(
    "proposal", [None, View(2, ()), View(2, (*NODES[1:], (900, 901)), Position(7, 3, 12), 5)]
)
def test_decoding_restores_a_message_and_all_messages_have_one_size(proposal: View | None) -> None:
    position, room = Position(6, 2, 11), room_for(len(NODES))
    message = BallotMessage(
        BallotKind.PROMISE, 1, 1 << 40, position, 3, True, 12, True, 1 << 21, proposal, 9
    )
    data = encode(message, room)
    assert data.nbytes == size_of(room)
    assert decode(data) == message


def test_patience_depends_on_median_and_deviation_of_the_gaps() -> None:
    assert patience_of([], 5.0) == 5.0
    assert patience_of([0.5, 0.5, 0.5], 5.0) == 5.0
    assert patience_of([2.0, 4.0], 5.0) == 13.0
    silence = Silence(5.0)
    silence.observe(1, 0.0)
    silence.observe(2, 0.0)
    silence.message_from(1, 4.0)
    assert silence.silent(5.5) == {2}
    silence.restart(5.5)
    assert silence.silent(10.0) == frozenset()


def test_a_lost_rank_that_returns_does_not_change_the_patience() -> None:
    silence = Silence(5.0)
    silence.observe(1, 0.0)
    silence.observe(2, 0.0)
    for i in range(1, 200):
        silence.message_from(1, i / 4)
    silence.message_from(2, 50.0)  # It was cut off for 50 s.
    for i in range(200, 300):
        silence.message_from(1, i / 4)
    assert silence.patience == 5.0


def test_a_rank_ignores_a_decision_that_is_older_than_its_promise() -> None:
    """Since the promise, the sender may have ended, and the others may have excluded it."""
    view, known = View(0, ((0,), (1,), (2,))), Known(Position())
    old, new = 1 << 20, 1 << 21
    decision = BallotMessage(BallotKind.DECIDE, 1, old, proposal=View(1, ((0,), (1,))))
    assert receive(Voter(1, view), 0, decision, known)[0].view.number == 1
    promised, _ = receive(Voter(1, view), 2, BallotMessage(BallotKind.PREPARE, 0, new), known)
    assert receive(promised, 0, decision, known)[0].view is view
    # A rank always accepts that it is excluded, since this cannot lead to two different views.
    assert receive(Voter(2, view, promised=new), 0, decision, known)[0].excluded


@pytest.mark.release
@pytest.mark.slow
def test_ranks_agree_whichever_ranks_are_lost_and_when() -> None:
    wanted = {
        "no rank left",
        "one view, a new node joined",
        "one view after silence, a new node joined",
    }
    fired = Counter[float]()
    assert endings(partial(losses.run, fired=fired), wanted, 40) >= wanted
    assert fired.keys() == {*losses.RESETS}


@pytest.mark.parametrize("turns", losses.RESETS)
def test_a_reset_never_splits_two_nodes_also_if_one_ends_later(turns: float) -> None:
    job = losses.Job(0, Cluster.grouped(2, 1))
    job.reset(turns)
    while job.now < 250:
        job.run_turn()
    assert job.fired == {turns: 1}
    short = turns < losses.PACE.patience
    assert [member.view.ranks for member in job.members.values()] == [{0, short}, {0, 1}]
    job.board._messages.clear()  # What rank 0 has not delivered is lost with it.
    job.end(0)
    while job.now < 2000:
        job.run_turn()
    assert job.living == ([1] if short else [])


def test_ranks_agree_although_a_ballot_takes_several_turns() -> None:
    """As over a link whose round trip, with its queues, is longer than ``Pace.turn``."""
    pace = Pace(heartbeat=30, patience=100, turn=6, isolation=500)
    job = losses.Job(0, Cluster.grouped(4, 1))
    job.board.slowest = 20
    for member in job.members.values():
        member._pace = pace
    job.end(3)
    while job.now < 3000 and not losses.all_agree(job):
        job.run_turn()
    assert [job.members[rank].view.ranks for rank in job.living] == [{0, 1, 2}] * 3


@pytest.mark.parametrize(("place", "value"), [(0, 99), (12, 0), (12, 99), (20, -1), (20, 1 << 40)])
def test_an_invalid_kind_or_size_in_a_message_is_refused(place: int, value: int) -> None:
    data = encode(BallotMessage(BallotKind.DECIDE, 1, proposal=View(1, NODES)), room_for(3))
    data.view("int64")[place] = value
    with pytest.raises(ValueError, match=r"BallotKind|view"):
        decode(data)


def test_a_wait_for_a_rank_at_its_end_has_no_timeout_while_a_long_message_arrives() -> None:
    job = losses.Job(0, Cluster.grouped(3, 1))
    job.members[2].leaving = True
    for turn in range(900):
        job.members[1].report_moved(min(turn, 400))
        job.members[0].waited(0.0)
        job.run_turn()
        if turn == 450:
            assert (job.members[0].moved(), job.members[0].view.number) == (400, 0)
    assert job.members[0].view.ranks == {0, 1}


def test_two_nodes_that_start_at_once_join_one_after_the_other() -> None:
    """New nodes are not connected to each other, so each would take the other for lost."""
    job = losses.Job(0, Cluster.grouped(2, 1))
    new = {*job.start_node(), *job.start_node()}
    while job.now < 3000 and not losses.all_agree(job):
        job.run_turn()
    for _ in range(3 * int(losses.PACE.patience)):
        job.run_turn()
    assert [len(view.ranks) for view in sorted(job.views, key=lambda v: v.number)] == [2, 3, 4]
    assert job.members[0].view.ranks == {0, 1} | new


@pytest.mark.extended
def test_a_new_node_ends_if_one_of_its_ranks_is_lost() -> None:
    job = losses.Job(0, Cluster.grouped(4, 2))
    first, second = job.start_node()
    job.stopped[first] = float("inf")
    while job.now < 3000 and not job.members[second].failure:
        job.run_turn()
    assert job.members[second].failure == (
        f"rank {second} cannot join: rank {first} of its node has ended or is silent. "
        "Look for that rank's error in the output, and then start this node again."
    )


@pytest.mark.extended
@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.slow
@pytest.mark.parametrize("name", losses_training.NAMES)
def test_every_method_continues_on_the_remaining_nodes(name: str) -> None:
    fired = Counter[float]()
    for seed in range(repeats(10)):
        losses_training.run(*losses_training.case_of(name, seed), seed, fired)
    assert fired, "no reset has held up a message"


@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["crossover", "allreduce", "rounded_allreduce"])
def test_nodes_may_be_lost_during_backward(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    reader = "read" if name == "crossover" else "gradients"  # An all-reduce reads them in place.
    read, chunks = getattr(losses_training.Backward, reader), []

    def record(source, wanted, *more):
        chunks.append(wanted)
        return read(source, wanted, *more)

    monkeypatch.setattr(losses_training.Backward, reader, record)
    for seed in range(repeats(12)):
        losses_training.run(name, "backward", seed)
    assert any(chunks)


def test_the_check_fails_without_the_exact_means(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tests the check itself: without these means, the weights of the ranks differ."""

    def skip_the_mean(nodes: losses_training.ElasticNodes) -> losses_training.Steps:
        nodes.engine.rounds.scheduler = nodes.engine.scheduler.resynchronized()
        yield from ()

    monkeypatch.setattr(losses_training.RecordingNodes, "resynchronize", skip_the_mean)
    monkeypatch.setattr(losses_training.Engine, "average", lambda self: iter(()))
    with pytest.raises(AssertionError, match="differ"):
        for seed in range(8):
            losses_training.run("gossip", "atc", seed)


@pytest.mark.parametrize("seed", range(4))
def test_a_job_goes_on_without_one_of_two_ranks_that_cannot_reconnect(seed: int) -> None:
    job = losses.Job(seed, Cluster.grouped(3, 1))
    job.reset(float("inf"))
    while job.now < 3000 and (job.disconnected or not losses.all_agree(job)):
        job.run_turn()
    assert len(job.living) == 2
    assert losses.all_agree(job)
