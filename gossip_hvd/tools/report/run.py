"""Reads the files of all ranks of one observed run, on one clock."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gossip_hvd.failures.redaction import redacted
from gossip_hvd.json_values import entries, finite, items, text, whole
from gossip_hvd.observe.account import HOST, NODE, ROUNDS, RoundTaken, StepTaken
from gossip_hvd.observe.command import redacted_again
from gossip_hvd.observe.consensus import Estimate
from gossip_hvd.observe.entries import round_of, step_of
from gossip_hvd.observe.lines import RunError, path_of, read_lines


@dataclass(frozen=True)
class Logged:
    """Numbers that the program has logged.

    Attributes:
        time: seconds since the start.
        number: of steps so far.
        values: by name.
    """

    time: float
    number: int
    values: dict[str, float]


@dataclass
class RankRun:
    """What one rank has written; times are seconds since the start, see ``common``.

    Attributes:
        rank: in the world.
        host: name of its machine.
        clock_error: seconds by which its times may be wrong at most.
        wall: time of the start by its own wall clock, in seconds since 1970.
        steps: by model.
        rounds: by model.
        logged: in order.
        estimates: of Ξ, on rank 0; the time of each, and the estimate.
        threads: seconds on a processor, by the name of our thread.
        changes: where nodes were lost: the next round, and the ranks of each node that is left.
        drift: seconds by which its clock loses on that of rank 0, in each second.
        ended: whether it has ended well.
    """

    rank: int
    host: str
    clock_error: float
    wall: float
    steps: dict[str, list[StepTaken]] = field(default_factory=dict)
    rounds: dict[str, list[RoundTaken]] = field(default_factory=dict)
    logged: list[Logged] = field(default_factory=list)
    estimates: list[tuple[float, Estimate]] = field(default_factory=list)
    threads: dict[str, float] = field(default_factory=dict)
    changes: list[tuple[int, list[list[int]]]] = field(default_factory=list)
    drift: float = 0.0
    ended: bool = False

    def common(self, time: float) -> float:
        """A time by the clock of rank 0; needed only where times of several ranks meet."""
        return time * (1 + self.drift)

    @property
    def main(self) -> list[StepTaken]:
        """The job's steps; in files of 0.12.0 and before, those of the model that has most."""
        return max(self.steps.values(), key=len, default=[])

    @property
    def timed(self) -> list[StepTaken]:
        """Those of them whose time is known from their begin on."""
        return [step for step in self.main if step.whole]


@dataclass(frozen=True)
class Run:
    """One observed run.

    Attributes:
        name: of its folder.
        folder: where its files are.
        nodes: world ranks of each node.
        models: facts of each model that has gossiped, by key.
        ranks: of each rank whose file was found, by rank.
        command: of the first rank; empty for files that do not name it.
        machines: if the nodes are sites, the ranks of each machine of each.
    """

    name: str
    folder: Path
    nodes: tuple[tuple[int, ...], ...]
    models: dict[str, dict[str, Any]]
    ranks: dict[int, RankRun]
    command: str = ""
    machines: tuple[tuple[tuple[int, ...], ...], ...] = ()

    @property
    def seconds(self) -> float:
        """From the start to the end of the last step."""
        last = (step for its in self.ranks.values() for step in its.main[-1:])
        return max((end for step in last for _, _, end in step.parts), default=0.0)

    @property
    def first_model(self) -> dict[str, Any]:
        """The facts of the first model; empty if there is none."""
        return next(iter(self.models.values()), {})

    @property
    def gossips(self) -> bool:
        """Whether nodes have mixed their weights with those of some peers."""
        every = (rounds for its in self.ranks.values() for rounds in its.rounds.values())
        return any(taken.rule == "mix" for rounds in every for taken in rounds)

    @property
    def missing(self) -> list[int]:
        """Ranks whose files were not found."""
        return [rank for ranks in self.nodes for rank in ranks if rank not in self.ranks]

    @property
    def lost(self) -> dict[int, int]:
        """The ranks that were lost while others trained on, each with the next round."""
        lost: dict[int, int] = {}
        for number, nodes in sorted(
            change for its in self.ranks.values() for change in its.changes
        ):
            left = {rank for node in nodes for rank in node}
            gone = (rank for node in self.nodes for rank in node if rank not in left)
            lost = dict.fromkeys(gone, number) | lost
        return lost


