"""The first lines of a job and of its training, for users who have only changed the import."""

from __future__ import annotations

from typing import NamedTuple

from gossip_hvd import messages
from gossip_hvd.advice import either, name_of
from gossip_hvd.methods.plan import plain_name
from gossip_hvd.methods.recipes import AUTO, BASELINE
from gossip_hvd.settings import is_under_run

TIMING_EFFECTS = {
    "blocking": "Steps wait for each exchange",
    "backward": "Exchanges overlap with backward",
    "delayed": "Exchanges overlap with the next step",
    "auto": "The job times its steps to choose how they exchange",
}
"""What the first line of a run says of each timing."""

CHOICE_EFFECTS = {
    AUTO: "It begins with an all-reduce, and measures whether another way is faster",
    "default": "It averages the gradients of all ranks, in fewer bits if that pays",
    BASELINE: "It keeps the exact all-reduce with which it begins",
}
"""What it says in their place if the job chooses its method."""


def one_node(ranks: int) -> str:
    """What a job of one node is told, with what to type."""
    if ranks == 1:
        launcher = either(horovod="horovodrun -np 4 python", attach="torchrun --nproc-per-node 4")
        return (
            "this job has one rank, so it has nobody to exchange with. To try four nodes on this "
            f"machine, run: GOSSIP_HVD_NODE_SIZE=1 {launcher} your_script.py"
        )
    return (
        f"all {ranks} ranks of this job form one node, so they average their gradients by "
        "all-reduce with any method. To try a job of several nodes, make each rank one: put "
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
        loud: whether the line is a warning, since an option has no effect.
        note: a sentence that follows.
        pinned: the choice that takes the place of trials; empty if none does.
    """

    method: str
    timing: str
    reason: str
    loud: bool
    note: str = ""
    pinned: str = ""

    def announce(self, nodes: int) -> None:
        """Name method and timing on rank 0, for the job's first optimizer on several nodes."""
        if nodes == 1 or is_under_run():  # ``run`` names the method itself.
            return
        how = CHOICE_EFFECTS.get(self.method) or TIMING_EFFECTS[plain_name(self.timing)]
        if self.pinned:
            how = f"It takes {self.pinned} without trials, by GOSSIP_HVD_CHOICE"
        method = "" if self.method == "default" else f" with method {self.method!r}"
        sentences = (
            f"training starts on {nodes} nodes{method}.",
            f"{how}, since {self.reason}." if self.reason else f"{how}.",
            self.note,
        )
        give = messages.warn if self.loud else messages.inform
        give("training starts", " ".join(filter(None, sentences)), where="rank_0", once=True)
