"""Gossip for Accelerate; needs the extra ``accelerate``."""

from gossip_hvd.torch.trainers.accelerate import GossipAccelerator, attach

__all__ = ["GossipAccelerator", "attach"]
