"""The settings of a Lightning ``fit`` that machines compare; see ``loop/trainer_settings``."""

from __future__ import annotations

import os
from typing import Any

from gossip_hvd.anywhere.loop.trainer_settings import comparable

OF_THE_TRAINER = (
    "gradient_clip_val",
    "gradient_clip_algorithm",
    "limit_train_batches",
    "limit_val_batches",
    "overfit_batches",
    "val_check_interval",
)
"""The arguments of ``Trainer`` that are neither in the plan of ``fit.py`` nor the machine's."""


def settings_of(trainer: Any) -> dict[str, str]:
    """Return the trainer's arguments, and the hyperparameters of the modules and optimizers."""
    module = trainer.lightning_module
    own = {name: getattr(trainer, name) for name in OF_THE_TRAINER}
    own["the seed of seed_everything"] = os.environ.get("PL_GLOBAL_SEED")
    own["the module"] = type(module)
    own["the optimizers"] = [type(one) for one in trainer.optimizers]
    own["the schedulers"] = [type(one.scheduler) for one in trainer.lr_scheduler_configs]
    settings = comparable(own)
    settings |= comparable(module.hparams, "the module's ")
    settings |= comparable(getattr(trainer.datamodule, "hparams", {}), "the data module's ")
    for number, optimizer in enumerate(trainer.optimizers):
        # Its groups would not do: they have the values of the step of this machine's checkpoint.
        settings |= comparable(getattr(optimizer, "defaults", {}), f"optimizer {number}'s ")
    return settings
