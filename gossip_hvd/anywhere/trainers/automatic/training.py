"""One call of a trainer's ``train`` or ``fit`` under ``run``, which resumes if it was cut short.

Most programs begin at step 0 unless their configuration names a checkpoint, and then overwrite what
they have saved. So a *marker* file in the output folder says that a training is unfinished, with
which settings, seed and data, from which weights, and since when. ``run`` deletes it when the
program has ended normally.

This file knows one machine's disk; ``beginning.py`` decides with the other machines.
"""

from __future__ import annotations

import itertools
import json
import math
import os
import re
import socket
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from gossip_hvd import messages
from gossip_hvd.anywhere.data.row_sample import HASH
from gossip_hvd.anywhere.rendezvous.run_folder import (
    UNFINISHED,
    current_run,
    current_task,
    read_json,
    write_json,
)
from gossip_hvd.settings import setting

MARKER = "gossip_hvd_unfinished.json"

NOT_OF_A_STEP = re.compile(r"eval|val_|save|predict|best|^do_|name$|_id$|time|date$")
"""Finds the names of settings that may change when a training resumes."""

SAME_BATCH = "the option --same-batch"
"""A setting of every training, since it decides how many steps an epoch has."""

RELOADS = 8
"""So many of the latest loaders are described, if a program makes them anew for its epochs."""

_numbers = itertools.count()

_listings: dict[str, tuple[int, dict[Path, float]]] = {}
"""By folder: the last training that has looked into it, and the times of the checkpoints then."""


class Ended(NamedTuple):
    """A training that has returned to the program, and the steps between which it has run."""

    training: Training
    first_step: int
    last_step: int


ended: list[Ended] = []
"""Those of this process."""


def is_first_local_rank() -> bool:
    """Return whether this process speaks and writes for its machine."""
    return os.environ.get("LOCAL_RANK", "0") in ("0", "-1")


def next_number() -> int:
    """Return a number for a training, higher than those of this process so far."""
    return next(_numbers)


def shaping_steps(settings: Mapping[str, str]) -> dict[str, str]:
    """Return those of a trainer's settings on which the weights after a step may depend."""
    return {name: value for name, value in settings.items() if not NOT_OF_A_STEP.search(name)}


