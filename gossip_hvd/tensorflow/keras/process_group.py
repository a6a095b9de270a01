"""Keeps Keras on PyTorch from averaging over ``torch.distributed`` beside the gossip.

From version 3.16 on, Keras takes any process group as a request for data parallelism. It wraps the
model in ``DistributedDataParallel``, and all-reduces the metrics in every step. A script may have
that group for another library, and Keras has no option against either.
"""

from __future__ import annotations

import functools
from typing import Any

from gossip_hvd.job import session
from gossip_hvd.tensorflow.keras.distributed import Distributed
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.versions import is_optimizer

WITHOUT_GROUP = "_gossip_hvd_without_group"
"""The attribute of a model that ignores the process group."""


def ignore_process_group(model_class: Any) -> None:
    """Wrap the two methods of Keras's trainer that use the group, if this version has them."""
    trainer = next((one for one in model_class.__mro__ if "_initialize_ddp" in vars(one)), None)
    if trainer is None:
        return
    initialize, reduced_results = trainer._initialize_ddp, trainer.get_metrics_result
    own_results = super(trainer, trainer).get_metrics_result

    @functools.wraps(initialize)
    def initialize_ddp(model: Any) -> None:
        if session.is_initialized() and not _has_only_plain_optimizers(model):
            leave_process_group(model)
        else:
            vars(model).pop(WITHOUT_GROUP, None)
            initialize(model)

    @functools.wraps(reduced_results)
    def get_metrics_result(model: Any) -> Any:
        is_alone = getattr(model, WITHOUT_GROUP, False)
        return own_results(model) if is_alone else reduced_results(model)

    trainer._initialize_ddp, trainer.get_metrics_result = initialize_ddp, get_metrics_result


def leave_process_group(model: Any) -> None:
    """Drop the DDP wrapper that a model may have got before its optimizer was distributed."""
    if hasattr(model, "ddp_model"):
        vars(model).update({"ddp_model": None, WITHOUT_GROUP: True})


def _has_only_plain_optimizers(model: Any) -> bool:
    """False also without any optimizer: the model may be a part of one that gossips."""
    held = [one for one in vars(model).values() if is_optimizer(one)]
    every = [*held, *(inner for one in held for inner in nested(one))]
    return bool(every) and not any(isinstance(one, Distributed) for one in every)