def read_run(folder: Path) -> Run:
    """Read the files of all ranks; files of an earlier run and empty ones count as missing.

    Raises:
        RunError: if there is no file, or a file is damaged; names the place.
    """
    paths = sorted(folder.glob("rank*.jsonl"))
    if not paths:
        raise RunError(
            f"{folder}: no file {path_of(folder, 0).name}. Name the folder that GOSSIP_HVD_OBSERVE "
            "or hvd.observe(…) named, on the machine of rank 0."
        )
    models: dict[str, dict[str, Any]] = {}
    first, head = _read(paths[0], models)
    nodes = tuple(tuple(node) for node in head["nodes"])
    ranks = {first.rank: first}
    for rank in sorted(rank for node in nodes for rank in node):
        path = path_of(folder, rank)
        if rank != first.rank and path.is_file():
            _, its = next(read_lines(path), (0, {}))
            if its and its.get("run") == head.get("run"):
                ranks[rank], _ = _read(path, models)
    for alone in (ranks[node[0]] for node in nodes if len(node) == 1 and node[0] in ranks):
        for step in alone.main:
            _rename_node_wait(step)
    command = redacted_again(str(head.get("command", "")))
    # Hydra can name a run's folder after its arguments.
    name = redacted(folder.resolve().name)
    return Run(name, folder, nodes, models, ranks, command, head["machines"])


def _rename_node_wait(step: StepTaken) -> None:
    """Correct a step in which 0.12.0 or before has let a node's only rank wait for its node.

    It has waited for the host library, unless its rounds have waited for peers.
    """
    kind = ROUNDS if step.waits or step.hidden else HOST
    step.work += step.seconds(NODE) if kind == ROUNDS else 0.0
    step.parts = [(kind if name == NODE else name, since, end) for name, since, end in step.parts]


def _read(path: Path, models: dict[str, dict[str, Any]]) -> tuple[RankRun, dict[str, Any]]:
    """One rank's file, and its head; adds to the facts of models."""
    head: dict[str, Any] = {}
    made: RankRun | None = None
    number = 1
    try:
        for line, facts in read_lines(path):
            number = line
            if made is None:
                head = {**facts, "machines": _machines(facts)}
                items([whole(rank) for node in items(facts["nodes"]) for rank in items(node)])
                error, wall = finite(facts["clock_error"]), finite(facts["started"])
                made = RankRun(whole(facts["rank"]), text(facts["host"]), error, wall)
            elif facts["what"] == "model":
                models[text(facts["key"])] = facts
            else:
                _add(made, facts)
    except (KeyError, TypeError, ValueError) as error:
        if isinstance(error, RunError):
            raise
        problem = f"{type(error).__name__}: {error}"
        raise RunError(f"{path}, line {number}: {problem}.") from None
    if made is None:
        raise RunError(f"{path}: empty; its rank was killed before it could write.")
    return made, head


def _machines(head: Mapping[str, Any]) -> tuple[tuple[tuple[int, ...], ...], ...]:
    """The ranks of each machine of each site; files of a flat network have none."""
    sites = items(head["machines"], len(items(head["nodes"]))) if "machines" in head else []
    return tuple(tuple(tuple(map(whole, items(one))) for one in items(site)) for site in sites)


def _add(made: RankRun, facts: Mapping[str, Any]) -> None:
    """Add what one line says."""
    what = facts["what"]
    if what == "step":
        made.steps.setdefault(text(facts["model"]), []).append(step_of(facts))
    elif what == "round":
        made.rounds.setdefault(text(facts["model"]), []).append(round_of(facts))
    elif what == "values":
        values = _by_name(facts["values"])
        made.logged.append(Logged(finite(facts["time"]), whole(facts["number"]), values))
    elif what == "consensus":
        distance, segments = _or_nan(facts["distance"]), _by_name(facts["segments"])
        estimate = Estimate(whole(facts["number"]), distance, segments)
        made.estimates.append((finite(facts["time"]), estimate))
    elif what == "nodes":
        nodes = [[whole(rank) for rank in items(node)] for node in items(facts["nodes"])]
        made.changes.append((whole(facts["number"]), nodes))
    elif what == "clock":
        made.drift = finite(facts["drift"]) / max(1.0, finite(facts["time"]))
        made.clock_error = max(made.clock_error, finite(facts["error"]))
    elif what == "end":
        made.ended = True
    elif what == "threads":
        # A thread that has ended is not listed any more.
        made.threads |= {name: finite(value) for name, value in entries(facts["seconds"]).items()}


def _by_name(values: Any) -> dict[str, float]:
    return {name: _or_nan(value) for name, value in entries(values).items()}


def _or_nan(value: Any) -> float:
    """A number; JSON has null for those that are not finite."""
    return math.nan if value is None else float(value)
