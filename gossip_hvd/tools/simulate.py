"""Runs the real engine on many virtual ranks of one process, for experiments without a cluster."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from gossip_hvd.buffer.layout import LARGEST_MESSAGE, Field, Layout, require_aligned
from gossip_hvd.buffer.memory import PlainMemory
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.errors import StallError
from gossip_hvd.failures.waits import Subject
from gossip_hvd.methods import Method
from gossip_hvd.methods.drift_correction import DriftCorrection
from gossip_hvd.methods.plan import GRADIENTS, MOMENTUM, WEIGHTS
from gossip_hvd.tools.simulation.prediction import Backward
from gossip_hvd.tools.simulation.rounds import simulated_drift_correction
from gossip_hvd.tools.simulation.vector import VectorSimulation
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.simulated import NONE, Faults, Switchboard

__all__ = ["Simulation", "VectorSimulation"]

Update = Callable[[int, Array], None]
"""The local step of one node: takes its number and its flat weights, and changes them in place."""

Gradient = Callable[[int, Array], Array]
"""Takes a node's number and its flat weights; gives its gradient, averaged over its ranks."""

LocalStep = Callable[[Mapping[str, Array]], None]
"""An optimizer's step: takes the flat values of every slot, and changes the weights in place."""

MOST_WAITS = 4
"""How many waits the text of an error lists."""


