"""Finds training data of two machines that overlap largely without being equal.

That is what a split without a seed or an older copy leads to. Each machine's first rank hashes a
random sample of its rows (``row_sample.py``), and compares it with those of the other machines.
Trainers exchange the samples before they train, and refuse such data; ``ddp/equal_data.py`` warns
in other loops.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from gossip_hvd import messages
from gossip_hvd.anywhere.data.fingerprint import Fingerprint, is_same_data
from gossip_hvd.anywhere.data.row_sample import Reading, RowSample, sample_rows
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.settings import setting

LARGE = 1 / 3
"""Data overlap largely if the other machine has this fraction of the smaller data set's rows."""

FEWEST_MATCHES, DEVIATIONS = 8, 3.3
"""Evidence is so many rows with equal keys, or so many standard deviations more than by chance."""

ROWS_TWICE = {
    False: "If each machine reads all of its own, the common rows count twice in an epoch.",
    True: "If the machines divide them, some rows count twice in an epoch.",
}
"""By whether the data are meant to be equal."""

IF_INTENDED = ' If the overlap is intended, add --data own (data="own").'


class OverlapCheck:
    """One rank's comparisons in a job; ``Session.service`` has it.

    Attributes:
        has_trainer: whether a trainer compares the data, so that ``attach`` need not.
    """

    def __init__(self) -> None:
        self.has_trainer = False

    def describe(self, readings: Mapping[str, Reading]) -> dict[str, Any]:
        """Return what this rank tells the others of these data sets; a machine's first reads."""
        current = session.current()
        is_first = current.world.rank == current.node_ranks[0]
        if not is_first or len(current.cluster.nodes) == 1 or setting("CHECKS") != "on":
            readings = {}
        samples = {name: sample_rows(one, 1 / len(readings)) for name, one in readings.items()}
        found = {name: [*sample] for name, sample in samples.items() if sample is not None}
        return {"machine": current.node, "samples": found}

    def compare(
        self,
        mine: Mapping[str, Any],
        theirs: Mapping[str, Any],
        shared: Collection[str],
        *,
        refuses: bool = False,
    ) -> None:
        """Warn if two results of ``describe`` overlap largely.

        Args:
            mine: of this rank.
            theirs: of another machine's rank.
            shared: the names of the data sets that are meant to be equal.
            refuses: whether to raise ``ConfigError`` in place of the warning.
        """
        first, second = sorted((mine, theirs), key=lambda one: one["machine"])
        for name in sorted(mine["samples"].keys() & theirs["samples"].keys()):
            a, b = RowSample(*first["samples"][name]), RowSample(*second["samples"][name])
            is_shared = name in shared
            if common_fraction(a, b, ignores_same_position=is_shared) < LARGE:
                continue
            text = (
                f"the training data{name} of machine {first['machine']} ({a.length} rows) "
                f"and machine {second['machine']} ({b.length} rows) overlap largely, but differ in "
                f"their rows or their order. {ROWS_TWICE[is_shared]} Rows that one machine holds "
                "out for validation or testing may be trained on by the other. The likely cause is "
                "a split or shuffle without a seed, such as random_split or train_test_split, or "
                "an older copy of the data. Give all machines the same files in the same order, "
                "and seed whatever splits or shuffles them with the same number."
                f"{'' if is_shared else IF_INTENDED}"
            )
            if refuses:
                raise ConfigError(text)
            topic = f"overlapping data: {name} {sorted((a.length, b.length))}"
            messages.warn(topic, f"Warning: {text}", once=True)


def check_overlap(kind: str, datasets: Mapping[str, tuple[Reading, Sequence[Fingerprint]]]) -> None:
    """Compare a trainer's data with those of the other machines; all ranks must call.

    Args:
        kind: the trainer's option ``data``; with ``"own"``, no row is read.
        datasets: each with the fingerprints that are known of it. A name is empty if the trainer
            has only one, and otherwise follows "the training data" in the message.

    Raises:
        ConfigError: on all ranks, if the data overlap largely and ``kind`` is ``"auto"``.
    """
    current = session.current()
    check = current.service(OverlapCheck)
    check.has_trainer = True
    readings = {}
    shared = set()
    for name, (reading, fingerprints) in datasets.items():
        if kind != "own" and not _are_conclusively_equal(fingerprints):
            readings[name] = reading
        if kind == "shared" or is_same_data(fingerprints):
            shared.add(name)
    mine = check.describe(readings)
    every = current.collectives.gather_for_job("a sample of the training data", mine)
    predecessor = every[current.roster.data_shard[0]]  # of a machine that returns; else itself
    others = [one for one in every if one["machine"] != predecessor["machine"]]
    pairs = [(mine, theirs) for theirs in others if theirs["machine"] != mine["machine"]]
    if kind == "auto" and not current.roster.is_joining:
        pairs = [*itertools.combinations((one for one in every if one["samples"]), 2)]
    for pair in pairs:
        check.compare(*pair, shared, refuses=kind == "auto")


def _are_conclusively_equal(fingerprints: Sequence[Fingerprint]) -> bool:
    """Those of random rows lack ``"samples"``, and samplers may select from equal data."""
    has_samples = all(one.get("samples") for one in fingerprints)
    has_one_order = len({one.get("order") for one in fingerprints}) == 1
    return has_samples and has_one_order and is_same_data(fingerprints)


def common_fraction(a: RowSample, b: RowSample, *, ignores_same_position: bool = False) -> float:
    """Estimate which fraction of the smaller data set's rows the other one has too.

    Machines with data of their own also have equal rows, if rows repeat. But then two equal rows of
    the samples are as likely to come from one machine as from both. So only values that occur
    exactly twice count, and only as far as pairs across the machines exceed those within one.

    Args:
        a: the sample of one data set.
        b: that of the other.
        ignores_same_position: whether, in data sets of one length, rows count only if they have
            different positions. Equal data sets then have the result 0.
    """
    a, b = sorted((a, b), key=lambda one: one.length)
    rows_a, rows_b = a.rows.tolist(), b.rows.tolist()
    counts_a = Counter(content for content, _, _ in rows_a)
    counts_b = Counter(content for content, _, _ in rows_b)
    counts = counts_a + counts_b
    of_b = {content: (key, position) for content, key, position in rows_b}
    ignores_same_position &= a.length == b.length
    same_key = other_key = frequent = 0
    for content, key, position in rows_a:
        if content not in of_b:
            continue
        their_key, their_position = of_b[content]
        if counts[content] > 2:
            frequent += 1
        elif not (ignores_same_position and position == their_position):
            same_key += key == their_key
            other_key += key != their_key
    if not same_key + other_key:
        return 0.0
    within = sum(n == 2 and 2 in (counts_a[one], counts_b[one]) for one, n in counts.items())
    odds = len(rows_a) * len(rows_b) / max(1, math.comb(len(rows_a), 2) + math.comb(len(rows_b), 2))
    excess = other_key - odds * within
    # Each match is divided by the probability that both samples have its row.
    read_a, read_b = len(rows_a) / a.length, len(rows_b) / b.length
    common = 0.0
    if same_key >= FEWEST_MATCHES:
        common += same_key / min(read_a, read_b)
    if other_key >= FEWEST_MATCHES and excess >= DEVIATIONS * math.sqrt(
        odds * (other_key + within)
    ):
        common += excess / (read_a * read_b)
    return min(1.0, common / (a.length * (1 - frequent / len(rows_a))))
