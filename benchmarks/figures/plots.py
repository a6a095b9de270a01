"""The plots of Results, from the files in ``results/``."""

from __future__ import annotations

from statistics import fmean

from benchmarks.figures.saved import settings
from benchmarks.figures.tables import MANY
from benchmarks.race.saving import RESULTS
from benchmarks.studies.pictures import COLOURS, MARKERS, picture


def draw() -> None:
    """Draw all."""
    _hosts()


def _hosts() -> None:
    found = settings("hosts")
    counts, point = [one.hosts for one in found], found[0].point
    every = [*counts, *MANY]
    measured = {"gossip_hvd, default": "backward", "Horovod": "horovod-tuned", "DDP": "ddp-4"}
    modelled = {"default": ("backward", COLOURS[0]), "our all-reduce": ("allreduce", "grey")}
    with picture(RESULTS / "hosts.png") as axes:
        for (label, name), colour, marker in zip(measured.items(), COLOURS, MARKERS, strict=False):
            steps = [fmean(one.values(name)) for one in found]
            axes.plot(counts, steps, color=colour, marker=marker, label=label)
        for label, (name, colour) in modelled.items():
            steps = [found[0].predicted(name, count) for count in every]
            axes.plot(every, steps, ":", color=colour, label=f"cost model: {label}")
        axes.axvspan(counts[-1], every[-1], color="grey", alpha=0.1, label="not measured")
        axes.set(xscale="log", xlabel="hosts", ylabel="seconds a step", ylim=(0, None))
        axes.set_xticks(every, [f"{count:,}" for count in every])
        axes.minorticks_off()
        axes.set_title(
            f"{point.nbytes / 1e6:g} MB of weights, {point.compute:g} s of computation; "
            f"{point.megabits} Mbit/s, {point.round_trip:g} ms"
        )
        axes.legend(frameon=False)
