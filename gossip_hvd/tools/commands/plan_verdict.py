"""The text with which ``plan`` opens: one verdict, what to type, and what the verdict rests on."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from gossip_hvd.auto.choices import NODE_LOSS, Choice
from gossip_hvd.auto.rule import TOLERANCE
from gossip_hvd.methods import Sparse
from gossip_hvd.quantities import amount, counted, figure, in_words
from gossip_hvd.tools.commands.tables import console
from gossip_hvd.tools.costs.cards import offloading_seconds
from gossip_hvd.tools.costs.one_machine import STEP_OVERHEAD
from gossip_hvd.tools.costs.speeds import PAYLOAD
from gossip_hvd.tools.costs.verdict import FACTORS, Situation

WITHOUT_FLAG = "segments", "normalize", "levels"
"""The arguments that ``run`` takes only by ``--option``."""

LABEL, WIDTH = 10, 100
"""Characters of a paragraph's label, and of a whole line at most."""


@dataclass(frozen=True)
class Verdict:
    """What ``plan`` says about a situation.

    Attributes:
        situation: what the user has.
        defaults: what the user has not said, each with the value that was taken and its option.
        trainable: the number of trained weights, if they were counted.
        node_loss: whether training must go on if machines are lost.
    """

    situation: Situation
    defaults: Sequence[str] = ()
    trainable: int | None = None
    node_loss: bool = False

    @property
    def pays(self) -> bool:
        """Whether the machines are advised."""
        return self._machines > 1 and self.situation.best.pays

    @property
    def headline(self) -> str:
        """The verdict, in one sentence."""
        if self._machines == 1:
            return "One machine has nothing to exchange: give --machines 2 or more."
        best = self.situation.best
        bound = "up to" if best.same_batch else "about"  # Not all of a step falls with its rows.
        times = f"{bound} {figure(best.speedup, 2)} times as fast"
        one = "the fastest one alone" if self.situation.unequal else "one"
        if self.pays:
            return f"Use these {self._machines} machines: they train {times} as {one}."
        return f"Stay on one machine: these {self._machines} would train {times} as {one}."

    @property
    def command(self) -> str | None:
        """What to type on each machine; None if ``run`` is not advised."""
        if not (self.pays and self.situation.suits_run):
            return None
        best = self.situation.best
        words = ["gossip_hvd run --meet HOST:PORT"]
        if self._machines > 2:
            words.append(f"--machines {self._machines}")
        if best.same_batch:
            words.append("--same-batch")
        flags = [] if self.situation.is_default(best) else flags_of(best.row)
        return " ".join([*words, *flags, "-- YOUR COMMAND"])

    def plain(self) -> dict[str, Any]:
        """Return values for JSON."""
        best = self.situation.best
        return {
            "pays": self.pays,
            "speedup": best.speedup if self._machines > 1 else 1.0,
            "same_batch": best.same_batch,
            "arguments": best.row.text,
            "command": self.command,
            "reason": self.headline,
        }

    def print(self) -> None:
        """Print the verdict, what to type, and one short paragraph for each reason."""
        out = console()
        out.print(self.headline, style="bold")
        if self._machines == 1:
            return
        if self.command:
            out.print("Type this on each machine:\n")
            out.print(f"    {self.command}", style="bold", soft_wrap=True)
        elif self.pays:
            out.print("Give these arguments to the script's DistributedOptimizer or attach:\n")
            out.print(f"    {self.situation.advice.to_type}", style="bold", soft_wrap=True)
        else:
            out.print(self._remedies())
        paragraphs = {"A step": self._step()}
        if self.pays:
            paragraphs["Batch"] = self._batch()
            paragraphs["Accuracy"] = self._accuracy()
            paragraphs["Memory"] = self._memory()
            paragraphs["Horovod" if self.command else "Options"] = self._for_a_script()
            paragraphs["Faults"] = self._after_a_loss()
        paragraphs["Assumed"] = self._assumptions()
        out.print()
        for label, text in paragraphs.items():
            if text:
                out.print(_labelled(label, text, out.width))

    @property
    def _machines(self) -> int:
        return self.situation.flat.nodes

    def _remedies(self) -> str:
        """Say which single change would make the machines pay."""
        situation = self.situation
        found = []
        fewer = situation.without_slowest()
        if situation.unequal and fewer and fewer.best.pays:
            found.append(f"without machine {situation.unequal.equal.slowest}")
        if faster := next((one for one in situation.with_faster_links() if one.best.pays), None):
            found.append(f"on a link of {_bit_rate(faster.speeds.bandwidth)}")
        if longer := next((one for one in situation.with_longer_steps() if one.best.pays), None):
            step = in_words(longer.flat.compute)
            found.append(f"for a training with larger batches, whose step takes {step}")
        if not found:
            return (
                f"Neither {FACTORS[-1]} times the bandwidth nor as many times the batch would help."
            )
        return f"They would pay {', or '.join(found)}."

    def _step(self) -> str:
        best = self.situation.best
        text = (
            f"{in_words(self.situation.flat.compute)} on one machine, and "
            f"{in_words(best.step.late + STEP_OVERHEAD)} on {self._machines}"
        )
        if not self.pays:
            text += f" at best ({best.row.text})"
        if not best.same_batch:
            text += ", which need fewer steps"
        sender = "site" if self.situation.sites else "machine"
        text += f". Each {sender} sends {amount(best.step.sent)} in a step."
        if self.trainable is not None:
            text += f" The model trains {self.trainable:,} weights."
        return text

    def _batch(self) -> str:
        situation, best = self.situation, self.situation.best
        if best.same_batch:
            by_speed = " by their speeds" if situation.unequal else ""
            return (
                f"The machines divide the rows of each step{by_speed}, so your settings stay as "
                "they are. You gain less if a step's time does not fall with its rows, as with "
                "small batches on a GPU."
            )
        alone = situation.one_machine(best.row, best.step)
        text = (
            f"The job's batch is {figure(alone.worth or alone.machines, 2)} times that of one "
            f"machine. On three small tasks, one machine needed {alone.steps_alone:.2g} times the "
            "steps of such a job. If your task gains in full from the larger batch, the speedup is "
            f"{figure(alone.best_speedup, 2)}."
        )
        if self.command:
            text += " An epoch gets fewer steps by itself; lower a fixed number of steps yourself."
        if situation.unequal:
            text += f" {situation.unequal.settings}"
        return text

    def _accuracy(self) -> str:
        situation, best = self.situation, self.situation.best
        name = best.row.text
        text = ""
        if ratio := best.row.arguments.get("compression_ratio"):
            name = "the recipe"
            text = f"run takes the sparse recipe, on this link at a compression ratio of {ratio}. "
        text += f"Cost of {name}: {best.row.accuracy}."
        steps = best.row.steps_on(situation.job.nodes, situation.optimizer)
        if steps > 1:
            text += f" The verdict counts {steps:.3g} times the steps."
        exact = next(
            one
            for one in situation.proposals
            if one.row.name == "allreduce" and one.same_batch == best.same_batch
        )
        if exact.row is best.row or not exact.pays:
            return text
        flags = flags_of(exact.row)
        option = " ".join(flags) if self.command else exact.row.text
        if exact.speedup * TOLERANCE >= best.speedup:
            return f"{text} On this link, exact gradients ({option}) are as fast."
        return f"{text} With exact gradients ({option}) the speedup is {figure(exact.speedup, 2)}."

    def _memory(self) -> str:
        host = f"Each process needs {amount(self.situation.best.step.memory)} more host memory"
        job = self.situation.job
        if job.pcie is None:
            return f"{host}."
        if self.situation.keras or not self.situation.best.row.method.needs.shared:
            return f"{host}. GPU memory is not counted; see docs/reference/pytorch.md#gpus."
        copies = in_words(offloading_seconds(job))
        return (
            f"{host}, and under 1 GB of GPU memory. The host's part moves to a GPU that has room. "
            f"On a full GPU, copies add about {copies} to a step, which the verdict leaves out."
        )

    def _for_a_script(self) -> str:
        """What to give to a script that ``run`` does not start, and what ``"auto"`` does there."""
        script, advice = self.situation.for_script, self.situation.advice
        if not self.command:
            return advice.about_auto
        if not script.pays:
            return ""
        return (
            f"A Horovod script keeps each machine's batch. Give it {advice.to_type}, for a "
            f"speedup of {figure(script.speedup, 2)}. {advice.about_auto}"
        )

    def _after_a_loss(self) -> str:
        if not self.node_loss:
            return ""
        script = f"Start a script by `{NODE_LOSS.text}`, so that it goes on without lost machines."
        return f"run goes on without lost machines. {script}" if self.command else script

    def _assumptions(self) -> str:
        job = self.situation.flat
        if job.pcie is None:
            device = "Training on CPUs."
        else:
            device = (
                f"Training on {counted(job.local, 'GPU')} in each machine, with PCIe at "
                f"{job.pcie / 1e9:.3g} GB/s; no GPU was measured. Without GPUs, give --device cpu."
            )
        defaults = f" You have not given {', '.join(self.defaults)}." if self.defaults else ""
        return f"{device}{defaults} Starting, evaluating and saving are not counted."


def flags_of(row: Choice) -> list[str]:
    """Return the options of ``run`` that select a row of the table of choices."""
    if row.name == Sparse.name:  # Its ratio follows the link.
        return [f"--recipe {Sparse.name}"]
    arguments = dict(row.arguments)
    if "recipe" not in arguments:
        arguments = {"method": row.method.name} | arguments
    return [
        f"--option {name}={value}"
        if name in WITHOUT_FLAG
        else f"--{name.replace('_', '-')} {value}"
        for name, value in sorted(arguments.items(), key=lambda item: item[0] in WITHOUT_FLAG)
    ]


def _labelled(label: str, text: str, width: int) -> str:
    """Return a paragraph that is indented beside its label."""
    width = max(2 * LABEL, min(width, WIDTH))
    first = label.ljust(LABEL)
    return textwrap.fill(
        text, width, initial_indent=first, subsequent_indent=" " * LABEL, break_on_hyphens=False
    )


def _bit_rate(bandwidth: float) -> str:
    """The rate of a link that carries so many bytes of data in a second."""
    return f"{figure(8 * bandwidth / PAYLOAD / 1e6, 2)} Mbit/s"
