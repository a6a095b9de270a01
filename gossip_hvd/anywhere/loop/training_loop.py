"""Makes the training loops of all machines one loop; every trainer's adapter calls this.

    loop = TrainingLoop(state)
    step = loop.begin(resumed_step, {"the number of steps": steps})
    while step < steps:
        loop.before_step(step)            # machines that return join here
        ...                               # forward, backward and the optimizer's step
        step += 1
        decided = loop.after_step(wishes)
        if SAVE in decided:
            ...                           # merge the replicas and save, on all ranks
        loop.leave_if_told()
        if STOP in decided:
            break
    loop.end()

No call waits for other machines in an ordinary step.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any

from gossip_hvd import messages
from gossip_hvd.adapter.furthest import compare_progress, send_state
from gossip_hvd.adapter.loop_state import LoopState
from gossip_hvd.adapter.model import START_CHECK
from gossip_hvd.adapter.registry import collect_dropped_models, everywhere, run_all_pending, running
from gossip_hvd.adapter.replaced_weights import recover_own_weights
from gossip_hvd.anywhere.loop.trainer_settings import describe_differences, require_same_update
from gossip_hvd.anywhere.rendezvous.lost_rows import lost_rows_of
from gossip_hvd.anywhere.rendezvous.run_folder import LEFT, mark_run
from gossip_hvd.checkpoint.serializer import StateSerializer
from gossip_hvd.errors import ConfigError, PeerLostError
from gossip_hvd.job import session, stopping
from gossip_hvd.job.agreement import Gatherer, gather_if_different, gather_values
from gossip_hvd.job.recovery import Commits, ProgramState

EVALUATE, SAVE, STOP = "evaluate", "save", "stop"
"""The wishes that all trainers have. An adapter may use further ones."""

WAIT = "wait for a lost machine"

Wishes = frozenset[str]


class TrainingLoop:
    """One rank's part in a loop that all machines run together.

    Args:
        state: what a machine gets if it is behind or returns.
        saves: whether the caller saves and stops when ``after_step`` says so. Then SIGTERM and
            ``request_stop`` become such decisions.
        same_batch: whether the others take over a lost machine's rows. Otherwise they save and wait
            for it; see ``rendezvous/lost_rows.py``.

    Attributes:
        step: the number of finished steps, as of ``begin`` or ``before_step``.
        has_joined: whether this machine has joined a running job in ``begin``.
        has_received: whether it has got another machine's state there, in either way.
        was_uneven: whether some machine was behind at the start of the job.
    """

    def __init__(self, state: LoopState, *, saves: bool = False, same_batch: bool = False) -> None:
        self.step = 0
        self.has_joined = self.has_received = self.was_uneven = False
        self._state, self._saves, self._session = state, saves, session.current()
        self._agreement = self._session.terminator.agreement
        self._plan: dict[str, str] = {}
        self._settings = state.settings() if self._session.own_job else {}
        self._wishes: set[str] = set()
        self._leaves = self._must_wait = False
        self._lost_rows = lost_rows_of(self._session)
        self._same_batch = same_batch
        program = ProgramState(
            self._serializer,
            lambda: [adapter.model for adapter in running()],
            state.require_whole,
            lambda: None,
            self._nodes_changed,
        )
        self._commits = self._session.recovery.commits(program, Commits())

    # The start ---------------------------------------------------------------------------------

    def begin(self, step: int, plan: Mapping[str, object]) -> int:
        """Give all machines the state of the one that is furthest; all ranks must call.

        A machine that returns to a running job waits here until it has joined.

        Args:
            step: the number of steps that this machine's state has behind it.
            plan: by name, what must be equal on all machines, such as the number of steps.

        Returns:
            The step at which all machines go on. The caller must take up its data there.

        Raises:
            ConfigError: on all machines, if their plans differ.
        """
        current = self._session
        self.step, self._plan = int(step), {name: f"{value}" for name, value in plan.items()}
        self.has_joined = current.roster.is_joining
        self._lost_rows.has_trainer = self._saves
        run_all_pending()
        collect_dropped_models()
        self._commits.sync(self._begin_together)
        current.collectives.gather_anew()
        for adapter in running():
            adapter.model.at_next_reduction.pop(START_CHECK, None)
        if self.has_joined:
            messages.show(
                f"this machine has joined the running job at step {self.step}, with the model and "
                "the optimizer of the others.",
                where="machine",
            )
        if self._saves and current.own_job:
            stopping.handle_sigterm()
        return self.step

    def _begin_together(self) -> None:
        self._agreement.restart()
        with self._session.patient():  # A large state takes long on a slow link.
            self._session.collectives.with_same_ranks(self._compare_starts)
            # A restore of this library may resume replicas that differ, and ends that check.
            if any(
                self.gather(any(START_CHECK in one.model.at_next_reduction for one in running()))
            ):
                self._state.equalize()

    def _compare_starts(self, ranks: Gatherer) -> None:
        current, state = self._session, self._state
        standings = compare_progress(ranks, [self.step, state.has_trained], "the start of training")
        hosts = enumerate(standings.hosts)
        names = [f"machine {current.cluster.node_of(rank)} ({host})" for rank, host in hosts]
        if settings := gather_if_different(ranks, self._settings, "the trainers' settings"):
            firsts = [node[0] for node in current.cluster.nodes]
            _name_differences({names[rank]: settings[rank] for rank in firsts})
        plans = gather_values(ranks, self._plan, "the plans of the loops")
        for name, plan in zip(names, plans, strict=True):
            _require_same_plan(names[0], plans[0], name, plan)
        root = standings.furthest
        behind = standings.behind
        if not behind:
            return
        state.require_whole()
        recover_own_weights(ranks, standings)
        steps = [step for step, _ in standings.progress]
        messages.show(
            f"{names[root]} has trained for {steps[root]} steps, and {names[behind[0]]} for "
            f"{steps[behind[0]]}. All machines go on with the model and the optimizer of "
            f"{names[root]}.",
            where="machine",
        )
        self.was_uneven = True
        if ranks.rank not in behind:
            state.before_giving()
        models = [adapter.model for adapter in everywhere(ranks, "the start of training")]
        is_sharded = any(model.sharded for model in models)
        send_state(ranks, current.cluster, self._serializer(), standings, is_sharded)
        rounds = gather_values(ranks, [model.engine.number for model in models], "the round")
        for model, number in zip(models, rounds[root], strict=True):
            model.begin_at(number)

    def _serializer(self) -> StateSerializer:
        return StateSerializer(self._state.form, self._collect, self._load)

    def _collect(self) -> list[Any]:
        return [self.step, self._plan, self._settings, self._state.collect()]

    def _load(self, values: list[Any]) -> None:
        step, plan, settings, state = values
        if self.has_joined:
            _name_differences({"the running job": settings, "this machine": self._settings})
        _require_same_plan("the running job", plan, "this machine", self._plan)
        self._state.load(state)
        self.step = step
        self.has_received = True

    # Steps -------------------------------------------------------------------------------------

    def before_step(self, step: int) -> None:
        """Let machines that have returned join here; all ranks call it before each step.

        Args:
            step: the number of finished steps. Further calls with the same number do nothing.
        """
        if step != self.step:
            self.step = step
            admit = partial(self._commits.commit, lambda: None)
            must_wait, self._must_wait = self._must_wait, False
            if must_wait and self._agree_on_loss():
                self._lost_rows.wait(f"the job has stopped after step {step}, and", admit)
            else:
                admit()

    def before_closed_step(self) -> None:
        """Call it in place of ``before_step`` where no machine can join.

        Raises:
            PeerLostError: if the job has saved because nobody has a lost machine's rows.
        """
        if self._must_wait and self._agree_on_loss():
            mark_run(LEFT)
            raise PeerLostError(
                "a machine is lost, no other one has its rows, and it could not join in the middle "
                "of an epoch. The training is saved; to resume it, start all machines again."
            )

    @property
    def _needs_all(self) -> bool:
        return not (self._same_batch or self._session.accepts_loss)

    def _agree_on_loss(self) -> bool:
        """Return whether a machine is missing; one that is leaving takes no part in the gather."""
        return self.misses_rows(self.gather(None))

    def misses_rows(self, gathered: Collection[object]) -> bool:
        """Return whether a result of ``gather`` lacks a rank whose rows nobody else has."""
        return self._needs_all and len(gathered) < self._session.roster.data_shard[1]

    def _nodes_changed(self, joined: bool) -> None:
        if joined:  # All ranks are at the same point, and open wishes are asked for again.
            self._agreement.restart()

    def after_step(self, wishes: Collection[str] = ()) -> Wishes:
        """Call ``decide`` at the end of an optimizer step, where SIGTERM and a stop take effect."""
        decision = stopping.after_step() if self._saves else None
        if self._needs_all and self._lost_rows.lacks_machine and not self._must_wait:
            self.wish([SAVE, WAIT])
        if decision is None:
            return self.decide(wishes)
        self._leaves |= decision.leave
        if decision.save:
            self.wish([SAVE])
        if decision.stop:
            self.wish([STOP])
        elif self._needs_all and not decision.leave:  # Another machine leaves after this step.
            self.wish([WAIT])
        return self.decide_now(wishes)  # All ranks have the decision after this step.

    def wish(self, wishes: Collection[str]) -> None:
        """Keep wishes for the next ``decide``; for a place that not all ranks pass alike."""
        self._wishes.update(wishes)

    def decide(self, wishes: Collection[str] = ()) -> Wishes:
        """Return whether to evaluate, save or stop now; all ranks call it at the same places.

        What all ranks wish at the same place is done there. What only some wish is done by all, at
        the first place that no rank has passed yet. So a wish must not be acted on unless it is
        returned.
        """
        self.wish(wishes)
        run_all_pending()  # Peers wait for the round of a step that a loss scaler has skipped.
        meets = self._agreement.meet(wanted=bool(self._wishes))
        return self.decide_now() if meets else frozenset()

    def decide_now(self, wishes: Collection[str] = ()) -> Wishes:
        """Wait for all ranks, and return the wishes of all; for places where all have just met."""
        self.wish(wishes)
        mine, self._wishes = sorted(self._wishes), set()
        decided = frozenset[str]().union(*self.gather(mine))
        self._must_wait |= WAIT in decided
        return decided

    def gather(self, value: object) -> list[Any]:
        """Return a JSON value of every rank, the main process's first; all ranks must call."""
        run_all_pending()
        with self._session.patient():  # Another machine may evaluate or save for longer.
            return gather_values(self._session.world, value, "a decision of the training loop")

    def leave_if_told(self) -> None:
        """Exit with code 143 if this machine has got SIGTERM, and the checkpoint is saved."""
        if self._leaves and not self._wishes:
            stopping.leave()

    def end(self) -> None:
        """End the loop; all ranks call it after their last step, or while an error passes."""
        if sys.exc_info()[0] is None:
            mark_run(LEFT)
        if self._saves:
            self._lost_rows.has_trainer = False
            stopping.end_of_training()
            stopping.release_sigterm()


def _require_same_plan(
    name: str, plan: Mapping[str, str], other_name: str, other: Mapping[str, str]
) -> None:
    for item in {**plan, **other}:
        if plan.get(item) != other.get(item):
            raise ConfigError(
                f"the machines cannot train together, because they differ in {item}: {name} has "
                f"{plan.get(item)}, and {other_name} has {other.get(item)}. Start all machines "
                "with the same script and settings. If their data sets differ in size, give them "
                "a number of steps instead of a number of epochs."
            )


def _name_differences(settings: Mapping[str, Mapping[str, str]]) -> None:
    if any(adapter.model.traits.may_all_reduce for adapter in running()):
        require_same_update(settings)
    if text := describe_differences(settings):
        messages.warn("different plans", text, where="machine")
