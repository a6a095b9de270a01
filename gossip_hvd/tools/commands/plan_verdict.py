"""What ``plan`` prints: the default against Horovod in fp16, the terms, gossip, and one machine."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property, partial
from typing import Any

from gossip_hvd.auto.rule import BRIEF, TOLERANCE, is_notable
from gossip_hvd.methods import Method
from gossip_hvd.methods.plan import BACKWARD, DELAYED, of_method, plain_name
from gossip_hvd.quantities import counted, figure, in_words
from gossip_hvd.tools.commands.tables import console, show
from gossip_hvd.tools.costs.comparison import Comparison, Exchange, compare, steps_alone
from gossip_hvd.tools.costs.job import Job, in_sites
from gossip_hvd.tools.costs.measured import Measured
from gossip_hvd.tools.costs.prediction import GPU_MEMORY, Prediction, predict
from gossip_hvd.tools.costs.speeds import Speeds

PAYS = 1.1
"""From this speed-up on, a change is advised; the prediction is no more exact."""

COLUMNS = "", "sent\nMB", "transfer", "latency", "hidden", "codec", "step", "speed-\nup"

LABEL, WIDTH = 13, 100
"""Characters of a paragraph's label, and of a whole line at most."""


@dataclass(frozen=True)
class Verdict:
    """What ``plan`` says about a job on some machines.

    Attributes:
        alone: the job with a node for each machine; it computes as long as the fastest one alone.
        speeds: of the links.
        sites: the machines of each site; empty without sites.
        worth: the machines' summed speed, as a multiple of that of the fastest one.
        optimizer: see ``compare``.
        equal_gradients: the same.
        methods: further ones for the table.
        notes: sentences on what the user has left out, or what was counted in its place.
    """

    alone: Job
    speeds: Speeds
    sites: tuple[int, ...]
    worth: float
    optimizer: str
    equal_gradients: bool
    methods: Sequence[Method]
    notes: Sequence[str]

    @cached_property
    def own_batches(self) -> Comparison:
        """The exchanges if each machine keeps its batch, as under Horovod."""
        return self._compare(self.alone.compute)

    @cached_property
    def same_batch(self) -> Comparison | None:
        """The same if the machines divide one machine's batch; None if ``run`` cannot do that."""
        return None if self.alone.keras else self._compare(self.alone.compute / self.worth)

    @property
    def over_one_machine(self) -> float:
        """How many times sooner than one machine the default reaches a loss, with own batches."""
        return steps_alone(self.worth) * self._over_one_step(self.own_batches.default)

    def print(self) -> None:
        """Print the two sentences that matter most, the table, and a paragraph for each rival."""
        out, found = console(), self.own_batches
        if self.alone.nodes == 1:
            out.print("One machine has no link to wait for: give --machines 2 or more.")
            return
        speedup = f"{found.speedup(found.default):.2f}"
        out.print(f"The default trains {speedup} times as fast as Horovod in fp16.", style="bold")
        width = max(2 * LABEL, min(out.width, WIDTH))
        fill = partial(textwrap.fill, width=width, break_on_hyphens=False)
        out.print(f"{fill(self._steps())}\n\n{fill(self._job())}")
        title = "In ms, step = computation + transfer + latency − hidden + codec:"
        show(title, COLUMNS, self._rows())
        paragraphs = {
            "Gossip": self._gossip(),
            "One machine": self._one_machine(),
            "Same batch": self._dividing_a_batch(),
            "Assumed": self._assumptions(),
        }
        for label, text in paragraphs.items():
            if text:
                out.print(
                    fill(text, initial_indent=label.ljust(LABEL), subsequent_indent=" " * LABEL)
                )

    def plain(self) -> dict[str, Any]:
        """Return values for JSON, in bytes and seconds."""
        found, job, divided = self.own_batches, self.alone, self.same_batch
        ways = {"default": divided.default, "sparse": divided.sparse} if divided else {}
        return {
            "verdict": {
                "default": found.default.name,
                "over_horovod_fp16": found.speedup(found.default),
                "speedup": self.over_one_machine,
                "pays": self.over_one_machine >= PAYS,
                "same_batch": {name: self._over_one_step(one) for name, one in ways.items() if one},
            },
            "cluster": Measured(job.nodes, job.ranks, self.speeds, self.sites).plain(),
            "model_bytes": job.layout.nbytes,
            "compute": job.compute,
            "pcie": job.pcie,
            "predictions": [
                {"name": name, **asdict(step), "seconds": step.seconds, "speedup": speedup}
                for name, step, speedup in self._predictions()
            ],
        }

    def _with(self, compute: float) -> Job:
        """Return the job whose machines compute for so long; its nodes may be sites."""
        job = replace(self.alone, compute=compute)
        return in_sites(job, self.sites, self.speeds) if self.sites else job

    def _compare(self, compute: float) -> Comparison:
        job, equal = self._with(compute), self.equal_gradients
        return compare(job, self.speeds, optimizer=self.optimizer, equal_gradients=equal)

    def _over_one_step(self, exchange: Exchange) -> float:
        return self.alone.compute / exchange.cost if exchange.cost else 1.0

    def _predictions(self) -> list[tuple[str, Prediction, float | None]]:
        """Return the table's rows; the steps that further methods need are not known."""
        found, job = self.own_batches, self._with(self.alone.compute)
        default = replace(found.default, name="the default")
        exchanges = found.horovod, found.horovod_fp16, default, *found.gossip, found.sparse
        rows: list[tuple[str, Prediction, float | None]]
        rows = [(one.name, one.step, found.speedup(one)) for one in exchanges if one]
        for method in self.methods:
            steps = [predict(method, job, self.speeds, BACKWARD)]
            if of_method(DELAYED) in method.timings:
                steps.append(predict(method, job, self.speeds, DELAYED))
            rows += [(f"{method.name}, {plain_name(one.timing)}", one, None) for one in steps]
        return rows

    def _rows(self) -> list[list[str]]:
        return [
            [
                name,
                figure(step.sent / 1e6),
                *map(_ms, (step.transfer, step.latency, step.hidden, step.codec, step.seconds)),
                "" if speedup is None else f"{speedup:.2f}",
            ]
            for name, step, speedup in self._predictions()
        ]

    def _steps(self) -> str:
        default, baseline = self.own_batches.default, self.own_batches.horovod_fp16.step
        text = f"The baseline is Horovod in fp16, with a step of {in_words(baseline.seconds)}."
        if not default.arguments:
            return f"{text} No all-reduce of ours is faster here, so the default keeps Horovod's."
        text += f" The default's fastest choice is {default.name}"
        text += f", with a step of {in_words(default.step.seconds)}."
        if not is_notable(baseline.seconds - default.step.seconds, default.step.seconds):
            text += (
                f" To save under {TOLERANCE - 1:.0%} or {in_words(BRIEF)}, a job may not try it."
            )
        return text

    def _job(self) -> str:
        job, speeds = self.alone, self.speeds
        ranks = counted(job.ranks, "rank" if job.pcie is None else "GPU")
        links = "links"
        if speeds.site:
            inside = figure(speeds.site.bandwidth / 1e6)
            links = f"{len(self.sites)} sites with {inside} MB/s inside, and uplinks"
        return (
            f"{job.nodes} machines of {ranks}; {links} of {figure(speeds.bandwidth / 1e6)} MB/s "
            f"and {in_words(speeds.latency)} one way; {figure(job.layout.nbytes / 1e6)} MB of "
            f"weights, {figure(1e3 * self.own_batches.default.step.compute)} ms of computation."
        )

    def _gossip(self) -> str:
        found = self.own_batches
        if not found.gossip:
            return "It is left out, since its nodes do not step with equal gradients."
        best = min(found.gossip, key=lambda one: one.cost)
        gain = found.default.cost / best.cost
        advice = "Stay with the default."
        if gain >= PAYS:
            advice = "If your data are shuffled, pass these arguments, or method='auto'."
        return (
            f"At best, with {best.arguments}, it reaches the same loss {figure(gain, 2)} times as "
            f"fast as the default. That counts {best.steps:.2f} times the steps, as estimated from "
            f"small tasks for --optimizer {self.optimizer}. {advice}"
        )

    def _one_machine(self) -> str:
        machines, speedup = self.alone.nodes, self.over_one_machine
        samples = self.worth * self._over_one_step(self.own_batches.default)
        batches, one = "each keeps its batch", "one"
        if self.worth < machines:
            batches, one = "GOSSIP_HVD_SPEED sizes their batches", "the fastest one"
        verdict = "That pays." if speedup >= PAYS else "That does not pay."
        return (
            f"If {batches}, these {machines} compute {figure(samples, 2)} times the samples a "
            f"second of {one} with the default, and reach the same loss about "
            f"{figure(speedup, 2)} times as fast, if one machine needs "
            f"{figure(steps_alone(self.worth), 2)} times the steps, as on small tasks. {verdict}"
        )

    def _dividing_a_batch(self) -> str:
        if (found := self.same_batch) is None:
            return ""
        text = (
            "If they divide one machine's batch, by run --same-batch, they are up to "
            f"{figure(self._over_one_step(found.default), 2)} times as fast as one with the default"
        )
        if found.sparse and found.sparse.cost < found.default.cost:
            speedup = figure(self._over_one_step(found.sparse), 2)
            text += f", and up to {speedup} times with --recipe sparse"
        return f"{text}."

    def _assumptions(self) -> str:
        job, cpu = self.alone, f"a CPU's core at {figure(self.speeds.mixing / 1e9, 3)} GB/s"
        codec = f"The codec's cost is that of {cpu}."
        if job.pcie is not None:
            encoder = cpu if job.keras else f"GPU memory at {figure(GPU_MEMORY / 1e9)} GB/s"
            codec = (
                f"The codec's cost is not measured, but calculated from {encoder} and "
                f"PCIe at {figure(job.pcie / 1e9, 3)} GB/s. Without GPUs, give --device cpu."
            )
        checks = "The job's checks give some models more bits, and so longer steps."
        return " ".join([codec, checks, *self.notes])


def _ms(seconds: float) -> str:
    milliseconds = max(0.0, 1e3 * seconds)  # A difference may round to below zero.
    return f"{milliseconds:.{0 if milliseconds >= 100 else 1}f}"
