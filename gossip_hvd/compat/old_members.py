"""The members of ``optimizer.gossip`` that have moved, for older programs; see ``model``."""

from __future__ import annotations

from operator import attrgetter


class _OldName(property):
    """A member that has moved: it still works, and ``dir(optimizer.gossip)`` does not show it."""


def forward(front: type, path: str, *same: str, **renamed: str) -> None:
    """Let names that a front had in earlier versions lead to the members at this path of it."""
    for old, new in (*zip(same, same, strict=True), *renamed.items()):
        setattr(front, old, _OldName(attrgetter(path + new)))


class Rounds:
    """The old names by which adapters ran rounds; released classes have a base of this name."""

    def __dir__(self) -> list[str]:
        kind = type(self)
        return [n for n in super().__dir__() if not isinstance(getattr(kind, n, None), _OldName)]


forward(Rounds, "_model.", "session", "engine", "key", "merging", "broken", "delegated", "slots")
forward(Rounds, "_model.", "build", "reduced", "break_off", meet="meet_new_nodes")
forward(Rounds, "_model.", stepping="before_step", stepped="after_step", completed="count_step")
forward(
    Rounds, "_model.", "replaced", run_owed="run_pending", pay="run_overdue", payments="skipped"
)
forward(Rounds, "_model.engine.", "learn", "poll", stop="close")
