"""Log lines for users who have only changed the import; rank 0 writes each once in a job."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import NamedTuple

from gossip_hvd.advice import either, name_of
from gossip_hvd.failures.output import inform
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import plain_name
from gossip_hvd.rendezvous.run_folder import current_run
from gossip_hvd.topology.nodes import Cluster

log = logging.getLogger("gossip_hvd")

TIMING_EFFECTS = {
    "blocking": "Steps wait for each exchange",
    "backward": "Exchanges overlap with backward",
    "delayed": "Exchanges overlap with the next step",
    "auto": "The job times its steps to choose how they exchange",
}
"""What the first line of a run says of each timing."""

OWN_WEIGHTS = "Each node has its own weights; pass method='allreduce' to keep them equal."
"""What the first line adds for a script that has chosen no method."""


def one_node(ranks: int) -> str:
    """What a job of one node is told, with what to type."""
    if ranks == 1:
        launcher = either(horovod="horovodrun -np 4 python", attach="torchrun --nproc-per-node 4")
        return (
            "this job has one rank, so there is nobody to gossip with. To try gossip on this "
            f"machine, run: GOSSIP_HVD_NODE_SIZE=1 {launcher} your_script.py"
        )
    return (
        f"all {ranks} ranks of this job form one node, so they average their gradients by "
        "all-reduce, and there is nobody to gossip with. To try gossip, make each rank a node: put "
        f"GOSSIP_HVD_NODE_SIZE=1 before your command, or call {name_of('hvd.init')}(node_size=1)."
    )


def emulating(bits: float, round_trip: float, *, everything: bool) -> str:
    """What a job on an emulated link is told; under MPI not ``everything`` takes that link."""
    slowed = (
        "everything that gossip_hvd sends between nodes"
        if everything
        else "training steps and merges, but not broadcasts or your own collectives"
    )
    return (
        f"EMULATED link of {bits / 1e6:g} Mbit/s and {round_trip * 1e3:g} ms for each node, by "
        f"GOSSIP_HVD_EMULATE_LINK. It slows down {slowed}."
    )


class Start(NamedTuple):
    """What the first line of a run says.

    Attributes:
        method: its name.
        timing: the one in use.
        reason: why that is not ``"backward"``; empty if it is, or the user has chosen another.
        chosen: whether the user has chosen a method.
        loud: whether the line is a warning: the author of a script for Horovod does not expect
            that nodes have different weights.
        note: a sentence that follows.
    """

    method: str
    timing: str
    reason: str
    chosen: bool
    loud: bool
    note: str = ""


class Notices:
    """Remembers whether the nodes' replicas differ, and warns if the program ignores it.

    Args:
        rank: world rank; only rank 0 writes.
        nodes: number of nodes.

    Attributes:
        merges: how often the nodes have been given equal weights.
    """

    def __init__(self, rank: int, nodes: int) -> None:
        self._rank, self._nodes = rank, nodes
        self._begun = self._apart = self._known = self._resumed = self._said = False
        self._described = self._weighed = False
        self.merges = 0
        self._remedy = ""
        self._asked: set[str] = set()
        self._advised: set[str] = set()
        self._warned_of_rank_0 = False
        self._first: tuple[int, int] | None = None

    def asks(self, number: str) -> None:
        """Note that the script has asked for its ``"rank"``, ``"data_rank"`` or ``"is_main"``."""
        self._asked.add(number)

    def renumber(self, rank: int, first: int, joins: int, data_ranks: Sequence[int]) -> None:
        """Take this rank's new number, and warn if the rank that the script may save on is lost.

        Args:
            rank: among the ranks that take part now.
            first: the number with which rank 0 has entered the job.
            joins: how many nodes have joined the job so far.
            data_ranks: for each rank, its ``ddp.rank``, which is the number that it began with.
        """
        before, self._first, self._rank = self._first, (first, joins), rank
        if before is None or rank or "is_main" in self._asked or self._warned_of_rank_0:
            return
        has_new_first = first != before[0] and joins == before[1] and data_ranks[0] != 0
        if "rank" in self._asked and has_new_first:
            what = f"chose to save or log by {name_of('hvd.rank')}() == 0 before this loss"
        elif "data_rank" in self._asked and 0 not in data_ranks:
            what = "saves or logs only where ddp.rank() == 0"
        else:
            return
        self._warned_of_rank_0 = True
        log.warning(
            "gossip_hvd: the machine with rank 0 is lost. If the script %s, nobody saves until "
            "that machine returns. Ask %s() each time instead: that role has "
            "passed to this machine.",
            what,
            name_of("hvd.is_main_process"),
        )

    def begins(self, start: Start) -> None:
        """Log method and timing when the first optimizer is wrapped."""
        if self._begun or self._rank or self._nodes == 1:
            return
        self._begun = True
        how = TIMING_EFFECTS[plain_name(start.timing)]
        sentences = (
            f"training starts on {self._nodes} nodes with method {start.method!r}.",
            f"{how}, since {start.reason}." if start.reason else f"{how}.",
            start.note,
            "" if start.chosen else OWN_WEIGHTS,
        )
        line = " ".join(filter(None, sentences))
        if current_run() and start.chosen:
            return  # ``run`` names the method in its own lines.
        if start.loud:
            log.warning("gossip_hvd: %s", line)
        else:
            self.tells(line)

    def is_first(self, advice: str) -> bool:
        """Whether this advice is new in the job; a script with two optimizers needs it once."""
        is_new = advice not in self._advised
        self._advised.add(advice)
        return is_new

    def cannot_overlap(self, reason: str) -> None:
        """Tell why ``"auto"`` cannot choose backward timing; once for each reason."""
        if self._nodes > 1 and self.is_first(reason):
            self.tells(f"exchanges do not overlap with backward, since {reason}.")

    def describes(self, sentence: str) -> None:
        """Tell how the first rounds of the first model went."""
        if not self._described and not current_run():  # ``run`` has its status line.
            self._described = True
            self.tells(sentence)

    def tells(self, sentence: str) -> None:
        """Show a line on rank 0, unless the user has turned the logger ``gossip_hvd`` down."""
        if not self._rank:
            inform(sentence)

    def uneven(self, cluster: Cluster, method: Method) -> None:
        """Warn that nodes of different sizes count the same with an optimizer such as Adam.

        Args:
            cluster: the nodes. Their gradients are scaled by their sizes, which has no effect on
                optimizers that divide by the size of the gradient. Not so with sites.
            method: with all-reduce every rank counts the same.
        """
        uneven = len(set(cluster.node_sizes)) > 1 and not cluster.shares
        if uneven and not method.needs.replicated and not (self._weighed or self._rank):
            self._weighed = True
            log.warning(
                "gossip_hvd: the nodes have between %d and %d ranks. With this optimizer each node "
                "counts the same in the result, whatever its number of ranks; with SGD each rank "
                "does.",
                min(map(len, cluster.nodes)),
                max(map(len, cluster.nodes)),
            )

    def resumes(self, method: str, steps: int) -> None:
        """Warn that an optimizer was resumed, but its method begins at round 0.

        Args:
            method: name of the method.
            steps: steps that the optimizer has taken; 0 if it does not count them.
        """
        if self._resumed or self._rank:
            return
        self._resumed = True
        log.warning(
            "gossip_hvd: this optimizer has taken %s steps before, and method %r, whose rounds "
            "follow a schedule, begins at round 0 again. Save and load "
            "optimizer.gossip.state_dict() on every rank too, or use %s and %s; or call "
            "optimizer.gossip.begin_at(%s) on all ranks after the broadcasts.",
            steps or "some",
            method,
            name_of("hvd.save_checkpoint"),
            name_of("hvd.restore"),
            steps or "round",
        )

    @property
    def apart(self) -> bool:
        """Whether rounds have left the nodes with different weights."""
        return self._apart

    def parts(self, remedy: str) -> None:
        """Note that the nodes' weights may differ after a round.

        Args:
            remedy: the call that averages them.
        """
        self._apart, self._remedy = True, remedy

    def levels(self) -> None:
        """Note that all nodes have equal weights now."""
        self._apart = False
        self.merges += 1

    def saves_shards(self) -> None:
        """Warn once that PyTorch would take the shards of nodes that differ for replicas."""
        if self._apart and not (self._said or self._rank):
            self._said = True
            log.warning(
                "gossip_hvd: state_dict() of a sharded model whose nodes have different weights: "
                "if torch.distributed.checkpoint saves it, each shard comes from any one node, so "
                "this checkpoint mixes their models. Call %s first, or resume by %s.",
                either(
                    horovod="hvd.average_parameters(model)", attach="gossip.average_parameters()"
                ),
                name_of("hvd.save_checkpoint"),
            )

    def knows(self) -> None:
        """Note that the program averages or saves all replicas, so that it needs no warning."""
        self._known = self._known or self._apart

    def uses(self, what: str, remedy: str) -> None:
        """Warn once that the program uses one node's replica, and may expect the averaged model.

        Args:
            what: a clause, such as ``"model.evaluate was called"``.
            remedy: the call that averages the replicas.
        """
        if self._said or self._rank:
            return
        self._said = True
        log.warning(
            "gossip_hvd: %s, and the replicas of the %d nodes have not been merged since their "
            "last round: each node has weights of its own. To get one model, %s.",
            what,
            self._nodes,
            remedy,
        )

    def ends(self, writer: int) -> None:
        """At the end of the job, let this rank warn if the replicas were never averaged."""
        if self._apart and not self._known and not self._said and self._rank == writer:
            self._said = True
            log.warning(
                "gossip_hvd: the replicas of %d nodes were never made one model, so what was "
                "evaluated or saved may be one node's. Before you evaluate or save, on all ranks: "
                "%s",
                self._nodes,
                self._remedy,
            )
