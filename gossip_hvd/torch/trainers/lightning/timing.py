"""Times a training step of a Lightning module, for ``GOSSIP_HVD_SPEED=auto``."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from functools import partial
from typing import Any

from gossip_hvd.torch.core.data.timing import seconds_of_pass
from gossip_hvd.torch.trainers.lightning.patches import Patches, class_names


def seconds_of_step(trainer: Any, loader: Any, size: int) -> float:
    """Return the seconds of ``training_step`` and its backward pass, with so many samples."""
    module = trainer.lightning_module
    with Patches() as patches:
        for name in ("log", "log_dict"):
            patches.set(module, name, lambda *_, **__: None)
        make_batch = partial(_batch_of, trainer, loader, size)
        seconds = seconds_of_pass(module, make_batch, partial(_loss_of, trainer))
    for one in module.modules():
        if "Metric" in class_names(one):  # Those of torchmetrics have counted these samples.
            one.reset()
    return seconds


def _batch_of(trainer: Any, loader: Any, size: int) -> Any:
    dataset = loader.dataset
    batch = loader.collate_fn([dataset[i % len(dataset)] for i in range(size)])
    batch = trainer.precision_plugin.convert_input(batch)
    batch = trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
    return trainer.strategy.batch_to_device(batch, dataloader_idx=0)


def _loss_of(trainer: Any, batch: Any) -> Any:
    step = trainer.lightning_module.training_step
    takes_index = len(inspect.signature(step).parameters) > 1
    with trainer.precision_plugin.train_step_context():
        output = step(batch, 0) if takes_index else step(batch)
    return output["loss"] if isinstance(output, Mapping) else output
