"""``Observation``: what one rank observes, told to files, TensorBoard and a callback."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, cast

from gossip_hvd.advice import name_of
from gossip_hvd.engine.engine import Engine
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.activity import Activity
from gossip_hvd.observe.account import Account
from gossip_hvd.observe.clocks import common_clock
from gossip_hvd.observe.command import command_line
from gossip_hvd.observe.entries import facts_of_round, facts_of_step
from gossip_hvd.observe.lines import Lines, path_of
from gossip_hvd.observe.model import ObservedModel, period_of
from gossip_hvd.observe.side_jobs import SideJob
from gossip_hvd.observe.tensorboard import Scalars
from gossip_hvd.observe.threads import processor_seconds
from gossip_hvd.observe.totals import PREFIX, Totals
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport import Wire
from gossip_hvd.transport.recorder import Recorder
from gossip_hvd.transport.world import World

Callback = Callable[[dict[str, float], int], object]
"""Takes the numbers by name, and the number of steps so far."""

DISTANCE, NODES = PREFIX + "consensus_distance", PREFIX + "nodes"

JOB = "job"
"""Stands for the model in the lines of steps; 0.12.0 and before wrote the steps of each."""

SAMPLE_TIMEOUT = 2.0
"""Seconds for which a callback and ``close`` wait for the last sample of the weights."""

EARLY_SAMPLES = 4
"""Files get so many samples in each doubling of the steps, until that is rarer than ``every``."""


@dataclass(frozen=True)
class Wanted:
    """What the user has asked for.

    Attributes:
        folder: of the files, equal on all ranks; None for no files.
        every: steps between two calls of the callback, and between two samples of Ξ; equal on all
            ranks.
        callback: of this rank, or None.
        tensorboard: whether this rank also writes for TensorBoard.
        segments: whether the numbers of this rank also have Ξ of every segment.
    """

    folder: Path | None = None
    every: int = 50
    callback: Callback | None = None
    tensorboard: bool = False
    segments: bool = False

    def __post_init__(self) -> None:
        if not isinstance(self.every, int) or self.every < 1:
            raise ConfigError(f"observe(every={self.every!r}): expected a number of whole steps.")
        if self.tensorboard and self.folder is None:
            raise ConfigError("observe(tensorboard=True) needs a folder: observe('runs/a', …).")

    def samples_after(self, step: int) -> bool:
        """Return whether the weights are sampled after this step."""
        interval = 1 << max(0, (step // EARLY_SAMPLES).bit_length() - 1)
        is_early = self.folder is not None and interval < self.every
        return step % self.every == 0 or (is_early and step % interval == 0)


class Observation:
    """Observes this rank until ``close``; ``hvd.observe`` makes and returns it.

    Args:
        world: all ranks; each makes one at the same time.
        activity: of this rank; knows the models that gossip already.
        wanted: what the user has asked for.
        wire: for samples of the weights; nobody else uses it. None if nodes may be lost and join:
            then the samples of each membership have a wire of their own.

    Attributes:
        is_open: whether it observes now.

    Example:
        >>> observation = hvd.observe(every=10, callback=lambda values, step: None)
        >>> observation.log(loss=0.5)
        >>> observation.close()
    """

    def __init__(self, world: World, activity: Activity, wanted: Wanted, wire: Wire | None) -> None:
        self._world, self._activity, self._wanted, self._wire = world, activity, wanted, wire
        self.is_open = False
        self._lines: Lines | None = None
        self._scalars: Scalars | None = None
        self._board = SideJob(f"writing for TensorBoard in {wanted.folder}")
        self._calling = SideJob(f"the callback of {name_of('hvd.observe')}")
        self._models: dict[str, ObservedModel] = {}
        self._latest: dict[str, float] = {}
        self._distances: dict[str, float] = {}  # by model
        self._number = 0

    # What users call -------------------------------------------------------------------------

    def log(self, **values: Any) -> None:
        """Add numbers of the program, such as the loss, to the files and to ``values``.

        The report draws a curve for each name. Tensors of one element are numbers too.

        Args:
            values: a number for each name, such as ``loss`` or ``accuracy``.

        Raises:
            ConfigError: for a value that is not a number.

        Example:
            >>> observation = hvd.observe()
            >>> observation.log(loss=0.5, accuracy=0.9)
            >>> observation.values()["gossip/loss"]
            0.5
        """
        numbers = {name: _number(name, value) for name, value in values.items()}
        self._totals.log(numbers)
        self._write("values", number=self._number, values=numbers)

    def values(self) -> dict[str, float]:
        """Get the numbers since the last ``reset``, as the callback gets them.

        Times are means for a step, and bytes are sums. With several optimizers, the steps are those
        of the one that steps most often, and their times include the waits of all. After
        ``gossip/``, names are:

        - ``steps``, ``rounds``, ``nodes``: how many optimizer steps, exchanges and nodes.
        - ``step_seconds``: the time of a step, which is the sum of the next four.
        - ``compute_seconds``: in your program and your optimizer.
        - ``node_average_seconds``: waiting for the node's mean gradients (PyTorch only); 0 on
          a node of one rank.
        - ``mixing_seconds``: planning rounds, copying values and mixing them.
        - ``exposed_wait_seconds``: waiting for other nodes: for their messages, for Horovod's or
          DDP's all-reduce, for a commit, or for the agreement after a loss.
        - ``hidden_wait_seconds``: while messages travelled and the program computed; it does not
          lengthen the step.
        - ``megabytes_sent``, ``megabytes_received``: the traffic to and from other nodes. That of
          Horovod's or DDP's all-reduce is computed, as for a ring of the nodes.
        - ``staleness``: the mean number of rounds between sending an exchange and applying it.
        - ``period``: the steps between exact averages, for methods that have them.
        - ``consensus_distance``: how far apart the replicas are, estimated on rank 0 from a sample
          of the weights; with ``segments=True`` also for each segment. A callback gets that of
          its own step, or none if a node is more than two seconds behind.
        - ``wire_fallbacks``: the quantized messages that were sent again at full precision.
        - ``thread_seconds``: the processor time of this library's threads since the job began;
          ``reset`` does not clear it.

        Returns:
            By name: mean seconds of a step and of its parts, bytes in 10⁶, also by rank, and the
            mean of what ``log`` was given.

        Example:
            >>> observation = hvd.observe()
            >>> observation.values()["gossip/steps"]
            0
        """
        return self._totals.values() | self._latest

    def reset(self) -> None:
        """Begin all sums and means again, for example at the beginning of an epoch.

        Example:
            >>> observation = hvd.observe()
            >>> observation.reset()
        """
        self._totals = Totals(self._siblings)

    def close(self) -> None:
        """Stop observing this rank and finish its files; ``shutdown`` does it too.

        Example:
            >>> observation = hvd.observe()
            >>> observation.close()
        """
        if not self.is_open:
            return
        self.is_open = False
        self._read_account()
        self._account.close()
        self._read_estimates(SAMPLE_TIMEOUT)
        for key, model in self._models.items():
            model.close()
            model.note_choice()
            if "savings" in model.facts:
                self._write("model", key=key, **model.facts)
        self._models.clear()
        self._write("threads", seconds=processor_seconds())
        self._write("end")
        if self._lines is not None:
            self._lines.close()
        if self._scalars is not None:
            self._board.run(self._scalars.close)

    # What the session and the adapter call ---------------------------------------------------

    def begin(self, rank: int, cluster: Cluster, part: str = "") -> None:
        """Observe these nodes from now on, in files of their own; all ranks must call.

        Args:
            rank: this one, by the number that the nodes have for it.
            cluster: the nodes.
            part: a folder in that of the user, if an earlier part of the run was observed there.
        """
        self.close()
        self._nodes, self._siblings = cluster.nodes, set(cluster.nodes[cluster.node_of(rank)])
        self._rank, self._clock, self.is_open = rank, common_clock(self._world), True
        if self._wanted.folder is not None:
            folder = self._wanted.folder / part
            self._lines = Lines(path_of(folder, rank), self._head(rank, cluster))
            if self._wanted.tensorboard:
                self._scalars = self._board.run(Scalars, folder / "tensorboard", rank)
        self._latest = {} if self._wire else {NODES: len(self._nodes)}
        self._account, self._distances = Account(), {}
        self.reset()
        for record in list(self._activity.recorders):
            self.hear(cast(Recorder, record))

    def compare_clocks(self) -> None:
        """Note how far clocks have drifted apart since the start; all ranks must call."""
        now = common_clock(self._world).offset
        self._write("clock", drift=now.seconds - self._clock.offset.seconds, error=now.error)

    def hear(self, record: Recorder) -> None:
        """Observe one more model."""
        if self.is_open:
            self._account.add(record)
            self._models[record.key] = ObservedModel(record.key, self._wire)

    def ran(self, engine: Engine) -> None:
        """The program's thread has run rounds of a model, or has ended its step."""
        key = engine.record.key
        if (model := self._models.get(key)) is None:
            return
        if engine.ctx.nodes != self._nodes:
            self._nodes = engine.ctx.nodes
            self._latest[NODES] = len(self._nodes)
            self._write("nodes", number=engine.number, nodes=self._nodes)
        known = dict(model.facts)
        model.follow(engine)
        if model.facts != known:
            self._write("model", key=key, **model.facts)
        has_stepped = self._read_account()
        if has_stepped and self._wanted.samples_after(self._number):
            for one in self._models.values():
                one.sample(self._number)
        self._read_estimates()
        if has_stepped and self._number % self._wanted.every == 0:
            if (period := period_of(engine)) is not None:
                self.log(period=period)
            self._tell()

    def _read_account(self) -> bool:
        """Add what has ended to the numbers and to the file; return whether a step has."""
        steps, rounds = self._account.read()
        self._totals.add(steps, rounds)
        if self._lines is not None:
            for step in steps:
                self._lines.write("step", model=JOB, **facts_of_step(step, self._clock.at))
            for one in rounds:
                self._lines.write("round", model=one.model, **facts_of_round(one, self._clock.at))
        self._number = steps[-1].number if steps else self._number
        return bool(steps)

    def _read_estimates(self, timeout: float = 0.0) -> None:
        """Add the consensus distances that are complete to the numbers and to the file."""
        for key, model in self._models.items():
            for estimate in model.estimates(timeout):
                self._distances[key] = estimate.distance
                self._latest[DISTANCE] = math.hypot(*self._distances.values())
                if self._wanted.segments:
                    self._latest |= {f"{DISTANCE}/{n}": d for n, d in estimate.segments.items()}
                self._write("consensus", model=key, **asdict(estimate))

    def _tell(self) -> None:
        """Tell the callback and TensorBoard."""
        threads = processor_seconds()
        self._write("threads", seconds=threads)
        if self._scalars is None and self._wanted.callback is None:
            return
        self._read_estimates(SAMPLE_TIMEOUT if self._is_first else 0.0)
        values = self.values() | {PREFIX + "thread_seconds": sum(threads.values())}
        if any(model.is_sampling for model in self._models.values()):
            values = {name: one for name, one in values.items() if not name.startswith(DISTANCE)}
        if self._scalars is not None:
            self._board.run(self._scalars.write, values, self._number)
        if self._wanted.callback is not None:
            self._calling.run(self._wanted.callback, values, self._number)

    @property
    def _is_first(self) -> bool:
        """Whether the samples of all nodes come to this rank."""
        return self._rank == self._nodes[0][0]

    def _write(self, what: str, **facts: Any) -> None:
        """Write a line, with the time."""
        if self._lines is not None:
            self._lines.write(what, time=self._clock.at(time.monotonic()), **facts)

    def _head(self, rank: int, cluster: Cluster) -> dict[str, Any]:
        """The first line of the file."""
        return {
            "rank": rank,
            "size": sum(map(len, self._nodes)),
            "host": self._activity.host,
            "command": command_line(sys.orig_argv),
            "nodes": self._nodes,
            **({"machines": cluster.machines} if cluster.machines else {}),
            "run": self._clock.zero,  # equal on all ranks, and of no other run
            "started": time.time() - self._clock.at(time.monotonic()),
            "clock_error": self._clock.offset.error,
        }


def _number(name: str, value: Any) -> float:
    try:
        return float(value.item() if hasattr(value, "item") else value)
    except (TypeError, ValueError):
        raise ConfigError(
            f"log({name}={value!r:.80}): expected a number, or a tensor of one element."
        ) from None
