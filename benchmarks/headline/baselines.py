"""What each rival adds to the training program; ``gossip_hvd run`` needs nothing."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from benchmarks.headline.entrants import APART, AVERAGE, DDP, DILOCO
from benchmarks.race.ddp_hooks import data_parallel


class Host(NamedTuple):
    """One host's part of a rival.

    Attributes:
        rank, hosts: its number, and how many there are.
        model, optimizer: the trainer's.
        stack: is closed after the last step, while the clock still runs.
    """

    rank: int
    hosts: int
    model: Any
    optimizer: Any
    stack: ExitStack


def _join_process_group(host: Host) -> None:
    dist.init_process_group("gloo", rank=host.rank, world_size=host.hosts)
    host.stack.callback(dist.destroy_process_group)


def ddp(host: Host, hook: str | None = None) -> Any:
    """Return the model in DDP; it is equal on all hosts already, so nothing is broadcast."""
    _join_process_group(host)
    how: dict[str, Any] = {"forward_sync_buffers": False, "gradient_as_bucket_view": True}
    return data_parallel(host.model, hook, bucket_cap_mb=1, **how)


def average_at_the_end(host: Host) -> Any:
    """Return the model, whose weights are averaged in 16 bits after the last step."""

    @torch.no_grad()
    def average() -> None:
        weights = torch.nn.utils.parameters_to_vector(host.model.parameters()).half()
        dist.all_reduce(weights)
        torch.nn.utils.vector_to_parameters(weights.float() / host.hosts, host.model.parameters())

    _join_process_group(host)
    host.stack.callback(average)
    return host.model


def streaming_diloco(host: Host, **options: Any) -> Any:
    """Return a Llama whose two halves take turns as fragments; its replicas are averaged last."""
    from benchmarks.race.diloco import diloco

    body = host.model.model
    half = len(body.layers) // 2
    lower = torch.nn.ModuleList([body.embed_tokens, *body.layers[:half]])
    upper = torch.nn.ModuleList([*body.layers[half:], body.norm, host.model.lm_head])
    average_at_the_end(host)
    diloco(host.stack, host.rank, host.hosts, [lower, upper], host.optimizer, **options)
    return host.model


def apart(host: Host) -> Any:
    """Return the model as it is; hosts that exchange nothing show the limit of any speed-up."""
    return host.model


RIVALS: dict[str, Callable[..., Any]] = {
    DDP: ddp,
    AVERAGE: average_at_the_end,
    DILOCO: streaming_diloco,
    APART: apart,
}
"""By way of training: takes a ``Host`` and options, and returns what computes the loss."""
