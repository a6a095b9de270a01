"""Gossip for Hugging Face's trainers; needs the extra ``transformers``.

    trainer = attach(SFTTrainer(model, args=args, train_dataset=data), recipe="sparse")

Under ``horovodrun``, ``mpirun`` or ``launch``, call ``hvd.init()`` and ``init_process_group()``
of ``gossip_hvd.torch.distributed`` before you create the trainer's arguments.
"""

from gossip_hvd.anywhere.trainers.hugging_face.trainer import attach

__all__ = ["attach"]
