"""Trains all nodes of a job at once, for studies of many nodes on one machine."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.drift_correction import DriftCorrection
from gossip_hvd.methods.plan import GRADIENTS, MOMENTUM, WEIGHTS
from gossip_hvd.tools.simulation.clock import Clock
from gossip_hvd.tools.simulation.prediction import LocalStep, Predictor
from gossip_hvd.tools.simulation.rounds import VectorRounds, simulated_drift_correction
from gossip_hvd.tools.simulation.table import Table
from gossip_hvd.topology.nodes import Cluster

Gradients = Callable[[Array], Array]
"""Takes the weights of all nodes, and gives their gradients; both of shape (nodes, elements)."""


class VectorSimulation:
    """All nodes of a job at once: a round is x ← W x on an array with a row for each node.

    It runs the same methods as ``Simulation``, without ranks and messages, and so is many times
    faster. Its values are those of ``Simulation`` to the bit, if gradients and local steps are. All
    nodes take their steps together. With ``staleness`` every exchange is as late as that allows.
    Values that are not finite are not looked for.

    Args:
        cluster: the nodes and their ranks; ranks matter only for the order of sums.
        method: how the nodes train together.
        layout: the model's tensors and segments; all tensors have one dtype.
        seed: seed of the method's random choices, such as peers.
        slots: arrays of each node beside its weights, such as ``"gradients"`` and ``"momentum"``.
        timing: ``"blocking"`` (``"atc"``) exchanges after the local step, ``"delayed"`` (``"awc"``)
            during the next one. ``"backward"`` sends a prediction of the step during backward;
            without ``clip`` it has the values of ``"blocking"``.
        staleness: with ``"delayed"``, how many steps late an exchange is applied.
        wire_dtype: ``"bfloat16"`` or ``"float16"`` to send 16-bit values, ``"int8"``, ``"int6"`` or
            ``"int4"`` for fewer bits; None for the weights' own dtype.
        clock: counts the seconds that the steps would take on a cluster; None for no such time.
        clip: ``train`` scales a node's gradient down to this norm; None for no clipping.
        drift_correction: True for that option with a momentum of 0.9, which shares the second
            moment if ``slots`` has ``"variance"``; or a ``DriftCorrection``.

    Example:
        A thousand nodes with numbers of their own agree in ten rounds or a few more:

        >>> import numpy as np
        >>> from gossip_hvd.methods import Gossip
        >>> from gossip_hvd.simulate import VectorSimulation
        >>> simulation = VectorSimulation.of_vector(1024, Gossip("one_peer_exponential"))
        >>> simulation.values()[...] = np.arange(1024)[:, None]
        >>> for _ in range(10):
        ...     simulation.step()
        >>> float(simulation.values().min()), float(simulation.values().max())
        (511.5, 511.5)
    """

    def __init__(
        self,
        cluster: Cluster,
        method: Method,
        layout: Layout,
        *,
        seed: int = 0,
        slots: Sequence[str] = (GRADIENTS, MOMENTUM),
        timing: str = "atc",
        staleness: int = 0,
        wire_dtype: str | None = None,
        clock: Clock | None = None,
        clip: float | None = None,
        drift_correction: bool | DriftCorrection = False,
    ) -> None:
        nodes = len(cluster.nodes)
        self.method, self.layout = method, layout
        self._table = Table(layout, nodes, method, (WEIGHTS, *slots))
        self.predictor = Predictor(layout, nodes, clip)
        self.rounds = VectorRounds(
            self._table,
            method,
            cluster,
            seed=seed,
            timing=timing,
            staleness=staleness,
            wire_dtype=wire_dtype,
            clock=clock,
            drift_correction=simulated_drift_correction(drift_correction, slots, staleness),
        )

    @property
    def sent(self) -> Array:
        """Bytes that each node has sent so far, shape (nodes,)."""
        return self.rounds.sent

    @classmethod
    def of_vector(
        cls, nodes: int, method: Method, elements: int = 1, **options: Any
    ) -> VectorSimulation:
        """Simulate nodes whose model is one vector of float32 numbers.

        Args:
            nodes: number of nodes.
            method: how the nodes train together.
            elements: length of the vector.
            options: further arguments of ``VectorSimulation``, such as ``seed``.

        Returns:
            The simulation; all weights are 0.

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import VectorSimulation
            >>> VectorSimulation.of_vector(4, Gossip("ring"), 32).values().shape
            (4, 32)
        """
        layout = Layout.blocks([Field("weights", "float32", elements, 4)])
        return cls(Cluster.grouped(nodes, 1), method, layout, **options)

    def values(self, slot: str = WEIGHTS) -> Array:
        """All nodes' values of a slot; not a copy, so they may be changed.

        Args:
            slot: name of the array, ``"weights"`` or one of ``slots``.

        Returns:
            Array of the model's dtype, shape (nodes, elements with padding).

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import VectorSimulation
            >>> simulation = VectorSimulation.of_vector(4, Gossip("ring"))
            >>> simulation.values()[:, 0] = [0, 3, 6, 9]
        """
        return self._table[slot]

    def train(
        self,
        gradients: Gradients,
        local_step: LocalStep,
        rate: float | Sequence[float] | None = None,
        losses: Sequence[float] | None = None,
        predict: LocalStep | None = None,
    ) -> None:
        """Run one training step of every node.

        Args:
            gradients: is given the weights of all nodes, shape (nodes, elements), and returns their
                gradients, of the same shape.
            local_step: the optimizer's step: it is given the arrays of all nodes by name, such as
                ``"weights"`` and ``"gradients"``, and changes the weights in place.
            rate: the learning rate, or one for each tensor, for methods that need it.
            losses: the loss of each node, for methods that need it.
            predict: with ``timing="backward"`` and ``clip``, the step that is made on copies of the
                arrays first. By default ``local_step``, which then must not count its calls.

        Example:
            Every node moves towards its own number:

            >>> import numpy as np
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import VectorSimulation
            >>> simulation = VectorSimulation.of_vector(4, Gossip("ring"))
            >>> def sgd(arrays):
            ...     arrays["weights"] -= 0.5 * arrays["gradients"]
            >>> own = np.arange(4)[:, None]
            >>> simulation.train(lambda weights: weights - own, sgd)
        """
        found, here = gradients(self._table[WEIGHTS]), self._table[GRADIENTS]
        if found is not here:
            here[...] = found
        if rate is not None:
            self._table.learn(rate)
        self.rounds.losses = losses
        if self.rounds.clock is not None:
            self.rounds.clock.computed()
        predictor = self.predictor
        if self.rounds.backward and not self.method.needs.replicated:
            predictor.backward(here)
            if predict or predictor.limit is not None:
                predictor.predict(self._table.slots, predict or local_step)
            self.rounds.predictor = predictor
        self.rounds.follow("reduced")
        predictor.clip(here)
        self.rounds.follow("before_step")
        local_step(self._table.slots)
        self.rounds.follow("after_step")

    def step(self) -> None:
        """Run one round without a local step, for methods that exchange weights only.

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import VectorSimulation
            >>> simulation = VectorSimulation.of_vector(4, Gossip("ring"))
            >>> simulation.step()
        """
        self.rounds.follow("reduced")
        self.rounds.follow("after_step")

    def drain(self) -> None:
        """Run all rounds that are due, and apply those in flight.

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import VectorSimulation
            >>> simulation = VectorSimulation.of_vector(4, Gossip("ring"), timing="awc")
            >>> simulation.step()
            >>> simulation.drain()
        """
        self.rounds.drain()

    def mean(self) -> Array:
        """The mean of all nodes' weights, each with the mass that it has for the method.

        Returns:
            Array of the model's dtype, shape (elements with padding,).

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import VectorSimulation
            >>> simulation = VectorSimulation.of_vector(4, Gossip("ring"))
            >>> simulation.values()[:, 0] = [0, 3, 6, 9]
            >>> float(simulation.mean()[0])
            4.5
        """
        weights, number = self._table[WEIGHTS], self.rounds.scheduler.next_round
        masses = [self.method.mass(state, number) for state in self.rounds.states]
        if shares := self.rounds.shares:
            masses = [mass * share for mass, share in zip(masses, shares, strict=True)]
        total = np.zeros(weights.shape[1])
        for mass, row in zip(masses, weights, strict=True):
            total += mass * row
        return (total / sum(masses)).astype(weights.dtype)

    def disagreement(self) -> float:
        """How far the nodes are from their mean: Ξ = √((1/n) Σᵢ ‖xᵢ − x̄‖²).

        Returns:
            The distance, in the unit of the weights.

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import VectorSimulation
            >>> simulation = VectorSimulation.of_vector(4, Gossip("ring"))
            >>> simulation.values()[:, 0] = [1, -1, 1, -1]
            >>> simulation.disagreement()
            1.0
        """
        weights = self._table[WEIGHTS]
        return float(np.sqrt(weights.var(axis=0, dtype=np.float64).sum()))

    def average(self, slot: str = WEIGHTS) -> None:
        """Replace the values of every node by their mean over all nodes.

        Args:
            slot: name of the array, ``"weights"`` or one of ``slots``.

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import VectorSimulation
            >>> simulation = VectorSimulation.of_vector(4, Gossip("ring"))
            >>> simulation.values()[:, 0] = [0, 3, 6, 9]
            >>> simulation.average()
            >>> simulation.values()[:, 0]
            array([4.5, 4.5, 4.5, 4.5], dtype=float32)
        """
        self.rounds.average(slot)

    def broadcast(self, root: int = 0) -> None:
        """Give every node the weights of one node, as ``broadcast_parameters`` does.

        Args:
            root: number of the node.

        Example:
            >>> from gossip_hvd.methods import Gossip
            >>> from gossip_hvd.simulate import VectorSimulation
            >>> simulation = VectorSimulation.of_vector(4, Gossip("ring"))
            >>> simulation.values()[:, 0] = [0, 3, 6, 9]
            >>> simulation.broadcast(2)
            >>> simulation.values()[:, 0]
            array([6., 6., 6., 6.], dtype=float32)
        """
        self.rounds.broadcast(root)
