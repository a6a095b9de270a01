"""Refuses machines that would save into one folder, and so destroy each other's checkpoints."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from gossip_hvd.anywhere.supervisor.unattached import stop_program
from gossip_hvd.anywhere.trainers.automatic.training import is_first_local_rank
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values

WHAT = "the output folders"


def require_own_folders(folders: Iterable[str | Path]) -> None:
    """Stop the program on all machines if one finds another's file there; all ranks must call."""
    current = session.current()
    if current.roster.is_joining:
        return
    own = [Path(one).absolute() for one in folders if "://" not in f"{one}"]
    own, name = own if is_first_local_rank() else [], f".gossip_hvd_probe_{secrets.token_hex(8)}"
    try:
        for folder in own:
            with suppress(OSError):
                folder.mkdir(parents=True, exist_ok=True)
                (folder / name).touch()
        with current.patient():  # Another machine may prepare its data for longer.
            probes = gather_values(current.world, [name, socket.gethostname()], WHAT)
        shared = [
            f"two machines, {socket.gethostname()} and {host}, save into the same folder, {folder}"
            for folder in own
            for theirs, host in probes
            if theirs != name and (folder / theirs).exists()
        ]
        found = [text for texts in gather_values(current.world, shared, WHAT) for text in texts]
    finally:
        for folder in own:
            with suppress(OSError):
                (folder / name).unlink()
    if found:
        stop_program(
            f"{found[0]}. Every machine writes and deletes its own checkpoints, so they would "
            "destroy each other's. Give each machine an output folder of its own "
            '(docs/reference/clusters.md, "Slurm").'
        )
