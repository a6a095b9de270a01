"""Warns if the machine is lost on whose rank 0 the script may save and log."""

from __future__ import annotations

from collections.abc import Sequence

from gossip_hvd import messages
from gossip_hvd.advice import name_of


class LostRank0:
    """Follows which rank has the number 0, and by which numbers the script chooses who saves.

    Attributes:
        asked: those of ``"rank"``, ``"data_rank"`` and ``"is_main"`` that the script has asked for.
    """

    def __init__(self) -> None:
        self.asked: set[str] = set()
        self._first: tuple[int, int] | None = None

    def check_view(self, first: int, joins: int, data_ranks: Sequence[int]) -> None:
        """Warn once if nobody may save among the ranks that take part from now on.

        Args:
            first: the number with which today's rank 0 has entered the job.
            joins: how many nodes have joined the job so far.
            data_ranks: for each rank, its ``ddp.rank``, which is the number that it began with.
        """
        before, self._first = self._first, (first, joins)
        if before is None or "is_main" in self.asked:
            return
        has_new_first = first != before[0] and joins == before[1] and data_ranks[0] != 0
        if "rank" in self.asked and has_new_first:
            what = f"chose to save or log by {name_of('hvd.rank')}() == 0 before this loss"
        elif "data_rank" in self.asked and 0 not in data_ranks:
            what = "saves or logs only where ddp.rank() == 0"
        else:
            return
        messages.warn(
            "lost rank 0",
            f"the machine with rank 0 is lost. If the script {what}, nobody saves until that "
            f"machine returns. Ask {name_of('hvd.is_main_process')}() each time instead: that role "
            "has passed to this machine.",
            where="rank_0",
            once=True,
        )
