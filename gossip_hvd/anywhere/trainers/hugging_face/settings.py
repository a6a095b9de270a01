"""The settings of a ``Trainer`` that machines compare; see ``loop/trainer_settings.py``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from transformers import PretrainedConfig

from gossip_hvd.anywhere.loop.trainer_settings import comparable


def settings_of(trainer: Any) -> dict[str, str]:
    """Return the trainer's arguments, and the configurations of its model and PEFT adapters."""
    settings = comparable({"the trainer": type(trainer)})
    settings |= comparable(trainer.args)
    config = getattr(trainer.model, "config", None)
    if isinstance(config, PretrainedConfig):
        settings |= comparable(config.to_dict(), "the model's ")
    adapters = getattr(trainer.model, "peft_config", None)
    if isinstance(adapters, Mapping):
        for name, adapter in adapters.items():
            settings |= comparable(vars(adapter), f"the {name} adapter's ")
    return settings
