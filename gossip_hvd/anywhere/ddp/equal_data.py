"""Warns if machines that meet by address train on the same batches, or on nearly equal data."""

from __future__ import annotations

import gc
import time
from collections.abc import Sequence
from typing import Any

import torch
from torch.utils import data

from gossip_hvd import messages
from gossip_hvd.anywhere.data.overlap import OverlapCheck
from gossip_hvd.anywhere.data.row_sample import Reading
from gossip_hvd.anywhere.rendezvous.run_folder import current_task
from gossip_hvd.job.agreement import digest
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.job.context import Session
from gossip_hvd.torch.core.operations.dtensors import is_dtensor
from gossip_hvd.torch.core.reduction.privacy import are_private

SAMPLED = 64
"""Values of each gradient that are compared."""

WAITED_SECONDS = 3.0
"""The first step waits so long for the others' rows; a loss scaler may have skipped theirs."""

EVIDENCE = {
    "gradients": "have computed equal gradients",
    "samplers": "have equal samplers that divide the data among their own ranks only",
}


class EqualDataCheck:
    """Warns at an optimizer's first step if two nodes train on the same batches.

    Each node's first rank sends rank 0 hashes of its first gradients, and of its samplers if these
    know one machine only. The samplers show it also where dropout makes the gradients differ.

    Unless a trainer has done so, these ranks also exchange samples of their rows before that step,
    for the ``OverlapCheck``. Only then is it known which loader the loop reads.

    Args:
        current: the session.
        number: of the model.
        parameters: those that are trained.
        optimizer: trains them.
    """

    def __init__(
        self,
        current: Session,
        number: int,
        parameters: Sequence[Any],
        optimizer: torch.optim.Optimizer,
    ) -> None:
        assert current.reports is not None
        self._session, self._reports, self._key = current, current.reports, -2 - number
        self._samples: dict[int, torch.Tensor] = {}
        self._senders: dict[tuple[str, str], int] = {}
        self._hooks: list[Any] = []
        self._own_rows: dict[str, Any] | None = None
        self._other_rows: list[dict[str, Any]] = []
        self._reports.listen(self._key, self)
        if current.world.rank == current.node_ranks[0]:
            for i, parameter in enumerate(parameters):
                if parameter.requires_grad and not is_dtensor(parameter):
                    hook = parameter.register_hook(lambda gradient, i=i: self._keep(i, gradient))
                    self._hooks.append(hook)
            self._is_due = True
            optimizer.register_step_pre_hook(self._exchange_rows)
            optimizer.register_step_post_hook(self._report)

    def _exchange_rows(self, *_: object) -> None:
        if self._own_rows is not None:
            return
        current = self._session
        check = current.service(OverlapCheck)
        if check.has_trainer or current_task().get("data") == "own":
            self._own_rows = check.describe({})
            return
        self._own_rows = check.describe(_data_being_read())
        others = [node[0] for node in current.cluster.nodes if node[0] != current.world.rank]
        self._reports.send(others, self._key, "rows", rows=self._own_rows)
        for theirs in self._other_rows:
            check.compare(self._own_rows, theirs, shared=[""])
        deadline = time.monotonic() + WAITED_SECONDS
        is_awaited = self._own_rows["samples"] and not current.roster.joins
        while is_awaited and len(self._other_rows) < len(others) and time.monotonic() < deadline:
            time.sleep(0.005)
            self._reports.poll()

    def _keep(self, index: int, gradient: torch.Tensor | None) -> None:
        if gradient is not None and not gradient.is_sparse and index not in self._samples:
            flat = gradient.detach().reshape(-1)
            self._samples[index] = flat[:: max(1, len(flat) // SAMPLED)].abs().float()

    def _report(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if not self._is_due:
            return
        self._is_due = False
        while self._hooks:
            self._hooks.pop().remove()
        samples = [self._samples.pop(index).cpu() for index in sorted(self._samples)]
        if sample_weight_of(self._session).same_batch:  # Then equal loaders are as intended.
            return
        found = {"samplers": self._local_samplers()}
        is_usable = any(one.any() for one in samples) and all(
            one.isfinite().all() for one in samples
        )
        trained = (p for group in optimizer.param_groups for p in group["params"])
        if is_usable and not are_private(trained):  # Even a hash would tell of raw gradients.
            found["gradients"] = digest(one.numpy().tobytes() for one in samples)
        self._reports.send([0], self._key, "data", hashes=found)

    def _local_samplers(self) -> str:
        """Hash the program's samplers; empty if it has none, or one that knows the whole job."""
        every = [one for one in gc.get_objects() if issubclass(type(one), data.DistributedSampler)]
        if any(one.num_replicas != len(self._session.node_ranks) for one in every):
            return ""
        described = sorted(f"{len(one.dataset)} {one.seed}".encode() for one in every)
        return digest(described) if every else ""

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        """Compare a node's hashes with those of the nodes before it."""
        if message["kind"] == "rows":
            self._other_rows.append(message["rows"])
            if self._own_rows is not None:
                check = self._session.service(OverlapCheck)
                check.compare(self._own_rows, message["rows"], shared=[""])
            return
        for kind, evidence in EVIDENCE.items():
            hashed = message["hashes"].get(kind)
            if hashed and (other := self._senders.setdefault((kind, hashed), sender)) != sender:
                a, b = sorted(map(self._session.cluster.node_of, (other, sender)))
                messages.warn(
                    "equal data",
                    f"machines {a} and {b} {evidence}, so they seem to train on the same batches. "
                    "With GOSSIP_HVD_MEET, torch.distributed counts the ranks of one machine. Use "
                    "ddp.DistributedSampler, or divide the data by ddp.rank() and ddp.size(); with "
                    "Hugging Face's trainers, call gossip_hvd.torch.transformers.attach(trainer).",
                    where="job",
                )


def _data_being_read() -> dict[str, Reading]:
    """Return the largest data set that a ``DataLoader`` is reading, or else that of a sampler."""
    kinds = data.dataloader._BaseDataLoaderIter, data.DistributedSampler
    every = [one for one in gc.get_objects() if issubclass(type(one), kinds)]
    readings = [_reading_of(one) for one in every if isinstance(one, kinds[0])]
    readings = readings or [Reading(one.dataset) for one in every]
    return {"": max(readings, key=_length_of)} if readings else {}


def _reading_of(iterator: Any) -> Reading:
    """Describe a loader's iterator; the program may have dropped the loader itself."""
    found = vars(iterator)
    workers = found.get("_workers", [])
    start_method = getattr(workers[0], "_start_method", None) if workers else None
    how = len(workers), found.get("_worker_init_fn"), start_method
    return Reading(found.get("_dataset"), found.get("_index_sampler"), *how)


def _length_of(reading: Reading) -> int:
    try:
        return len(reading.dataset)
    except (TypeError, NotImplementedError):
        return 0
