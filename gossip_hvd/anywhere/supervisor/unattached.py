"""Ends a program under ``run`` that would train alone, and says which lines it needs.

``tests/supervisor/test_advice_of_run.py`` puts the printed lines into programs, and runs them.
"""

from __future__ import annotations

import sys
import traceback
from contextlib import suppress
from typing import NoReturn

from gossip_hvd import messages
from gossip_hvd.anywhere.rendezvous.run_folder import REFUSED, current_run, current_task

MERGE = """\
    # After the loop, in all processes, before you evaluate or save:
    gossip.average_parameters()"""

FOR_PYTORCH = f"""\
    from gossip_hvd.torch import ddp
    # In place of the training loader, so that the machines divide the data:
    sampler = ddp.DistributedSampler(data){{drop_last}}
    loader = DataLoader(data, {{batches}})
    # Before the training loop:
    gossip = ddp.attach(model, optimizer)
    # At the start of each epoch:
    sampler.set_epoch(epoch)
{MERGE}"""

FOR_FABRIC = f"""\
    from gossip_hvd.torch import ddp
    # In place of the training loader and its setup_dataloaders:
    sampler = ddp.DistributedSampler(data){{drop_last}}
    loader = DataLoader(data, {{batches}})
    loader = fabric.setup_dataloaders(loader, use_distributed_sampler=False)
    # Before the training loop, after setup:
    gossip = ddp.attach(model, optimizer.optimizer)
    # At the start of each epoch:
    sampler.set_epoch(epoch)
{MERGE}"""

FOR_ACCELERATE = f"""\
    from gossip_hvd.torch.accelerate import MachineSampler, attach
    # In place of the training loader, after Accelerator() and before prepare:
    loader = DataLoader(data, batch_size, sampler=MachineSampler(data))
    # Before the training loop, after prepare:
    gossip = attach(accelerator, model, optimizer)
{MERGE}"""

FOR_ACCELERATE_WITH_SAME_BATCH = f"""\
    from gossip_hvd.torch.accelerate import attach, prepare_divided
    # In place of the training loader and its prepare:
    loader = DataLoader(data, batch_size, shuffle=True)
    loader = prepare_divided(accelerator, loader)
    # Before the training loop, after prepare:
    gossip = attach(accelerator, model, optimizer)
{MERGE}"""

OWN_BATCHES = "batch_size, sampler=sampler"
SAME_BATCH = "batch_sampler=sampler.batches(batch_size)"
"""The loader's arguments without and with ``run --same-batch``."""


def stop_program(why: str) -> NoReturn:
    """Print why the program cannot train, tell ``run`` not to restart it, and exit with code 2."""
    messages.show(why)
    if folder := current_run():
        first_sentence = why.partition(". ")[0].rstrip(".")
        with suppress(OSError):
            folder.write(REFUSED, f"{first_sentence}.")
    raise SystemExit(2)


def stop_unattached(optimizer: str, lines: str = "") -> NoReturn:
    """Stop the program before the first step of an optimizer, which is named as given."""
    lines = lines or _lines_for_this_loop()
    stop_program(
        f"the program is stopped before the first step of {optimizer}, which would train on this "
        "machine alone. run attaches by itself only to Hugging Face's Trainer and to Lightning. "
        f"Add these lines to the program, and start it in the same way:\n\n{lines}\n"
    )


def _lines_for_this_loop() -> str:
    """Return the advice that fits the library on which a PyTorch training loop is written."""
    same_batch = current_task().get("options", {}).get("same_batch")
    accelerate = sys.modules.get("accelerate.state")
    if accelerate is not None and accelerate.is_initialized():
        return FOR_ACCELERATE_WITH_SAME_BATCH if same_batch else FOR_ACCELERATE
    batches = SAME_BATCH if same_batch else OWN_BATCHES
    drop_last = "  # with drop_last=True, if the loader had it" if same_batch else ""
    callers = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None)]
    uses_fabric = any(name.endswith("fabric.wrappers") for name in callers)
    return (FOR_FABRIC if uses_fabric else FOR_PYTORCH).format(batches=batches, drop_last=drop_last)
