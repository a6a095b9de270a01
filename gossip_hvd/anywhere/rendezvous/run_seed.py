"""Gives each rank noise of its own, once the seed of ``run`` has split the data alike on all.

``supervisor/startup.py`` seeds the program before it starts. Generators that the program has seeded
itself are left alone.
"""

from __future__ import annotations

import sys
import zlib

from gossip_hvd.anywhere.rendezvous.run_folder import current_task

STARTUP = "_gossip_hvd_startup"
"""The name of that module in the program."""

LIGHTNING = "gossip_hvd.anywhere.trainers.automatic.lightning"
"""Loaded with a trainer of Lightning, which makes its data only after the machines have met."""


def has_seed_of_run() -> bool:
    """Return whether PyTorch's generator was last seeded by ``run``."""
    torch = sys.modules.get("torch")
    return torch is not None and torch.initial_seed() == current_task().get("seed")


def separate_noise(rank: int) -> None:
    """Seed the generators anew for this data rank; ``--same-batch`` has its own way."""
    task = current_task()
    if task.get("seed") is None or task["options"].get("same_batch"):
        return
    seed = zlib.crc32(f"{task['seed']} {rank}".encode())
    if has_seed_of_run():
        sys.modules["torch"].manual_seed(seed)
    for set_seed in getattr(sys.modules.get(STARTUP), "seeded", {}).values():
        set_seed(seed)


def separate_noise_at_start(rank: int) -> None:
    """Do that when the machines have met, unless a trainer does it later."""
    if LIGHTNING not in sys.modules:
        separate_noise(rank)
