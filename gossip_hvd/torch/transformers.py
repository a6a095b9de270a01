"""Gossip for Hugging Face's trainers; needs the extra ``transformers``."""

from gossip_hvd.torch.trainers.transformers import (
    GlobalDataMixin,
    GossipCallback,
    Trainer,
    TrainingArguments,
)

__all__ = ["GlobalDataMixin", "GossipCallback", "Trainer", "TrainingArguments"]
