"""Times the default and its rivals with GPT-2 and ResNet-50, on hosts whose links have a rate.

Each host has one rank, and all ranks share the first GPU. So they take turns on it, also with
NCCL's waiting kernels, and a step without exchange is as long as the steps of all ranks together.
Without a GPU tiny models run through the same code, and the table shows no times.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import torch

from gpu.hosted import CUDA, EXCHANGES
from gpu.hosts import DDP, HOROVOD, Hosts
from gpu.table import Table

RATES = (25.0, 10.0, 5.0, 1.0)
"""Gbit/s of each host, in each direction."""

UNSHAPED = 0.0
"""In place of a rate: a link without a limit, or one that is left as it is."""

RIVAL_LIMIT, LIMIT = 90, 200
"""Seconds for one row. At 1 Gbit/s the default begins with steps of 4 s."""

STEPS = 50 if CUDA else 0
"""The default is timed after at least so many steps. Its first choice is not always its last, since
its checks allow fewer bits only after some samples."""

MEMORY = 32e9
"""Bytes of GPU memory that a rank needs for its whole batch; with fewer, the batch shrinks."""


class Model(NamedTuple):
    title: str
    rows: int
    unit: str


class Contender(NamedTuple):
    """``exchange`` is a key of ``hosted.EXCHANGES``."""

    title: str
    api: str = DDP
    exchange: str = "plain"


MODELS = {
    "gpt2": Model("GPT-2", 16, "× 1,024 tokens"),
    "resnet50": Model("ResNet-50", 128, "images"),
}

NAMED = {name: Contender(name, HOROVOD, name) for name, options in EXCHANGES.items() if options}
DELAYED = [
    f"{name}-delayed" for name in ("crossover", "crossover4", "gossip_pga", "gossipgrad", "sgp")
]

USUAL = {
    "alone": Contender("no exchange"),
    "bf16": Contender("DDP, bf16 hook"),
    "powersgd": Contender("DDP, PowerSGD hook of rank 4"),
    "torchft": Contender("DDP, torchft in fp8"),
    "fp16": Contender("Horovod, fp16", HOROVOD),
    "default": Contender("default", HOROVOD, "default"),
    "attach": Contender("attach", DDP, "default"),
} | {name: NAMED[name] for name in DELAYED}
CONTENDERS = USUAL | NAMED
"""Those that are not usual run only on request."""

SIXTEEN_BITS = ("fp16", "bf16")
RIVALS = (*SIXTEEN_BITS, "powersgd", "torchft")


def obstacle(name: str) -> str | None:
    """Why a contender cannot run on this machine."""
    if CONTENDERS[name].api == HOROVOD and not find_spec("horovod"):
        return "Horovod is not installed"
    if name == "torchft" and not find_spec("torchft"):
        return "it is not installed"
    return "it needs a GPU" if name == "torchft" and not CUDA else None


def link(rate: float) -> str:
    return f"{rate:g} Gbit/s" if rate else "loopback"


def goals(name: str, rate: float, steps: dict[tuple[str, float], float]) -> Iterator[str]:
    """The goals for GPT-2 that concern this rate, each with the ratio of these steps' seconds."""
    own = steps[name, rate]

    def speed(what: str, rivals: Sequence[str], goal: float) -> str:
        found = {one: steps[one, rate] for one in rivals if (one, rate) in steps}
        if not found:
            return f"goal: {goal:g} × the speed of {what}; none was timed"
        best = min(found, key=found.__getitem__)
        ratio, title = found[best] / own, CONTENDERS[best].title
        verdict = "met" if ratio >= goal else "MISSED"
        return f"goal: {goal:g} × the speed of {what}; {ratio:.2f} × {title}: {verdict}"

    if rate == 5:
        yield speed("the best 16-bit all-reduce", SIXTEEN_BITS, 2.4)
    if rate == 10:
        goal = "goal: at most 1.15 × the step without exchange"
        if alone := steps.get(("alone", UNSHAPED)):
            yield f"{goal}; {own / alone:.2f} ×: {'met' if own <= 1.15 * alone else 'MISSED'}"
        else:
            yield f"{goal}; that was not timed"
    # The other rivals may need more steps for the same loss, so they get a line of their own.
    yield speed("every 16-bit all-reduce", SIXTEEN_BITS, 1)
    if any((one, rate) in steps for one in RIVALS if one not in SIXTEEN_BITS):
        yield speed("every rival", RIVALS, 1)