class Training:
    """The next training of this process; a program may have several, one after the other.

    Args:
        output: the folder for the marker.
        settings: by name, what must not have changed if training is to resume.
        number: tells it from the program's other trainings; by default ``next_number()``.

    Attributes:
        asked: the checkpoint that the program names, if any.
        checkpoint: the one that an earlier start has saved and that is to be resumed, if any.
        last_step: the step after which the program has gone on to its next training in an earlier
            start, if it has. To train beyond it would change that one's first weights.
    """

    def __init__(
        self, output: str | Path, settings: Mapping[str, object], number: int | None = None
    ) -> None:
        self.asked: str | None = None
        self.checkpoint: Path | None = None
        self.last_step: int | None = None
        self._marker = Path(output, MARKER).absolute()
        self._number = next_number() if number is None else number
        self._is_local = "://" not in f"{output}"
        self._settings: dict[str, Any] = json.loads(json.dumps(settings, default=str))
        self._settings[SAME_BATCH] = (
            "on" if current_task().get("options", {}).get("same_batch") else "off"
        )
        if self._settings[SAME_BATCH] == "off":  # Each one adds its batch to a step.
            self._settings["the number of machines"] = setting("MACHINES")
        self._resumed: dict[str, Any] = {}  # the marker's entry for the checkpoint
        self._noted: list[Mapping[str, object]] = []

    def look_for_checkpoint(self, find: Callable[[Path], Iterable[Path]], asked: Any) -> None:
        """Find the newest checkpoint of an earlier start of this training.

        Args:
            find: returns the complete checkpoints in a folder.
            asked: the checkpoint that the program names, if any. If it has named the same one in
                the earlier start, training has gone beyond it since.
        """
        self.asked = f"{asked}" if asked else None
        entries = {} if current_task().get("fresh") else self._read_marker()
        entry = entries.get(f"{self._number}")
        if entry is None:
            return
        entry["settings"].setdefault(SAME_BATCH, "off")  # Release 0.5.0 had no such option.
        if asked and (entry["asked"] != self.asked or _changed(entry["settings"], self._settings)):
            return
        later = [one["since"] for key, one in entries.items() if int(key) > self._number]
        until = min(later, default=math.inf)
        saved: dict[Path, float] = {}
        for folder in entry["folders"]:
            listing = {path: path.stat().st_mtime for path in find(Path(folder))}
            number, earlier_listing = _listings.get(folder, (self._number, listing))
            _listings[folder] = (self._number, listing)
            if number < self._number and listing != earlier_listing:
                return  # An earlier training has just saved here, perhaps under the same names.
            saved |= listing
        own = [path for path, saved_at in saved.items() if entry["since"] <= saved_at < until]
        if own:
            self.checkpoint = max(own, key=saved.__getitem__)
            self.last_step = entry.get("last step")
            self._resumed = entry

    @property
    def seed(self) -> int | None:
        """That of the job which has begun the checkpoint's training; None if it had none."""
        was_seeded = self._resumed.get("settings", {}).get(SAME_BATCH) == "on"
        seed: int | None = self._resumed.get("seed", 0 if was_seeded else None)  # up to 0.11.0
        return seed

    @property
    def data(self) -> dict[str, Any]:
        """What describes the data of the checkpoint's training; empty if nothing is known."""
        return dict(self._resumed.get("data", {}))

    def other_setting(self) -> str:
        """Return a sentence if a setting has changed since the checkpoint's training began."""
        return self._describe_change(self._resumed.get("settings", {}), self._settings)

    def other_data(self, data: Mapping[str, object]) -> str:
        """Return a sentence if something that describes the data has changed since then."""
        return self._describe_change(self.data, data)

    def _describe_change(self, before: Mapping[str, object], now: Mapping[str, object]) -> str:
        if not (name := _changed(before, now)):
            return ""
        change = f"in which {name} was {before[name]}, and now it is {now[name]}"
        if name.startswith(HASH):
            change = "whose training data had other rows"
        return f"{self._place} belongs to an unfinished training {change}."

    def other_weights(self, hashes: Mapping[str, str]) -> str:
        """Return a sentence if the checkpoint's training began from weights with other hashes."""
        known = self._resumed.get("weights", {})  # The markers of 0.5.0 have none.
        changed = [name for name, before in known.items() if hashes.get(name, before) != before]
        if not changed:
            return ""
        return (
            f"{self._place} belongs to an unfinished training that began from other weights: "
            f"{len(changed)} of {len(hashes)} tensors differ, such as {changed[0]}."
        )

    def forget_checkpoint(self) -> None:
        """Do not resume what ``look_for_checkpoint`` has found."""
        self.checkpoint = None
        self.last_step = None
        self._resumed = {}

    def mark_unfinished(self, folders: Iterable[str | Path], weights: Mapping[str, str]) -> None:
        """Note that training begins.

        Args:
            folders: those into which it saves checkpoints.
            weights: the hashes of its first weights that another start must have too.
        """
        run = current_run()
        if run is None or not is_first_local_rank():
            return
        if ended:
            ended[-1].training.mark("last step", ended[-1].last_step)
        if not self._is_local:
            messages.show("the output folder is remote, so a restart will not resume by itself.")
            return
        known = {*self._resumed.get("folders", ()), *(f"{Path(one).absolute()}" for one in folders)}
        entries = self._read_marker()
        if not self._resumed:  # Later trainings of an earlier start have built on another result.
            entries = {key: one for key, one in entries.items() if int(key) < self._number}
        try:
            self._marker.parent.mkdir(parents=True, exist_ok=True)
            entries[f"{self._number}"] = {
                "since": self._resumed.get("since") or _time_of_disk(self._marker),
                "settings": self._settings,
                "folders": sorted(known),
                "asked": self.asked,
                "seed": self.seed if self._resumed else current_task().get("seed"),
                "data": self._resumed.get("data", {}),
                "weights": self._resumed.get("weights") or dict(weights),
                "last step": self.last_step,
            }
            write_json(self._marker, entries)
            run.write(UNFINISHED, sorted({*(run.read(UNFINISHED) or ()), f"{self._marker}"}))
        except OSError as error:
            messages.show(
                f"{self._marker} cannot be written ({error.strerror}), so a restart will not "
                "resume from this machine's checkpoints by itself."
            )

    def end(self, first_step: int, last_step: int) -> None:
        """Note that training has returned; it is finished if the program goes on to another one."""
        ended.append(Ended(self, first_step, last_step))

    def mark_data(self, data: Mapping[str, object]) -> None:
        """Add what describes the data; the first call's stays, and that of the latest few."""
        self._noted = [*self._noted[:1], *self._noted[1:][1 - RELOADS :], data]
        self.mark("data", {name: value for one in self._noted for name, value in one.items()})

    def mark(self, name: str, value: object) -> None:
        """Add something to the entry that ``mark_unfinished`` has written."""
        entries = self._read_marker()
        with suppress(KeyError, OSError):
            entries[f"{self._number}"][name] = value
            write_json(self._marker, entries)

    @property
    def _place(self) -> str:
        return f"{self.checkpoint} on {socket.gethostname()}"

    def _read_marker(self) -> dict[str, Any]:
        """Return the entries of all trainings in this output folder, by their numbers."""
        found = read_json(self._marker)
        return found if isinstance(found, dict) else {}


def _changed(before: Mapping[str, object], now: Mapping[str, object]) -> str:
    """Return the first name that has two values; empty if none has."""
    return next((name for name, value in before.items() if now.get(name, value) != value), "")


def _time_of_disk(path: Path) -> float:
    """Return the time that a file written now has; a file server has a clock of its own."""
    path.touch()
    return path.stat().st_mtime
