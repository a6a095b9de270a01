"""What ``optimizer.gossip`` offers to users, in all frameworks."""

from __future__ import annotations

import operator
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from gossip_hvd.adapter.model import START_CHECK, Model
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.adapter.registry import run_all_pending
from gossip_hvd.advice import name_of
from gossip_hvd.auto.messages import MeasuredChoice
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.saving.state import plain_state, set_state
from gossip_hvd.engine.weights.consensus import copy_of_weights, mean_over_nodes, squared_distance
from gossip_hvd.job.agreement import Gatherer, gather_values, require_agreement
from gossip_hvd.methods import Method
from gossip_hvd.methods.plan import WEIGHTS


class Gossip:
    """The gossip of one model on this rank: ``optimizer.gossip``.

    Its methods are for the time between two training steps. All ranks must call them together,
    except ``state_dict``.
    """

    _model: Model

    @property
    def method(self) -> Method:
        """How the nodes train together; with ``method="auto"``, what the job has chosen."""
        return self._model.method

    @property
    def choice(self) -> MeasuredChoice | None:
        """What a job that chooses its exchange has measured and kept, as it prints it.

        It is equal on all ranks. It is None until the first trials have ended, and with fixed
        options; during later trials it is the last result.

        Example:
            >>> def speedup(optimizer):
            ...     choice = optimizer.gossip.choice
            ...     if choice and choice.baseline_step:
            ...         print(f"{choice.exchange}: {choice.baseline_step / choice.step:.2f}")
        """
        return self._model.tuner.choice

    @property
    def options(self) -> EngineOptions:
        """The options that all methods have, such as ``timing``."""
        return self._model.options

    @property
    def round(self) -> int:
        """Number of rounds of gossip so far; the next round has this number."""
        return self._model.engine.number

    @property
    def lr_factor(self) -> float:
        """The factor by which ``lr_correction`` multiplies the learning rate of the next step."""
        return self._model.engine.lr_factor

    @property
    def bytes_sent(self) -> int:
        """Bytes that this rank has sent to other nodes; those of the host library are estimated."""
        return self._model.engine.record.bytes_sent + self._model.host.bytes_sent

    @property
    def bytes_shared(self) -> int:
        """Bytes that this rank has sent to other ranks of its node, not counting gradients."""
        return self._model.engine.record.bytes_shared

    @property
    def layout(self) -> Layout:
        """The model's tensors in the order in which they are sent, and its segments."""
        return self._model.engine.layout

    def drain(self) -> None:
        """Run all rounds that are due, and apply the exchange in flight; all ranks must call.

        Afterwards the weights do not change until the next step.

        Example:
            >>> def finish_exchange(optimizer):  # on all ranks
            ...     optimizer.gossip.drain()
        """
        self._model.drain()

    def close(self) -> None:
        """Finish all rounds and stop, as ``hvd.shutdown`` does for every model; on all ranks."""
        self.drain()
        self._model.engine.close()

    def state_dict(self, *, drain: bool = False) -> dict[str, Any]:
        """The state of this rank's gossip, for a checkpoint.

        Every rank saves its own, between two steps, together with model and optimizer. An exchange
        in flight is part of the state, so saving neither waits for other ranks nor changes the run.
        With ``staleness`` or ``on_node_loss="continue"`` all ranks must call, since the exchange is
        applied first.

        Args:
            drain: apply the exchange in flight first; all ranks must call.

        Returns:
            Numbers, strings, lists, dictionaries and flat arrays of bytes.

        Example:
            >>> def state_of(optimizer):  # each rank saves its own
            ...     return {"gossip": optimizer.gossip.state_dict()}
        """
        self._model.session.replicas.mark_handled()
        if drain or self.options.staleness:
            self.drain()
        else:
            self._model.session.recovery.before_saving(self.drain)
            self._model.run_overdue()
        return plain_state(self._model.engine)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a state of ``state_dict``; all ranks must call, each with its own.

        Load model and optimizer first: an exchange that was in flight is sent again at once. If
        the saved job has gossiped and this one names no method, the replicas are merged.

        Args:
            state: the result of ``state_dict`` on this rank, in a job with the same nodes.

        Raises:
            CheckpointError: on every rank, if a state is damaged or does not fit, or if the ranks'
                states are of different rounds.

        Example:
            >>> def resume(optimizer, saved):  # on all ranks, after model and optimizer
            ...     optimizer.gossip.load_state_dict(saved["gossip"])
        """
        model = self._resuming()
        saved = model.session.recovery.agreed_state(state, model.engine, model.earlier_layouts)
        # The exchange in flight belongs to the old weights, not to those that were loaded.
        model.run(model.engine.discard())
        set_state(model.engine, saved)
        model.engine.replicas.suspect()
        model.at_next_reduction.pop(START_CHECK, None)
        if model.options.limit and not model.method.needs.replicated:
            self.average_parameters()  # The first step also merges the optimizers' states.
            model.tuner.end_gossip()

    def begin_at(self, number: int) -> None:
        """Continue the method's schedule at a round, after a resume without ``load_state_dict``.

        All ranks must call, with equal weights on all nodes, for example after a broadcast. The
        method's own state is reset.

        Args:
            number: the next round, from 0; equal on all ranks.

        Raises:
            ConfigError: if ranks name different rounds; with ``on_node_loss="continue"``, for a
                round that is over, once nodes have been lost or have joined.

        Example:
            >>> def resume(optimizer, saved_round):  # on all ranks
            ...     optimizer.gossip.begin_at(saved_round)
        """
        with suppress(TypeError):  # A broadcast gives a tensor; the engine refuses all else.
            number = operator.index(number)
        model = self._resuming()
        model.session.recovery.require_reachable(number, model.engine.reductions)
        if not model.ended:
            advice = (
                f"Give all ranks the number of rank 0: {name_of('hvd.broadcast_object')}(number)."
            )
            require_agreement(model.session.world, "begin_at", {"the round": number}, advice)
        model.begin_at(number)

    def _resuming(self) -> Model:
        """The model, ready to go on from another round: no peer waits for this rank."""
        run_all_pending()
        return self._model

    def average_parameters(self, *, exact: bool = False) -> None:
        """Replace the weights on all nodes by their mean, with equal bits; all ranks must call.

        Every node has the same weight in the mean, whatever its number of ranks.

        Args:
            exact: with ``recipe="sparse"``, whether to send all weights for their mean. Otherwise
                all nodes take the model that they share, and send nothing.

        Example:
            >>> def merge(optimizer):  # on all ranks, before an evaluation
            ...     optimizer.gossip.average_parameters()
        """
        if not self._model.ended:
            self._model.session.collectives.count_alike("average_parameters", run_all_pending)
        self._model.run(self._model.engine.average(WEIGHTS, exact=exact))
        self._model.session.replicas.mark_handled()
        self._model.session.replicas.mark_equal()

    def consensus_distance(self) -> float:
        """How much the nodes' weights differ; all ranks must call.

        Returns:
            Ξ = √((1/n) Σᵢ ‖xᵢ − x̄‖²) with the weights xᵢ of the n nodes and their mean x̄.

        Example:
            >>> def report(optimizer):  # on all ranks
            ...     distance = optimizer.gossip.consensus_distance()
            ...     if hvd.rank() == 0:
            ...         print(f"consensus distance {distance:.3g}")
        """
        run_all_pending()
        model, mean = self._model, {}

        def measure() -> Steps:
            memory = copy_of_weights(model.engine)
            yield from mean_over_nodes(model.engine, memory)
            mean[WEIGHTS] = memory[WEIGHTS]

        def distance(ranks: Gatherer) -> float:
            model.run(model.engine.together(measure))
            square = squared_distance(model.engine, mean[WEIGHTS])
            squares = gather_values(ranks, square, "consensus_distance")
            return float((sum(squares) / len(model.session.cluster.nodes)) ** 0.5)

        # The mean and the distances from it must be those of the same nodes.
        return model.session.collectives.with_same_ranks(distance)