@dataclass
class Race:
    """The rows of one model.

    Attributes:
        earliest: see ``STEPS``.
        profiles: the folder for traces of this library's steps; None for no traces.
        steps: the seconds of a step so far, by contender and rate.
    """

    table: Table
    hosts: Hosts
    model: str
    earliest: int
    profiles: Path | None
    steps: dict[tuple[str, float], float] = field(default_factory=dict)

    def run(self, names: Sequence[str], rates: Sequence[float]) -> None:
        """The rivals come first, so that each row of this library has its ratios at once."""
        model = MODELS[self.model]
        batch = f"{self._rows()} {model.unit} a rank" if CUDA else "tiny"
        self.table.heading(f"{model.title}, {batch}", "ms a step", "median", "× alone", "peak GB")
        chosen = [name for name in CONTENDERS if name in names]
        for name in filter(obstacle, chosen):
            self.table.row(f"{CONTENDERS[name].title}: not run, since {obstacle(name)}")
        rows = [
            (name, rate)
            for name in chosen
            if not obstacle(name)
            for rate in ([UNSHAPED] if name == "alone" else rates)
        ]
        rivals = [row for row in rows if CONTENDERS[row[0]].exchange == "plain"]
        for api in (DDP, HOROVOD):
            self._launch([row for row in rivals if CONTENDERS[row[0]].api == api])
        for row in rows:
            if row not in rivals:  # A later model of a job would take over an earlier one's choice.
                self._launch([row])

    def _rows(self) -> int:
        if not CUDA:
            return 2
        memory = torch.cuda.get_device_properties(0).total_memory / self.hosts.count
        return max(1, int(MODELS[self.model].rows * min(1.0, memory / MEMORY)))

    def _launch(self, rows: Sequence[tuple[str, float]]) -> None:
        if not rows:
            return
        _, api, exchange = CONTENDERS[rows[0][0]]
        settings = {"exchange": exchange, "model": self.model, "rows": self._rows()}
        settings |= {"steps": self.earliest, "profiles": self.profiles and f"{self.profiles}"}
        limit = RIVAL_LIMIT if exchange == "plain" else LIMIT
        keys = {f"{name} {rate:g}": (name, rate) for name, rate in rows}
        for key, result in self.hosts.rows("gpu.links_program", api, settings, [*keys], limit):
            if key in keys:
                self._report(*keys[key], result)
            else:
                self.table.fail(key, result["error"])

    def _report(self, name: str, rate: float, result: dict) -> None:
        title = CONTENDERS[name].title
        title = title if name == "alone" else f"{link(rate)}: {title}"
        if "error" in result:
            self.table.fail(title, result["error"])
            return
        if "settled" in result:
            title += f", chose {result['chose']}" if result["settled"] else ", still in its trials"
        step = self.steps[name, rate] = result["mean"]
        alone = self.steps.get(("alone", UNSHAPED))
        times = f"{1e3 * step:.1f}", f"{1e3 * result['median']:.1f}"
        cells = (*times, f"{step / alone:.2f}" if alone else "", f"{result['peak'] / 1e9:.2f}")
        self.table.check(True, title, *(cells if CUDA else ["no GPU"]))
        if "baseline" in result:
            start = f"{result['steps']} steps" + f" in {result['seconds']:.1f} s" * CUDA
            self.table.note(f"began with {result['baseline']}; timed after {start}")
        if name.endswith("-delayed") and alone and CUDA:
            verdict = "met" if step <= 1.05 * alone else "MISSED"
            goal = "at most 1.05 × the step without exchange, if the transfer is shorter than that"
            self.table.note(f"goal: {goal}; {step / alone:.2f} ×: {verdict}")
        if self.model == "gpt2" and rate and CONTENDERS[name].exchange == "default":
            for goal in goals(name, rate, self.steps):
                self.table.note(goal if CUDA else f"{goal.partition(';')[0]}; no GPU")


def check_links(table: Table, hosts: Hosts, rates: Sequence[float]) -> None:
    """Say what each link really carries, since this machine's cores may be the lower limit."""
    where = "hosts with shaped links" if hosts.bed else "nodes on the loopback interface"
    table.heading(f"{hosts.count} {where}{', on one GPU' * CUDA}", "Gbit/s", "", "", "")
    if hosts.refusal:
        table.row(f"No hosts with shaped links, so no goal is measured: {hosts.refusal}")
    keys = {f"link {rate:g}": link(rate) for rate in rates}
    for key, result in hosts.rows("gpu.links_program", DDP, {"exchange": "plain"}, [*keys], 30):
        title = f"{keys.get(key, key)}: an all-reduce of {'NCCL' if CUDA else 'gloo'}"
        if "error" in result:
            table.fail(title, result["error"])
        else:
            table.check(True, title, f"{result['gbits']:.1f}" if CUDA else "no GPU")
