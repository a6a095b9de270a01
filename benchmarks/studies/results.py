"""The results of a study: a JSON file, to which every run is added when it is complete.

The key of a run is a line of text, such as its arguments. If the file has the key, the run is not
made again. So a study can be interrupted and continued at any time.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import random
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from multiprocessing import get_context
from pathlib import Path
from types import MappingProxyType
from typing import Any

FOLDER = Path(__file__).parents[1] / "results" / "studies"

Run = Callable[[str], Any]
"""Makes the run of a key in another process; returns a value for JSON."""


class Results(Mapping[str, Any]):
    """The results of one study, by key.

    Args:
        path: the JSON file; it may not exist yet.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._found: dict[str, Any] = json.loads(path.read_text()) if path.exists() else {}

    def __getitem__(self, key: str) -> Any:
        return self._found[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._found)

    def __len__(self) -> int:
        return len(self._found)

    def add(self, key: str, result: Any) -> None:
        """Add a result, and replace the file: one line for each run, sorted by key."""
        self._found[key] = result
        lines = (f"{json.dumps(k)}: {json.dumps(self._found[k])}" for k in sorted(self._found))
        self._path.parent.mkdir(parents=True, exist_ok=True)
        new = self._path.with_suffix(".new")
        new.write_text("{\n" + ",\n".join(lines) + "\n}\n")
        new.replace(self._path)


def complete(
    results: Results,
    wanted: Callable[[Results], Sequence[str]],
    run: Run,
    at_once: int,
    known: Mapping[str, Any] = MappingProxyType({}),
) -> None:
    """Make all missing runs of a study.

    Args:
        results: the new results are added here.
        wanted: returns the keys that can be run now, the most important first. It is called again
            after every run, since the next learning rate depends on the results.
        run: makes one run.
        at_once: number of runs at the same time, each in its own process.
        known: results of other studies, which are copied instead of being run again.
    """
    # Each process has one thread. NumPy reads this when a new process imports it.
    os.environ["OMP_NUM_THREADS"] = os.environ["OPENBLAS_NUM_THREADS"] = "1"
    running: dict[Future[Any], str] = {}
    with ProcessPoolExecutor(at_once, get_context("spawn")) as pool:
        while True:
            while (keys := wanted(results)) and keys[0] in known:
                results.add(keys[0], known[keys[0]])
            new = [key for key in dict.fromkeys(keys) if key not in running.values()]
            for key in new[: at_once - len(running)]:
                running[pool.submit(run, key)] = key
            if not running:
                return
            for done in wait(running, return_when=FIRST_COMPLETED).done:
                key = running.pop(done)
                results.add(key, done.result())
                print(f"{key}: {_last_values(results[key])}", flush=True)


def repeat_one(results: Results, run: Run) -> str:
    """Make a stored run again, chosen by a fixed seed; return how its result compares."""
    key = random.Random(0).choice(sorted(results))
    stored, again = results[key], json.loads(json.dumps(run(key)))
    if again == stored:
        return "equal"
    return f"differs in {key}\n  stored: {_last_values(stored)}\n  now:    {_last_values(again)}"


def simulated(arguments: str) -> dict[str, list[float | None]]:
    """Run ``python -m gossip_hvd simulate``; returns its curves, rounded to four digits."""
    from gossip_hvd.cli import main

    with tempfile.TemporaryDirectory() as folder:
        path, output = Path(folder, "run.json"), io.StringIO()
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            code = main(["simulate", *arguments.split(), "--json", str(path)])
        # Status 1 means that training has diverged, which is a result too.
        if code > 1:
            raise RuntimeError(f"simulate {arguments}: {output.getvalue()}")
        curves = json.loads(path.read_text())["curves"]
    return {
        name: [None if value is None else float(f"{value:.4g}") for value in values]
        for name, values in curves.items()
        if any(value is not None for value in values)
    }


def _last_values(result: Any) -> str:
    """The last value of each curve, and every number that is not a curve."""
    if not isinstance(result, Mapping):
        return f"{result}"
    last = {name: one[-1] if isinstance(one, Sequence) else one for name, one in result.items()}
    return ", ".join(f"{name} {value}" for name, value in last.items())
