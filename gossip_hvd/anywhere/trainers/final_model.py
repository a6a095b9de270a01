"""Leaves one model on all machines when a trainer's callbacks have had their last word.

The replicas are merged when training ends. A callback may then replace the weights by something
that it has derived from its machine's replica, such as an exponential moving average (EMA). Under
DDP that is the same everywhere, and here it is not.
"""

from __future__ import annotations

import multiprocessing

import torch

from gossip_hvd import messages
from gossip_hvd.adapter.checks import one_model
from gossip_hvd.adapter.local_parameters import listed
from gossip_hvd.job import session
from gossip_hvd.torch.core.model.buffers import broadcast_model


def keep_one_model(model: torch.nn.Module) -> None:
    """If machines have changed the merged weights differently, take one's; all ranks must call."""
    if not (session.is_initialized() and session.current().own_job):
        return
    current = session.current()
    with current.patient():  # Another machine's callbacks may save or upload for long.
        difference = one_model.find_difference(current)
        if difference is not None:
            source = difference.changers[0]
            broadcast_model(model, current.cluster.nodes[source][0])
            if current.world.rank == current.reporting_rank:
                _warn_of(difference, source)
    if multiprocessing.parent_process() is not None:
        # As under ddp_spawn, the program goes on in the parent process, with a copy of the model.
        one_model.forget_merges()


def _warn_of(difference: one_model.Difference, source: int) -> None:
    messages.warn(
        "different final weights",
        f"when training ended, the program set other weights on each machine in "
        f"{listed(difference.names)}, for example a moving average of that machine's own replica. "
        f"All machines have now taken the model of machine {source}, so whatever they save from "
        f"here on is equal. Of the files that are saved already, take those of machine {source}.",
    )
