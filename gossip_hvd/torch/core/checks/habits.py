"""The list of a step's observers, and those that warn of a training loop's habits."""

from __future__ import annotations

from contextlib import suppress

from torch import distributed
from torch.nn.parallel import DistributedDataParallel

from gossip_hvd import messages
from gossip_hvd.advice import name_of
from gossip_hvd.torch.core.checks.checked_steps import CheckedSteps
from gossip_hvd.torch.core.checks.local_parameters import GradientMarks
from gossip_hvd.torch.core.checks.observers import Observer
from gossip_hvd.torch.core.checks.saved_replica import SavedParameters
from gossip_hvd.torch.core.hooks import modules
from gossip_hvd.torch.core.operations import dtensors

HABIT = 3
"""So many steps in a row with several rounds each are the loop's way, not skipped steps."""


class LostOverlap(Observer):
    """Counts the steps that are meant to overlap with backward, and do not."""

    def reduced_in_node(self) -> None:  # noqa: D102
        seen, engine = self.seen, self.seen.model.engine
        if seen.early and engine.backward and not engine.alone:
            seen.sampler.backward_ended(seen.early.blocked_by)


class SurplusRounds(Observer):
    """Warns of a loop that makes several rounds for each step."""

    _rounds = _in_a_row = 0

    def reduced(self) -> None:  # noqa: D102
        model = self.seen.model
        self._rounds += not (model.delegated or model.engine.alone or model.session.world.rank)

    def after_step(self) -> None:  # noqa: D102
        n, self._rounds = self._rounds, 0
        sampler = self.seen.sampler
        # A loop's way shows under all-reduce; what auto's gossip adds to it are skipped steps.
        may_be_skips = sampler.chooses_method and not sampler.all_reduces
        self._in_a_row = self._in_a_row + 1 if n > 1 and not may_be_skips else 0
        if self._in_a_row == HABIT:
            self.seen.checks.warn(
                "surplus rounds",
                f"{n} backward passes for one optimizer.step() make {n} rounds, so a step sends "
                f"{n} times the bytes. To accumulate gradients, pass backward_passes_per_step={n} "
                f"to {name_of('DistributedOptimizer')}; or run the passes that need no exchange "
                "within optimizer.gossip.no_sync().",
            )


class FirstStep(Observer):
    """Warns of what has become of model and optimizer between their wrapping and the first step."""

    _first = True

    def called(self) -> None:  # noqa: D102
        first, self._first = self._first, False
        if first and self.seen.model.session.world.rank == 0:
            for check in self._resumed, self._sharded_later, self._in_ddp:
                with suppress(Exception):  # An error disables only that check.
                    check()

    def _resumed(self) -> None:
        """The optimizer has a history, and the method begins again."""
        model = self.seen.model
        begins = model.method.phased and not model.engine.alone and model.engine.number == 0
        if begins and (steps := self.seen.optimizer.steps_taken()) is not None:
            messages.warn(
                "resumed optimizer",
                f"this optimizer has taken {steps or 'some'} steps before, and method "
                f"{model.method.name!r}, whose rounds follow a schedule, begins at round 0 again. "
                "Save and load optimizer.gossip.state_dict() on every rank too, or use "
                f"{name_of('hvd.save_checkpoint')} and {name_of('hvd.restore')}; or call "
                f"optimizer.gossip.begin_at({steps or 'round'}) on all ranks after the broadcasts.",
                where="rank_0",
                once=True,
            )

    def _sharded_later(self) -> None:
        names = self.seen.parameters.names
        if any(p.grad is not None or dtensors.is_dtensor(p) for p in names):
            return
        sharded = (p for module in dtensors.fsdp_modules() for p in module.parameters())
        if {p.shape for p in sharded if p.grad is not None} & {p.shape for p in names}:
            self.seen.checks.warn(
                "late sharding",
                "no parameter of this optimizer has a gradient, and those of a sharded model have: "
                "fully_shard replaces parameters, so this step trains nothing. "
                + dtensors.OPTIMIZER_LAST,
            )

    def _in_ddp(self) -> None:
        if not (distributed.is_available() and distributed.is_initialized()):
            return
        names = self.seen.parameters.names
        for wrapper in modules.known():
            if not isinstance(wrapper, DistributedDataParallel):
                continue
            name = next((names[p] for p in wrapper.parameters() if p in names), None)
            attached = hasattr(getattr(wrapper, "reducer", None), "reductions")  # by ``attach``
            current, ranks = self.seen.model.session, wrapper.process_group.size()
            is_node = current.own_job and ranks == len(current.node_ranks)
            if name is not None and ranks > 1 and not (attached or is_node):
                self.seen.checks.warn(
                    "DDP",
                    f"two libraries average at once: {name!r} lies in a DistributedDataParallel, "
                    f"which all-reduces every gradient over {ranks} ranks, so gossip saves "
                    "nothing. A trainer that has made this wrapper (transformers.Trainer and "
                    "Accelerate do under mpirun) also divides the data among the ranks, again if "
                    "you have divided it. Train the model without the wrapper, or give the wrapper "
                    "itself to attach; for trainers see docs/reference/integrations.md.",
                )


OBSERVERS = (CheckedSteps, GradientMarks, LostOverlap, SurplusRounds, FirstStep, SavedParameters)
"""``CheckedSteps`` comes first, since it advances the clock of all."""
