"""Stops a Keras program under ``run`` that has not imported this library."""

from __future__ import annotations

from typing import NoReturn

from gossip_hvd.job.unattached import stop_unattached

LINES = """\
    import gossip_hvd.tensorflow.keras as hvd; hvd.init()
    optimizer = hvd.DistributedOptimizer(optimizer, recipe="sparse")    # before compile
    hvd.average_parameters(model)    # after fit, on all ranks, before you evaluate or save

Divide the data by hvd.rank() and hvd.size(). Keras needs Horovod with MPI."""


def stop() -> NoReturn:
    """Stop the program before the first step of its optimizer."""
    stop_unattached("its Keras optimizer", LINES)
