"""Lets a message name an operation as the running script would call it.

A script uses either Horovod's interface (``hvd.allreduce``) or ``attach`` (``ddp.all_reduce``).
Code that serves both asks ``name_of`` or ``either`` when it makes a message, never at import.
"""

from __future__ import annotations

ATTACH_NAMES = {
    "DistributedOptimizer": "attach",
    "hvd.average_parameters": "gossip.average_parameters",
    "hvd.broadcast_object": "ddp.broadcast",
    "hvd.end_of_iteration": "ddp.end_of_iteration",
    "hvd.init": "ddp.init",
    "hvd.is_main_process": "ddp.is_main_process",
    "hvd.node_mesh": "ddp.node_mesh",
    "hvd.observe": "ddp.observe",
    "hvd.on_terminate": "ddp.on_terminate",
    "hvd.rank": "ddp.rank",
    "hvd.restore": "gossip.restore",
    "hvd.save_checkpoint": "gossip.save_checkpoint",
    "hvd.shutdown": "ddp.shutdown",
    "hvd.size": "ddp.size",
}
"""Names of Horovod's interface, and their counterparts under ``attach``.

``ddp`` is ``gossip_hvd.torch.ddp``, and ``gossip`` is what ``attach`` returns. The collectives of
``torch.distributed`` are no counterparts: where machines meet by address, they span one machine.
"""

_attached = False
_has_options_of_run = False


def advise_for_attach(attached: bool) -> None:
    """Say whether the script uses ``gossip_hvd.torch.ddp``; messages follow the latest call."""
    global _attached
    _attached = attached


def advise_for_run(has_its_options: bool) -> None:
    """Say whether the options of ``attach`` are those of the command ``gossip_hvd run``."""
    global _has_options_of_run
    _has_options_of_run = has_its_options


def how_to_choose_auto() -> str:
    """The advice to use ``method="auto"``, for the place where the user chooses the method."""
    if _attached and _has_options_of_run:
        return "Choose the method by gossip_hvd run --method auto"
    return f'Pass method="auto" to {name_of("DistributedOptimizer")}'


def name_of(operation: str) -> str:
    """What the running script calls an operation, given its name in Horovod's interface."""
    return either(horovod=operation, attach=ATTACH_NAMES[operation])


def either(*, horovod: str, attach: str) -> str:
    """The phrase for the running script, where the advice differs in more than a name."""
    return attach if _attached else horovod
