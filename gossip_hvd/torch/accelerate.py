"""Gossip for Accelerate; needs the extra ``accelerate``.

    gossip = attach(accelerator, model, optimizer, recipe="sparse")       # after prepare

Under ``horovodrun``, ``mpirun`` or ``launch``, call ``hvd.init()`` and ``init_process_group()``
of ``gossip_hvd.torch.distributed`` before you create the ``Accelerator``.
"""

from gossip_hvd.anywhere.trainers.accelerate.attaching import attach
from gossip_hvd.anywhere.trainers.accelerate.data import MachineSampler, endless, prepare_divided

__all__ = ["MachineSampler", "attach", "endless", "prepare_divided"]
