"""Says what a trainer under ``run`` trains and what is added to it; see ``terminal/screen.py``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from gossip_hvd.adapter.registry import running
from gossip_hvd.anywhere.terminal import screen
from gossip_hvd.anywhere.terminal.status import status_of
from gossip_hvd.anywhere.trainers.last_resort import names_no_exchange
from gossip_hvd.job import session


def announce_training(trainer: str, parameters: Iterable[Any]) -> None:
    """Print the line about the model and the batch; call it when the first step begins."""
    count = sum(one.numel() for one in parameters if one.requires_grad)
    screen.show_start_line("batch", f"{trainer} trains {count:,} weights.")


def announce_additions(options: Mapping[str, Any]) -> None:
    """Print the line about the method and its memory; call it when the first step has ended."""
    others = {name: value for name, value in options.items() if name != "same_batch"}
    is_default = names_no_exchange(options)
    if is_default and any(one.model.base_method.needs.shared for one in running()):
        added = "the sparse recipe, whose compression follows the link"
    elif "recipe" in others:
        added = f"the {others.pop('recipe')} recipe"
    elif isinstance(others.get("method"), str):
        added = f"the method {others.pop('method')}"
    elif is_default:
        added = "the mean of the machines' gradients, in fewer bits if that pays"
    else:
        added = "gossip between the machines"
    if others.get("compression_ratio") == "auto":
        del others["compression_ratio"]
        added += ", whose compression follows the link"
    if others:
        added += f", with {', '.join(f'{name}={value!r}' for name, value in others.items())}"
    screen.show_start_line("memory", f"run adds {added}.")


def tell_samples(samples: int | None) -> None:
    """Let the job's status know this rank's samples in a step, by the trainer's settings."""
    status = status_of(session.current())
    if status is not None:
        status.configured_samples = samples


def end_training() -> None:
    """Let ``run`` know the steps of a training; a spawned process may end without a shutdown."""
    status = status_of(session.current())
    if status is not None:
        status.write_totals()
