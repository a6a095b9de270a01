"""The self-test's training steps on GPUs, in the largest node that the machine's GPUs allow."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol


class Gpus(Protocol):
    """The GPUs as one framework sees them."""

    def count(self) -> int:
        """How many the framework can use."""

    def select(self, index: int) -> None:
        """Use only this one; called before any tensor is made."""

    def is_built_for_cuda(self) -> bool:
        """Whether this build of the framework can use NVIDIA's GPUs at all."""

    def advice(self) -> str:
        """Name the framework's build, and say what to do if it uses none of the machine's GPUs."""


class Program(Protocol):
    """The module with one framework's checks."""

    GPUS: Gpus

    def uses_nccl(self) -> bool:
        """Whether NCCL averages inside a node; it refuses two ranks on one GPU."""

    def steps_on_gpu(self, node_size: int) -> str:
        """Train in nodes of this size on all ranks; return what is wrong, or an empty text."""


def select_gpu(program: Program, rank: int) -> None:
    """Give this rank a GPU, if there is any; ranks share them if there are too few."""
    if count := program.GPUS.count():
        program.GPUS.select(rank % count)


def check_gpu(program: Program, ranks: int, names: Sequence[str]) -> tuple[str, str]:
    """Gossip between ranks on GPUs, and average inside a node; all ranks must call this.

    Args:
        program: the framework's checks.
        ranks: the number of ranks, all on this machine.
        names: this machine's GPUs, from their driver.

    Returns:
        ``"ok"``, ``"none"`` (not tried) or ``"FAIL"``, and a sentence that says more.
    """
    gpus = program.GPUS
    if not (count := gpus.count()):
        if not names:
            return "none", "this machine shows no GPU, so none was tried"
        return "FAIL" if gpus.is_built_for_cuda() else "none", f"{names[0]}: {gpus.advice()}"
    largest = min(ranks, count) if program.uses_nccl() else ranks
    node_size = max(size for size in range(1, largest + 1) if ranks % size == 0)
    problems = [program.steps_on_gpu(size) for size in sorted({1, node_size})]
    name = names[0] if names else "a GPU"
    if problem := next(filter(None, problems), ""):
        return "FAIL", f"{name}: {problem}"
    if node_size == 1:
        return "ok", f"{name}: trained by gossip; NCCL needs a GPU a rank, and was not tried"
    how = "by NCCL" if program.uses_nccl() else "in host memory, without NCCL"
    return "ok", f"{name}: trained by gossip, and averaged {node_size} ranks {how}"