class Simulation:
    """All ranks of a job in one process; each takes a turn in random order.

    Its rounds are those of a real job with the same seed, to the bit. With a wire of 8 bits or less
    this holds if the bytes of every tensor are a multiple of 64. ``of_vector`` makes one with fewer
    arguments.

    Args:
        cluster: the nodes and their ranks.
        method: how the nodes train together.
        layout: the model's tensors and segments; all tensors have one dtype.
        seed: seed of the method's random choices, such as peers.
        order: seed of the order in which ranks take turns and messages arrive.
        slots: arrays of each rank beside its weights, such as ``"gradients"`` and ``"momentum"``.
        timing: ``"blocking"`` (``"atc"``) exchanges after the local step, ``"delayed"`` (``"awc"``)
            during the next one. With ``"backward"``, ``train`` sends a prediction of the step
            during backward; without ``clip`` it has the values of ``"blocking"``.
        staleness: with ``"delayed"``, how many rounds late an exchange may be applied.
        wire_dtype: ``"bfloat16"`` or ``"float16"`` to send 16-bit values; ``"int8"``, ``"int6"`` or
            ``"int4"`` to send weights in so many bits; None for the weights' own dtype.
        largest: bytes of the largest message.
        nan_policy: ``"raise"``, ``"skip"`` or ``"ignore"`` a NaN or an infinity.
        faults: delays, losses and failures to simulate; none by default.
        clip: ``train`` scales a node's gradient down to this norm; None for no clipping.
        drift_correction: True for that option with a momentum of 0.9, which shares the second
            moment if ``slots`` has ``"variance"``; or a ``DriftCorrection``.

    Example:
        Four nodes on a ring average with their neighbours:

        >>> from gossip_hvd.methods import Gossip
        >>> from gossip_hvd.simulate import Simulation
        >>> simulation = Simulation.of_vector(4, Gossip("ring"))
        >>> simulation.fill([[0.0], [3.0], [6.0], [9.0]])
        >>> simulation.step()
        >>> simulation.nodes()[:, 0]
        array([4., 3., 6., 5.], dtype=float32)
    """

    def __init__(
        self,
        cluster: Cluster,
        method: Method,
        layout: Layout,
        *,
        seed: int = 0,
        order: int = 0,
        slots: Sequence[str] = (GRADIENTS, MOMENTUM),
        timing: str = "atc",
        staleness: int = 0,
        wire_dtype: str | None = None,
        largest: int = LARGEST_MESSAGE,
        nan_policy: str = "raise",
        faults: Faults = NONE,
        clip: float | None = None,
        drift_correction: bool | DriftCorrection = False,
    ) -> None:
        drift = simulated_drift_correction(drift_correction, slots, staleness)
        require_aligned("largest", largest)
        self.cluster, self.layout = cluster, layout
        self._random = random.Random(order)
        self.board = Switchboard(cluster.size, seed=order, faults=faults)
        self._turns = [0] * cluster.size
        self._dtype = dtype_of(layout.fields[0].dtype)
        self.engines: list[Engine] = []
        self._memories: list[PlainMemory] = []
        self._backwards: list[Backward] = []
        for rank in range(cluster.size):
            memory = PlainMemory(
                (slot, np.zeros(layout.nbytes, np.uint8)) for slot in (WEIGHTS, *slots)
            )
            self._memories.append(memory)
            ctx = RankContext(
                cluster,
                rank,
                layout,
                self.board.wire(rank),
                memory,
                wire_dtype=wire_dtype,
                largest=largest,
                nan_policy=nan_policy,
                drift_correction=drift,
            )
            engine = Engine(ctx, method, seed=seed, timing=timing, staleness=staleness)
            self.engines.append(engine)
            self._backwards.append(Backward(engine, self._slots(rank), clip))

    @classmethod
    def of_vector(cls, nodes: int, method: Method, elements: int = 1, **options: Any) -> Simulation:
        """Simulate nodes of one rank each, whose model is one vector of float32 numbers.

        Args:
            nodes: number of nodes.
            method: how the nodes train together.
            elements: length of the vector.
            options: further arguments of ``Simulation``, such as ``seed``.

        Returns:
            The simulation; all weights are 0.

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import Simulation
            >>> Simulation.of_vector(4, Gossip("ring"), 32).nodes().shape
            (4, 32)
        """
        layout = Layout.blocks([Field("weights", "float32", elements, 4)])
        return cls(Cluster.grouped(nodes, 1), method, layout, **options)

    def values(self, rank: int, slot: str = WEIGHTS) -> Array:
        """One rank's flat values of a slot, with padding; not a copy, so they may be changed.

        Args:
            rank: number of the rank.
            slot: name of the array, ``"weights"`` or one of ``slots``.

        Returns:
            Array of the model's dtype, shape (elements with padding,).

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import Simulation
            >>> simulation = Simulation.of_vector(4, Gossip("ring"))
            >>> simulation.values(0)[0] = 5
            >>> simulation.nodes()[:, 0]
            array([5., 0., 0., 0.], dtype=float32)
        """
        return self._memories[rank][slot].view(self._dtype)

    def nodes(self, slot: str = WEIGHTS) -> Array:
        """A copy of all nodes' values of a slot; those of a node's first rank.

        Args:
            slot: name of the array, ``"weights"`` or one of ``slots``.

        Returns:
            Array of the model's dtype, shape (nodes, elements with padding).

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import Simulation
            >>> simulation = Simulation.of_vector(4, Gossip("ring"))
            >>> simulation.nodes()[:, 0]
            array([0., 0., 0., 0.], dtype=float32)
        """
        return np.stack([self.values(ranks[0], slot) for ranks in self.cluster.nodes])

    def fill(self, rows: Array | Sequence[Sequence[float]], slot: str = WEIGHTS) -> None:
        """Set the values of all ranks.

        Args:
            rows: the values of each node, shape (nodes, elements with padding) or (nodes, 1).
            slot: name of the array, ``"weights"`` or one of ``slots``.

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import Simulation
            >>> simulation = Simulation.of_vector(4, Gossip("ring"))
            >>> simulation.fill([[0], [3], [6], [9]])
            >>> simulation.nodes()[:, 0]
            array([0., 3., 6., 9.], dtype=float32)
        """
        for node, ranks in enumerate(self.cluster.nodes):
            for rank in ranks:
                self.values(rank, slot)[...] = rows[node]

    def step(self, update: Update | None = None) -> None:
        """Run one training step of every node, for methods that exchange weights only.

        Args:
            update: the local step: it is given the number of a node and its flat weights, and
                changes them in place. None for no local step.

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import Simulation
            >>> simulation = Simulation.of_vector(4, Gossip("ring"))
            >>> def update(node, weights):
            ...     weights += node
            >>> simulation.step(update)
            >>> simulation.nodes()[:, 0]
            array([1.3333334, 1.       , 2.       , 1.6666667], dtype=float32)
        """
        for rank, engine in enumerate(self.engines):
            if update is not None:
                update(self.cluster.node_of(rank), self.values(rank))
            engine.reduced()
        self.run([engine.after_step() for engine in self.engines])

    def train(
        self,
        gradient: Gradient,
        local_step: LocalStep,
        rate: float | Sequence[float] | None = None,
        losses: Sequence[float] | None = None,
        predict: LocalStep | None = None,
    ) -> None:
        """Run one training step of every node with gradients, for every method.

        Args:
            gradient: is given the number of a node and its flat weights, and returns the node's
                gradient, of the same shape.
            local_step: the optimizer's step: it is given the flat arrays of one rank by name, such
                as ``"weights"`` and ``"gradients"``, and changes the weights in place.
            rate: the learning rate, or one for each tensor, for methods that need it.
            losses: the loss of each node, for methods that need it.
            predict: with ``timing="backward"``, the step that is made on copies of the arrays
                first. By default ``local_step``, which then must not count its calls.

        Example:
            Every node moves towards its own number:

            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import Simulation
            >>> simulation = Simulation.of_vector(4, Gossip("ring"))
            >>> def sgd(arrays):
            ...     arrays["weights"] -= 0.5 * arrays["gradients"]
            >>> simulation.train(lambda node, weights: weights - node, sgd)
        """
        for rank, engine in enumerate(self.engines):
            node = self.cluster.node_of(rank)
            self.values(rank, GRADIENTS)[...] = gradient(node, self.values(rank))
            if rate is not None:
                engine.learn(rate)
            engine.loss = None if losses is None else losses[node]
        passes = [backward.run(predict or local_step) for backward in self._backwards]
        for _ in itertools.zip_longest(*passes):  # The ranks take turns, tensor by tensor.
            pass
        self.run([steps for engine in self.engines if (steps := engine.reduced()) is not None])
        for rank, engine in enumerate(self.engines):
            self._backwards[rank].clip()
            engine.before_step()
            local_step(self._slots(rank))
        self.run([engine.after_step() for engine in self.engines])

    def _slots(self, rank: int) -> dict[str, Array]:
        return {name: self.values(rank, name) for name in self._memories[rank]}

    def drain(self) -> None:
        """Run all rounds that are due, and apply those in flight.

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import Simulation
            >>> simulation = Simulation.of_vector(4, Gossip("ring"), timing="awc")
            >>> simulation.step()
            >>> simulation.drain()
        """
        self.run([engine.drain() for engine in self.engines])

    def average(self, slot: str = WEIGHTS) -> None:
        """Replace the values of every node by their mean over all nodes.

        Args:
            slot: name of the array, ``"weights"`` or one of ``slots``.

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import Simulation
            >>> simulation = Simulation.of_vector(4, Gossip("ring"))
            >>> simulation.fill([[0], [3], [6], [9]])
            >>> simulation.average()
            >>> simulation.nodes()[:, 0]
            array([4.5, 4.5, 4.5, 4.5], dtype=float32)
        """
        self.run([engine.average(slot) for engine in self.engines])

    def broadcast(self, root: int = 0) -> None:
        """Give every node the weights of one node, as ``broadcast_parameters`` does.

        Args:
            root: number of the node.

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import Simulation
            >>> simulation = Simulation.of_vector(4, Gossip("ring"))
            >>> simulation.fill([[0], [3], [6], [9]])
            >>> simulation.broadcast(2)
            >>> simulation.nodes()[:, 0]
            array([6., 6., 6., 6.], dtype=float32)
        """
        origins = {engine.edits.origins[0] for engine in self.engines if engine.edits}
        edited = self.engines[self.cluster.nodes[root][0]].edited or len(origins) > 1
        self.run([engine.before_broadcast(edited=edited, whole=True) for engine in self.engines])
        self.fill(self.nodes()[[root] * len(self.cluster.nodes)])
        for engine in self.engines:
            engine.after_broadcast()

    def run(self, operations: Sequence[Steps], patience: int = 500) -> None:
        """Run operations of the engines, one for each rank, until all are complete.

        Args:
            operations: one operation of ``engines[rank]`` for each rank.
            patience: how many turns each rank may take while nothing moves.

        Raises:
            StallError: if nothing moves any more; names the ranks that wait and their peers.

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import Simulation
            >>> simulation = Simulation.of_vector(4, Gossip("ring"))
            >>> simulation.run([engine.drain() for engine in simulation.engines])
        """
        going = dict(enumerate(operations))
        waits: dict[int, Subject] = {}
        last, idle, size = -1, 0, self.cluster.size
        for turn in itertools.count():
            if not going or idle > patience:
                break
            rank = self._random.choice(list(going))
            self._turns[rank] += 1
            if not self.board.faults.loses_turn(rank, self._turns[rank]):
                flight = next(going[rank], None)
                if flight is None:
                    del going[rank]
                    last = -1
                else:
                    waits[rank] = flight
            if turn % size == 0:
                moved = sum(engine.record.count for engine in self.engines)
                idle, last = (idle + 1 if moved == last else 0), moved
        if going:
            found = [
                waits[rank].facts().text if rank in waits else f"rank {rank} does not move"
                for rank in going
            ]
            raise StallError(f"nothing moves in the simulation: {'; '.join(found[:MOST_WAITS])}")
