"""The decision about a long wait: every time limit, and which reason is reported first."""

from __future__ import annotations

from math import inf

import pytest

from gossip_hvd.failures.watch import Decision, LongWait, Patience, decide

USUAL = Patience(warn_after=60, stop_after=300)


@pytest.mark.parametrize(
    ("wait", "patience", "decision"),
    [
        (LongWait(60), USUAL, Decision.GO_ON),
        (LongWait(61), USUAL, Decision.WARN),
        (LongWait(61, warned=True), USUAL, Decision.GO_ON),
        (LongWait(300, warned=True), USUAL, Decision.GO_ON),
        (LongWait(300.1), USUAL, Decision.FAIL_TOO_LONG),
        (LongWait(1e9), Patience(inf, inf), Decision.GO_ON),
        # A margin makes a wait's limit longer. So does a peer that waits too: it may report first.
        (LongWait(309, margin=10, warned=True), USUAL, Decision.GO_ON),
        (LongWait(1e9, margin=inf, warned=True), USUAL, Decision.GO_ON),
        (LongWait(300.9, peers_wait=True, warned=True), USUAL, Decision.GO_ON),
        (LongWait(301.1, peers_wait=True), USUAL, Decision.FAIL_TOO_LONG),
        # A peer has left, so only data that it sent before can still arrive.
        (LongWait(5, peer_left=True), USUAL, Decision.GO_ON),
        (LongWait(5.1, peer_left=True), USUAL, Decision.FAIL_PEER_LEFT),
        (LongWait(60, peer_left=True, travels=True), USUAL, Decision.GO_ON),
        (LongWait(60.1, peer_left=True, travels=True), USUAL, Decision.FAIL_PEER_LEFT),
        (LongWait(5.1, peer_left=True, travels=True), Patience(1, 300), Decision.FAIL_PEER_LEFT),
        (LongWait(60.1, peer_left=True, travels=True), Patience(inf, inf), Decision.FAIL_PEER_LEFT),
        (LongWait(2, peer_left=True), Patience(1, 1.5), Decision.FAIL_TOO_LONG),
        # A deadlock cannot end by itself, so the wait fails at once.
        (LongWait(2, deadlock=True), Patience(inf, inf), Decision.FAIL_DEADLOCK),
        (LongWait(400, peer_left=True, deadlock=True), USUAL, Decision.FAIL_DEADLOCK),
    ],
)
def test_a_decision(wait: LongWait, patience: Patience, decision: Decision) -> None:
    assert decide(wait, patience) is decision
