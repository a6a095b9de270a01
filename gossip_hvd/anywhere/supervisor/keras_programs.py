"""Stops a Keras program under ``run`` that has not imported this library."""

from __future__ import annotations

from typing import NoReturn

from gossip_hvd.anywhere.supervisor.unattached import stop_unattached

LINES = """\
    import gossip_hvd.tensorflow.keras as hvd
    # At the start; Keras needs Horovod with MPI:
    hvd.init()
    # Before compile:
    optimizer = hvd.DistributedOptimizer(optimizer)
    # Before fit, which gets this tf.data.Dataset and this callback:
    data = data.shard(hvd.size(), hvd.rank())
    callbacks.append(hvd.callbacks.BroadcastGlobalVariablesCallback(0))"""


def stop() -> NoReturn:
    """Stop the program before the first step of its optimizer."""
    stop_unattached("its Keras optimizer", LINES)
