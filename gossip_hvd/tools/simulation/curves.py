"""Writes the points of a run as CSV, as JSON and as a picture."""

from __future__ import annotations

import csv
import math
from collections.abc import Mapping, Sequence
from dataclasses import fields
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from gossip_hvd.errors import ConfigError
from gossip_hvd.json_values import as_json
from gossip_hvd.tools.simulation.study import Point

OF_CLIPPING = ("clipped", "predicted")
"""Files have these curves only if gradients are clipped."""

NAMES = tuple(field.name for field in fields(Point) if field.name not in OF_CLIPPING)

PANELS = {
    "loss": {"loss": "training", "merged_loss": "merged model", "replica_loss": "replicas, mean"},
    "accuracy": {"merged_accuracy": "merged model", "replica_accuracy": "replicas, mean"},
    "disagreement Ξ": {"disagreement": ""},
    "MB sent by a node": {"sent": ""},
    "modelled seconds": {"seconds": ""},
}
"""What each part of the picture shows: names of ``Point``, and their labels."""


def write_csv(points: Sequence[Point], path: Path) -> None:
    """One line for each point; empty cells for what a problem does not have."""
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(names := _names(points))
        for point in points:
            values = (getattr(point, name) for name in names)
            writer.writerow("" if math.isnan(value) else value for value in values)


def write_json(points: Sequence[Point], options: Mapping[str, Any], path: Path) -> None:
    """The options of the run, and a list for each name of ``Point``; null for what is missing."""
    curves = {name: [getattr(point, name) for point in points] for name in _names(points)}
    path.write_text(as_json({"options": options, "curves": curves}, indent=1) + "\n")


def require_matplotlib() -> None:
    """Raise ConfigError if ``plot`` cannot work."""
    if find_spec("matplotlib") is None:
        raise ConfigError("a picture needs matplotlib: run `pip install matplotlib`.")


def plot(points: Sequence[Point], title: str, path: Path) -> None:
    """A picture of all curves over the steps."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    shown = {
        name: {key: label for key, label in curves.items() if _is_known(points, key)}
        for name, curves in PANELS.items()
    }
    shown = {name: curves for name, curves in shown.items() if curves}
    size = (4 * len(shown), 3.4)
    figure, panels = pyplot.subplots(1, len(shown), figsize=size, layout="constrained")
    steps = [point.step for point in points]
    for axes, (name, curves) in zip(panels, shown.items(), strict=True):
        scale = 1e-6 if name.startswith("MB") else 1
        for key, label in curves.items():
            axes.plot(steps, [scale * getattr(point, key) for point in points], label=label)
        axes.set_title(name)
        axes.set_xlabel("step")
        if len(curves) > 1:
            axes.legend(frameon=False)
    figure.suptitle(title)
    figure.savefig(path, dpi=130, format="png")
    pyplot.close(figure)


def _names(points: Sequence[Point]) -> list[str]:
    return [*NAMES, *(name for name in OF_CLIPPING if _is_known(points, name))]


def _is_known(points: Sequence[Point], name: str) -> bool:
    return not all(math.isnan(getattr(point, name)) for point in points)
