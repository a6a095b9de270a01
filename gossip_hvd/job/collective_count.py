"""Counts the collectives that a script begins, through this library, Horovod or PyTorch.

K-FAC, distributed Shampoo and Muon divide the work of a step among the ranks, which is right only
if all have the same gradient. They show by a collective between backward and the end of the step.
"""

from __future__ import annotations

import sys
from typing import Any

from gossip_hvd.collectives.script_calls import ScriptCalls
from gossip_hvd.job.context import Session

CAUSE = "the script calls a collective inside its step, as if all ranks had the same gradient"


def begin_count(current: Session) -> int:
    """Watch for collectives from now on; return the argument for ``end_count``."""
    return _count(current, watches=True)


def end_count(current: Session, before: int) -> bool:
    """Return whether one has begun since; this library's own reductions may count too."""
    return _count(current, watches=False) > before


def _count(current: Session, *, watches: bool) -> int:
    count = current.service(ScriptCalls).begun + _count_of_torch()
    horovod = sys.modules.get("horovod.common.process_sets")
    if horovod is None or current.scope != "world":  # Direct calls are refused in scope "node".
        return count
    if not isinstance(uses := current.closers.get("uses of Horovod"), _DirectUses):
        uses = current.closers["uses of Horovod"] = _DirectUses(horovod.global_process_set)
    if watches:
        uses.watch()
    else:
        uses()
    return count + uses.count


def _count_of_torch() -> int:
    """Return the operations of all process groups of ``torch.distributed`` so far."""
    module = sys.modules.get("torch.distributed.distributed_c10d")
    if module is None or not module.is_initialized():
        return 0
    groups = (one for one in module._world.pg_map if one.name() in ("gloo", "nccl", "custom"))
    return sum(group._get_sequence_number_for_group() for group in groups)


class _DirectUses:
    """Counts how often Horovod reads the number of its global set for a caller other than this.

    Every collective does, and Horovod has no hook. That slows each of them, so it counts only from
    ``watch`` until the object is called.
    """

    def __init__(self, everyone: Any) -> None:
        self.count, self._everyone, self._kind = 0, everyone, type(everyone)

        def read(process_set: Any, name: str) -> Any:
            if name == "process_set_id":
                frame, depth = sys._getframe(1), 0
                while frame.f_back and frame.f_globals.get("__name__", "").startswith("horovod."):
                    frame, depth = frame.f_back, depth + 1
                is_ours = frame.f_globals.get("__name__", "").startswith("gossip_hvd.")
                self.count += depth > 0 and not is_ours
            return object.__getattribute__(process_set, name)

        self._watching = type(self._kind.__name__, (self._kind,), {"__getattribute__": read})

    def watch(self) -> None:
        """Count from now on."""
        self._everyone.__class__ = self._watching

    def __call__(self) -> None:
        self._everyone.__class__ = self._kind
