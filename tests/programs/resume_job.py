"""One phase of a job that is stopped and continued: ``save``, ``resume`` or ``merge``.

save     for each configuration: a run of 2k steps; then a run of k steps that saves a checkpoint
resume   in new processes: restore, run k steps, compare all bits with the run of 2k steps
merge    in a job with other nodes: restore, compare with the mean of the old nodes
"""

from __future__ import annotations

import json
import os
import signal
import sys
import traceback
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from typing import Any

import predict_tiny_models  # noqa: F401
import torch
from repeats import half

import gossip_hvd.torch as hvd
from gossip_hvd.checkpoint.state_tree import flatten
from gossip_hvd.job import session
from gossip_hvd.methods import METHODS
from gossip_hvd.torch.core.operations.values import KINDS, TENSORS

STEPS = 4
"""k: it is no multiple of any period below."""

SPECIAL: dict[str, dict[str, Any]] = {
    "gossip": {"segments": 3},
    "crossover": {"chunk_bytes": 64},
    "gossip_pga": {"base": "crossover"},
    "gossip_aga": {"initial": 2, "warm_up": 3, "longest": 4},
    "post_local_sgd": {"switch": 2},
    "sgp": {"topology": "random_push"},
    "slowmo": {"base": "gossip", "beta": 0.4},
    "averaged_momentum": {"base": "crossover"},
    "dsgd_ac": {"floor": 0.3},
    "schedule": {"phases": {0: "allreduce", 3: "crossover"}},
}

OPTIONS: dict[str, dict[str, Any]] = {
    name: ({"period": 3} if hasattr(kind, "period") else {}) | SPECIAL.get(name, {})
    for name, kind in METHODS.items()
}
"""Every method, with options that make it use all of its rules within a few rounds."""

WIRES = {"sgd": None, "adam": "bfloat16"}
"""The wire dtype for each optimizer."""


@dataclass(frozen=True)
class Case:
    """One configuration."""

    method: str
    timing: str
    optimizer: str

    def __str__(self) -> str:
        return f"{self.method}-{self.timing}-{self.optimizer}"

    @classmethod
    def of(cls, method: str) -> list[Case]:
        """The configurations that a method allows."""
        one = METHODS[method](**own(method))
        optimizers = ["sgd"] if one.optimizers == ("SGD",) else list(WIRES)
        return [cls(method, *pair) for pair in product(one.timings, optimizers)]


def own(method: str) -> dict[str, Any]:
    """The method's own options."""
    engine = ("segments", "chunk_bytes")
    return {k: v for k, v in OPTIONS[method].items() if k not in engine}


CASES = [case for method in OPTIONS for case in Case.of(method)]
MERGED = ["crossover-awc-sgd", "sgp-awc-adam", "slowmo-atc-sgd"]


def cases_of(node_size: int) -> list[Case]:
    """Every method with every timing. Nodes of one rank and of two divide the optimizers."""
    pairs = [c for c in CASES if all(replace(c, optimizer=name) in CASES for name in WIRES)]
    mine = half(pairs, second=node_size == 2)
    return [c for c in CASES if c in mine or c not in pairs or str(c) in MERGED]


class Run:
    """A model in training. Its dropout and batch norm differ between the ranks of a node."""

    def __init__(self, case: Case, folder: Path) -> None:
        torch.manual_seed(3)
        layers = [torch.nn.Linear(5, 6), torch.nn.BatchNorm1d(6), torch.nn.Tanh()]
        layers += [torch.nn.Dropout(0.2), torch.nn.Linear(6, 3)]
        self.model = torch.nn.Sequential(*layers)
        self.optimizer: Any = {
            "sgd": lambda p: torch.optim.SGD(p, 0.05, momentum=0.9),
            "adam": lambda p: torch.optim.Adam(p, 0.01),
        }[case.optimizer](self.model.parameters())
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        hvd.DistributedOptimizer(
            self.optimizer,
            self.model.named_parameters(),
            method=case.method,
            timing=case.timing,
            wire_dtype=WIRES[case.optimizer],
            **OPTIONS[case.method],
        )
        torch.manual_seed(hvd.rank())
        self.case, self.folder, self.done = case, folder, 0

    def train(self, steps: int) -> None:
        for _ in range(steps):
            x = torch.randn(4, 5)
            self.optimizer.zero_grad()
            loss = (self.model(x) - x[:, :3] - hvd.node()).square().mean()
            self.optimizer.gossip.report_loss(loss)
            loss.backward()
            self.optimizer.step()
            self.schedule.step()
            self.done += 1

    def save(self) -> None:
        extra = {"done": self.done, "schedule": self.schedule.state_dict()}
        hvd.save_checkpoint(  # One process has many independent trainings.
            self.folder / str(self.case),
            model={"net": self.model},
            optimizer=self.optimizer,
            extra=extra,
            whole=False,
        )

    def restore(self) -> hvd.Restored:
        directory = self.folder / str(self.case)
        found = hvd.restore(
            directory, model={"net": self.model}, optimizer=self.optimizer, whole=False
        )
        assert found is not None
        self.done = found.extra["done"]
        self.schedule.load_state_dict(found.extra["schedule"])
        return found

    def state(self) -> dict[str, Any]:
        """All values and states of the training."""
        gossip = self.optimizer.gossip.state_dict()
        gossip["in_flight"] = None if gossip["in_flight"] is None else "yes"
        return {
            "model": self.model.state_dict(),
            "optimizer": self.optimizer.state_dict(),
            "gossip": gossip,
            "random": torch.get_rng_state(),
        }

    def end(self) -> dict[str, Any]:
        """The state after the unfinished exchange has been merged."""
        assert self.done == 2 * STEPS
        self.optimizer.gossip.close()
        return self.state()


