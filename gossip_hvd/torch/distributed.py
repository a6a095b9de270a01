"""Gives a job that ``horovodrun`` or ``mpirun`` has started a ``torch.distributed`` group."""

from gossip_hvd.job.rendezvous import wait_for_all
from gossip_hvd.torch.core.groups.default_group import init_process_group

__all__ = ["init_process_group", "wait_for_all"]
