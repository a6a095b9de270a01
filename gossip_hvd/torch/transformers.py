"""Gossip for Hugging Face's trainers; needs the extra ``transformers``.

    trainer = attach(SFTTrainer(model, args=args, train_dataset=data), recipe="sparse")

``attach`` is all that a script needs. The classes are those of earlier releases.
"""

from gossip_hvd.torch.trainers.hugging_face.older_classes import (
    GlobalDataMixin,
    GossipCallback,
    Trainer,
    TrainingArguments,
)
from gossip_hvd.torch.trainers.hugging_face.trainer import attach

__all__ = ["GlobalDataMixin", "GossipCallback", "Trainer", "TrainingArguments", "attach"]