def save(case: Case, folder: Path) -> None:
    whole = Run(case, folder)
    whole.train(2 * STEPS)
    torch.save(whole.end(), folder / f"{case}.{hvd.rank()}.pt")
    part = Run(case, folder)
    part.train(STEPS)
    part.save()
    torch.save(part.state(), folder / f"{case}.{hvd.rank()}.half.pt")
    part.optimizer.gossip.close()


def resume(case: Case, folder: Path) -> None:
    run = Run(case, folder)
    torch.manual_seed(99)
    found = run.restore()
    assert not found.merged
    assert run.done == STEPS
    run.train(STEPS)
    assert_same(run.end(), torch.load(folder / f"{case}.{hvd.rank()}.pt", weights_only=True))


def merge(case: Case, folder: Path) -> None:
    run = Run(case, folder)
    old = sorted(folder.glob(f"{case}.*.half.pt"))
    states = [torch.load(path, weights_only=True) for path in old]
    found = run.restore()
    assert found.merged
    assert run.done == STEPS
    assert run.optimizer.gossip.round == states[0]["gossip"]["round"] == found.rounds[""]
    masses = [state["gossip"]["mass"] for state in states]
    assert sum(masses) == len(states)
    assert (len(set(masses)) > 1) == (case.method == "sgp")
    for name, value in run.model.state_dict().items():
        every = [(m * s["model"][name].double()) for m, s in zip(masses, states, strict=True)]
        expected = torch.stack(every).mean(0)
        if value.is_floating_point():
            torch.testing.assert_close(value.double(), expected, rtol=1e-6, atol=1e-7)
    for i, held in run.optimizer.state_dict()["state"].items():
        for name, value in held.items():
            every = [s["optimizer"]["state"][i][name].double() for s in states]
            torch.testing.assert_close(
                value.double(), torch.stack(every).mean(0), rtol=1e-6, atol=1e-9
            )
    texts = session.current().world.allgather(
        str([p.tolist() for p in run.model.state_dict().values()]).encode(), "test"
    )
    assert len(set(texts)) == 1, "ranks have restored different weights"
    run.train(STEPS)
    run.end()


def assert_same(mine: Mapping[str, Any], theirs: Mapping[str, Any]) -> None:
    tree, named = flatten(mine, TENSORS, kinds=KINDS)
    expected_tree, expected = flatten(theirs, TENSORS, kinds=KINDS)
    assert tree == expected_tree
    for a, b in zip(named, expected, strict=True):
        assert a.tensor.dtype == b.tensor.dtype, a.name
        bits = [t.reshape(-1).view(torch.uint8) for t in (a.tensor, b.tensor)]
        assert torch.equal(*bits), a.name


def main(phase: str, folder: Path, node_size: int) -> None:
    torch.set_num_threads(1)
    hvd.init(node_size=node_size)
    cases = [c for c in cases_of(node_size) if phase != "merge" or str(c) in MERGED]
    for case in cases:
        failure = ""
        try:
            {"save": save, "resume": resume, "merge": merge}[phase](case, folder)
        except AssertionError:
            failure = traceback.format_exc()
        with (folder / f"{phase}{hvd.rank()}.jsonl").open("a") as log:
            log.write(json.dumps([str(case), failure]) + "\n")
    if phase == "save":
        session.current().world.barrier("the end")
        os.kill(os.getpid(), signal.SIGKILL)
    hvd.shutdown()


if __name__ == "__main__":
    import quick_torch  # noqa: F401

    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
