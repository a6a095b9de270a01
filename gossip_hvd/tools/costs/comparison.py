"""Compares the default with Horovod, with gossip and with one machine, by one formula.

Nothing here chooses by a threshold, so every time and every speed-up changes smoothly with the
link, the model and the computation.
"""

from __future__ import annotations

from dataclasses import dataclass

from gossip_hvd.auto.candidates import ALL_REDUCES, BF16, ruled_out_by_default
from gossip_hvd.auto.choices import CHOICES, Choice
from gossip_hvd.auto.messages import describe_all_reduce
from gossip_hvd.auto.steps_needed import OptimizerKind, multiple_on
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.prediction import Prediction, predict, predict_horovod
from gossip_hvd.tools.costs.speeds import Speeds

STEPS_ALONE = {1: 1.0, 2: 1.6, 4: 2.5, 8: 3.5, 16: 5.1}
"""By number of machines, the multiple of all-reduce's steps that one machine needs for its loss.

Each machine keeps its batch and the learning rate that is best for one. These are means over the
three tasks of the ``machines_*`` studies in ``benchmarks/results/studies``.
"""

GOSSIP = {"default": "gossip", "int4": "gossip, int4", "delayed-int4": "gossip, int4, delayed"}
"""The rows of the table of choices that stand for gossip, each with its label."""

_ROWS = {row.name: row for row in CHOICES}


@dataclass(frozen=True)
class Exchange:
    """One way to keep the nodes together, with its predicted step.

    Attributes:
        name: in words.
        arguments: of ``DistributedOptimizer`` that choose it, as text; empty for Horovod.
        step: its prediction.
        steps: the multiple of all-reduce's steps that it has needed for the same loss.

    Example:
        >>> from gossip_hvd.costs import Job, Speeds, compare
        >>> job = Job.of(nodes=2, ranks=1, nbytes=100_000_000, compute=0.2)
        >>> compare(job, Speeds.of_link(1e9)).default.name
        'the 4-bit all-reduce'
    """

    name: str
    arguments: str
    step: Prediction
    steps: float = 1.0

    @property
    def cost(self) -> float:
        """The seconds in which it gets as far as all-reduce does in one step."""
        return self.steps * self.step.seconds


@dataclass(frozen=True)
class Comparison:
    """The exchanges that ``plan`` shows for a job.

    Attributes:
        horovod: Horovod's own all-reduce in float32.
        horovod_fp16: the same in fp16, which is the baseline.
        default: the fastest all-reduce that a script without a method may get on so many nodes.
        gossip: Crossover-SGD with all bits, in 4 bits, and in 4 bits with a delay.
        sparse: the sparse recipe; None if it was not studied on so many nodes.

    Example:
        >>> from gossip_hvd.costs import Job, Speeds, compare
        >>> job = Job.of(nodes=2, ranks=1, nbytes=100_000_000, compute=0.2)
        >>> found = compare(job, Speeds.of_link(1e9))
        >>> round(found.speedup(found.default))
        2
    """

    horovod: Exchange
    horovod_fp16: Exchange
    default: Exchange
    gossip: tuple[Exchange, ...]
    sparse: Exchange | None

    def speedup(self, exchange: Exchange) -> float:
        """How many times sooner than Horovod in fp16 it reaches the same loss."""
        return self.horovod_fp16.cost / exchange.cost if exchange.cost else 1.0


def compare(
    job: Job, speeds: Speeds, *, optimizer: str = "sgd", equal_gradients: bool = False
) -> Comparison:
    """Predict a step of Horovod, of the default and of gossip, as ``plan`` does.

    Args:
        job: its nodes, its model and its computation.
        speeds: of the cluster.
        optimizer: ``"sgd"``, ``"adaptive"`` such as Adam, or ``"corrected"`` for that with
            ``lr_correction``. The further steps of gossip depend on it.
        equal_gradients: whether all nodes must step with the same gradient; then gossip and the
            sparse recipe are left out.

    Returns:
        Each exchange with the terms of its step.

    Example:
        >>> from gossip_hvd.costs import Job, Speeds, compare
        >>> job = Job.of(nodes=4, ranks=8, nbytes=2_000_000_000, compute=0.4, pcie=12e9)
        >>> f"{compare(job, Speeds.of_link(25e9)).horovod_fp16.step.seconds:.2f} s"
        '0.81 s'
    """

    def exchange(name: str, row: Choice) -> Exchange:
        step = predict(row.method, job, speeds, row.timing, row.wire_dtype)
        return Exchange(name, row.text, step, row.steps_on(job.nodes, OptimizerKind(optimizer)))

    horovod = Exchange("Horovod", "", predict_horovod(job, speeds, fp16=False))
    fp16 = Exchange("Horovod in fp16", "", predict_horovod(job, speeds, fp16=True))
    barred = ruled_out_by_default(job.nodes) | {BF16}  # That one only stands in for fewer bits.
    rows = [row for name, row in ALL_REDUCES.items() if name not in barred]
    # The default keeps Horovod's loss after equally many steps, so its steps count once.
    ours = [
        Exchange(
            describe_all_reduce(row.method), row.text, predict(row.method, job, speeds, row.timing)
        )
        for row in rows
    ]
    default = min([horovod, fp16, *ours], key=lambda one: one.cost)
    if equal_gradients or job.nodes == 1:
        return Comparison(horovod, fp16, default, (), None)
    gossip = tuple(exchange(label, _ROWS[name]) for name, label in GOSSIP.items())
    row = _ROWS["sparse"]
    sparse = exchange("the sparse recipe", row) if job.nodes in row.nodes else None
    return Comparison(horovod, fp16, default, gossip, sparse)


def steps_alone(machines: float) -> float:
    """Return how many times the steps of so many machines one of them needs for the same loss."""
    return multiple_on(STEPS_ALONE, machines)
