"""Ends a program under ``run`` that would train alone, and says which lines it needs."""

from __future__ import annotations

from contextlib import suppress
from typing import NoReturn

from gossip_hvd.failures.output import say
from gossip_hvd.rendezvous.run_folder import REFUSED, current_run

FOR_PYTORCH = """\
    from gossip_hvd.torch import ddp
    gossip = ddp.attach(model, optimizer, recipe="sparse")    # before the training loop
    gossip.average_parameters()    # after it, on all ranks, before you evaluate or save

Give the training DataLoader sampler=ddp.DistributedSampler(data), so that the machines divide the
data."""


def stop_program(why: str) -> NoReturn:
    """Print why the program cannot train, tell ``run`` not to restart it, and exit with code 2."""
    say(f"gossip_hvd: {why}\n")
    if folder := current_run():
        with suppress(OSError):
            folder.write(REFUSED)
    raise SystemExit(2)


def stop_unattached(optimizer: str, lines: str = FOR_PYTORCH) -> NoReturn:
    """Stop the program before the first step of an optimizer, which is named as given."""
    stop_program(
        f"the program is stopped before the first step of {optimizer}, which would train on this "
        "machine alone. run attaches by itself only to Hugging Face's Trainer and to Lightning. "
        f"Add these three lines to the program, and start it in the same way:\n\n{lines}"
    )
