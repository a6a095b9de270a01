"""``gossip.steps``: the loop of a script that has no trainer."""

from __future__ import annotations

from collections.abc import Iterator

from gossip_hvd.anywhere.loop.training_loop import TrainingLoop
from gossip_hvd.job import session
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.torch.core.model.resuming import TorchLoopState


class Steps:
    """The step numbers of a training loop; a returning machine joins between two of them.

    Args:
        start: the first step, unless another machine is further.
        stop: the step after the last one.
        state: everything that a machine needs to go on at another's step.

    Attributes:
        start: the first step of this rank.
        stop: as given.
    """

    def __init__(self, start: int, stop: int, state: TorchLoopState) -> None:
        self._loop = TrainingLoop(state)
        self.start = self._next = self._loop.begin(start, {"the number of steps": stop})
        self.stop = stop

    def __len__(self) -> int:
        return max(0, self.stop - self.start)

    def __iter__(self) -> Iterator[int]:
        while self._next < self.stop:
            self._loop.before_step(self._next)
            for call in sample_weight_of(session.current()).before_step:
                call()
            yield self._next
            self._next += 1
        self._loop.end()

    def any(self, condition: bool) -> bool:
        """Return True on all ranks in the same step, once the condition has held on one of them.

        Use it for a decision that machines may see differently, such as one by the clock. All ranks
        must call it, at one place of the loop. It waits for nobody while the condition is false. If
        the condition holds on some ranks only, the result may come a step or two later.

        Example:
            >>> def train(gossip, time_is_up):  # on all ranks
            ...     steps = gossip.steps(1000)
            ...     for step in steps:
            ...         if steps.any(time_is_up()):
            ...             break
        """
        return bool(self._loop.decide(["condition"] if condition else []))
