"""The tables and sentences with measured figures, from the files in ``results/``."""

from __future__ import annotations

from collections.abc import Iterable
from statistics import fmean, median

from benchmarks import keras_steps
from benchmarks import sharded as sharding
from benchmarks import step_cost as costs
from benchmarks.curve.points import RUNNERS
from benchmarks.curve.report import ms, ratio
from benchmarks.figures.saved import settings
from benchmarks.race.saving import load
from tools.tables import Tables, markdown

STEPS = "steps-2", "steps-2-far", "steps-4", "steps-4-far"

MANY = 100, 1000
"""Numbers of hosts that only the cost model reaches."""


def between(values: Iterable[float]) -> str:
    """The least and the largest."""
    ordered = sorted(values)
    return f"{ordered[0]:.2f} to {ordered[-1]:.2f}"


def steps() -> str:
    """Step times at equal bits."""
    head = ["hosts", "MB", "Mbit/s", "Horovod", "DDP", "our default", "÷ best", "our all-reduce"]
    head += ["best fp16", "our accurate", "our delayed int8"]
    rows = (
        [
            f"{one.hosts}",
            f"{one.point.nbytes / 1e6:g}",
            one.link,
            *map(ms, (one.best("horovod"), one.best("ddp"), one.values("backward"))),
            f"{fmean(one.values('backward')) / fmean(one.best('')):.2f}",
            *map(ms, (one.values("allreduce"), one.best("", 16))),
            *map(ms, (one.values("accurate"), one.values("awc-8"))),
        ]
        for one in settings(*STEPS)
    )
    (far,) = settings("steps-2-far")
    single = " and ".join(
        f"{name} takes {ms(far.values(runner))} ms"
        for name, runner in (("Horovod", "horovod-tuned"), ("DDP", "ddp-4"))
    )
    usual = f"With their usual one connection, between two hosts at {far.link.split(', ')[1]},"
    return f"{markdown(head, rows)}\n{usual} {single}.\n"


def keras() -> str:
    """Keras's steps at equal bits."""
    return keras_steps.table(load("steps-keras")["rows"])


def step_cost() -> str:
    """A step on loopback, without sleep."""
    return costs.table(load("step-cost")["rows"])


def hosts() -> str:
    """The step against the number of hosts."""
    found = settings("hosts")
    rows = {
        "Horovod": [ms(one.best("horovod")) for one in found] + [""] * len(MANY),
        "DDP": [ms(one.best("ddp")) for one in found] + [""] * len(MANY),
        "our default": [ms(one.values("backward")) for one in found] + [""] * len(MANY),
    }
    counts = [*(one.hosts for one in found), *MANY]
    slowed = {one.hosts: ms(one.values("backward")) for one in settings("hosts-slowed")}
    rows["our default, with 4 × the sleep and ¼ of the bandwidth"] = [
        slowed.get(count, "") for count in counts
    ]
    for title, name in (("default", "backward"), ("our all-reduce", "allreduce")):
        modelled = (found[0].predicted(name, count) for count in counts)
        rows[f"*cost model: {title}*"] = [f"*{1e3 * seconds:.0f}*" for seconds in modelled]
    table = markdown(["hosts", *(f"{n:,}" for n in counts)], ([k, *v] for k, v in rows.items()))
    most = found[-1]
    seconds = most.hosts * fmean(most.values("backward", "cpu"))
    return f"{table}\nOur {most.hosts} ranks need {seconds:.1f} s of processor time in a step.\n"


def sites() -> str:
    """Steps behind shared uplinks, and their bytes."""
    found, ours = settings("sites"), ("backward", "accurate", "decentralized")
    head = ["hosts", "uplink: Mbit/s", "compute", "Horovod", "DDP", "our default", "÷ best"]
    head += ["best fp16", "our accurate", "our decentralized"]
    rows = (
        [
            one.point.sites.replace("+", " + ").replace("x", " × "),
            one.link,
            f"{1e3 * one.point.compute:.0f}",
            *map(ms, (one.best("horovod"), one.best("ddp"), one.values("backward"))),
            ratio(one.values("backward"), one.best("")),
            *map(ms, (one.best("", 16), one.values("accurate"), one.values("decentralized"))),
        ]
        for one in found
    )

    def carried(*names: str) -> str:
        return between(
            fmean(one.values(name, "uplink")) / one.point.least_bytes(RUNNERS[name])
            for one in found
            for name in names
        )

    single = max(
        fmean(one.values(name)) / fmean(one.values(name, "single"))
        for one in found
        for name in ours
    )
    return (
        f"{markdown(head, rows)}\nOur uplinks carry {carried(*ours)} times the fewest possible "
        f"bytes, Horovod's {carried('horovod-tuned')} times and DDP's {carried('ddp-4')} times. "
        f"Against one host a site, our steps take up to {single:.2f} times as long.\n"
    )


def plan() -> str:
    """The cost model against our steps on limited links."""

    def parts(*stems: str) -> str:
        return between(
            one.predicted(name) / fmean(one.values(name))
            for one in settings(*stems)
            for name in one.curve.turns[one.point]
            if one.point.megabits and RUNNERS[name].library == "gossip"
        )

    return (
        f"`plan` predicts {parts('sites')} times our measured steps between sites, and "
        f"{parts(*STEPS)} times those at equal bits on limited links, where it is told only the "
        "link and the sleep.\n"
    )


def further() -> str:
    """One row for each smaller question."""
    footprint, speeds, churn = map(load, ("headline/footprint", "speeds", "churn"))
    sparse = {name: fmean(values) for name, values in footprint.items() if name != "about"}
    runs = load("sharded")["time"]
    hsdp, int8, default = (
        [run["seconds"] for run in runs if run["name"] == name] for name in sharding.COMPARED
    )
    (tolerant,) = settings("tolerant")
    rows = {
        "What does the sparse recipe add, with 100 MB on four hosts?": (
            f"{sparse['ns a weight and step']:.1f} ns of processor time for each weight and step, "
            f"for {sparse['times fewer bytes']:.0f} times fewer bytes by the links' counters; with "
            f"1 GB, {sparse['shards of memory']:.1f} shards of memory"
        ),
        "How much of their summed speeds do four machines reach, one at half speed?": (
            f"{fmean(speeds['crossover, equal']):.0%} with equal batches; with "
            "[`BalancedDataLoader`](pytorch.md#machines-of-different-speeds) "
            f"{fmean(speeds['crossover, balanced']):.0%}"
            f", and {fmean(speeds['allreduce, balanced']):.0%} under all-reduce"
        ),
        "A step with FSDP2 ÷ one of PyTorch's HSDP, on two hosts of two ranks at 200 Mbit/s?": (
            f"default {ratio(default, hsdp)}; delayed int8 {ratio(int8, hsdp)}"
        ),
        "A fault-tolerant step ÷ one by MPI, on four hosts at 200 Mbit/s?": ratio(
            tolerant.values("elastic-backward"), tolerant.values("backward")
        ),
        "How long do the others pause if a node is killed, stopped or cut off?": (
            f"median {median(churn['pauses']):.1f} s and longest {max(churn['pauses']):.1f} s, "
            f"with a loss timeout of 1 s in place of 5; {churn['faults']} faults, {churn['hangs']} "
            f"hangs, {churn['wrong']} wrong sums"
        ),
        "When does a returning node train?": (
            f"{median(churn['returns']):.1f} s after it is ready (median)"
        ),
    }
    return markdown(["question", "answer"], rows.items())


TABLES: Tables = {
    one.__name__: one for one in (steps, step_cost, keras, hosts, sites, plan, further)
}
