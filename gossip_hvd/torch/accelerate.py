"""Gossip for Accelerate; needs the extra ``accelerate``.

    gossip = attach(accelerator, model, optimizer, recipe="sparse")       # after prepare

``GossipAccelerator`` is the class of earlier releases, for ``horovodrun`` and ``launch``.
"""

from gossip_hvd.torch.trainers.accelerate.attaching import attach
from gossip_hvd.torch.trainers.accelerate.data import MachineSampler, endless, prepare_divided
from gossip_hvd.torch.trainers.accelerate.older_class import GossipAccelerator

__all__ = ["GossipAccelerator", "MachineSampler", "attach", "endless", "prepare_divided"]
