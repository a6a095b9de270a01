"""Finds the secret of a job that ``run`` starts; it is never on a command line.

It comes from ``--secret-file``, from ``GOSSIP_HVD_SECRET``, or from the file in which this machine
has saved it for the same meeting address. Otherwise the first machine makes one, and the others ask
for it. It is shown only on a terminal, so that it does not end up in logs.
"""

from __future__ import annotations

import getpass
import os
import re
import socket
import sys
import time
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from gossip_hvd import messages
from gossip_hvd.anywhere.sockets.channel import Address, Endpoint
from gossip_hvd.anywhere.sockets.secret import new_secret
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.environment import slurm_tasks_meet
from gossip_hvd.settings import PREFIX, SHORTEST_SECRET, given, setting
from gossip_hvd.transport.interfaces import address_towards
from gossip_hvd.whole_files import write_whole

PROBE_TIMEOUT = 2.0
"""Seconds in which a machine that waits at the meeting address accepts a connection."""

SHARED_HOME_TIMEOUT = 75.0
"""Seconds in which a task of srun sees the first task's secret; NFS caches lookups for 60."""

LONGEST_FILE = 4096


class Secret(NamedTuple):
    """A secret, and its source as a message names it; ``was_typed`` if it is not saved yet."""

    text: str
    source: str
    was_typed: bool = False


def find_secret(file: Path | None, command: str) -> Secret:
    """Return the secret of the job at ``GOSSIP_HVD_MEET``.

    Args:
        file: that of ``--secret-file``.
        command: what the user is to type on the other machines, if a secret is made.

    Raises:
        ConfigError: if there is none and none can be asked for, or if it is too short.
    """
    if file is not None:
        return _read(file)
    if given("SECRET"):
        return Secret(setting("SECRET"), f"{PREFIX}SECRET")
    address = setting("MEET")[0]
    if slurm_tasks_meet() and not sys.stderr.isatty() and not _is_own(address[0]):
        _wait_until_saved()
    if (saved := saved_path()).exists():
        return _read(saved)
    is_taken = _accepts_calls(address)
    has_terminal = bool(sys.stdin and sys.stdin.isatty())
    if setting("MACHINES") == 1:
        return Secret(new_secret(), "this command")
    if is_taken or not _is_own(address[0]):
        if has_terminal and (typed := _ask(may_be_first=not is_taken)):
            return Secret(typed, "what you have pasted", was_typed=True)
        if not has_terminal and (is_taken or not given("LISTEN")):
            raise ConfigError(
                f"this machine has no secret for {Endpoint(*address)}, and no terminal on which to "
                "ask for it. Copy the first machine's secret into a file, and name that with "
                f"--secret-file; or set {PREFIX}SECRET. On the first machine, "
                "`gossip_hvd secret > FILE` makes one."
            )
    return _make(command)


def saved_path() -> Path:
    """Return the file in which this user keeps the secret for the first meeting address."""
    home = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"))
    host, port = setting("MEET")[0]
    return home / "gossip_hvd" / "secrets" / re.sub(r"[^\w.-]", "_", f"{host}-{port}")


def save(text: str) -> Path | None:
    """Keep a secret for the next run at this address, readable by the user only; None if not."""
    path = saved_path()
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(path, f"{text}\n")
    except OSError as error:
        messages.show(f"the secret cannot be saved in {path}: {error.strerror}.")
        return None
    return path


def _wait_until_saved() -> None:
    """Give the first machine time to save its secret, since a cluster shares the home folder."""
    deadline = time.monotonic() + SHARED_HOME_TIMEOUT
    while time.monotonic() < deadline:
        with suppress(OSError):
            if saved_path().stat().st_size:
                return
        time.sleep(0.2)


def _make(command: str) -> Secret:
    text = new_secret()
    is_shown = sys.stderr.isatty()
    if (path := save(text)) is None and not is_shown:
        raise ConfigError(
            "a new secret can be neither saved nor shown. Make one with `gossip_hvd secret`, and "
            f"give it to all machines by --secret-file or {PREFIX}SECRET."
        )
    how = "Copy that file to the other machines, and add --secret-file FILE to their commands."
    if slurm_tasks_meet() and not is_shown:
        messages.show(f"this task has made a secret in {path}, where srun's others read it.")
        return Secret(text, f"{path}")
    if is_shown:
        how = f"When it asks for the secret, paste this one:\n\n    {text}\n"
    where = f", in {path}" if path else ""
    messages.show(
        f"this machine has made a secret for the job{where}. On each of the other machines, "
        f"type:\n\n    {command}\n\n{how}"
    )
    return Secret(text, f"{path or 'this command'}")


def _read(path: Path) -> Secret:
    try:
        with path.open(encoding="utf-8-sig") as file:
            text = file.read(LONGEST_FILE).strip()
    except (OSError, UnicodeError) as error:
        why = getattr(error, "strerror", None) or "it is not text in UTF-8"
        raise ConfigError(f"the secret cannot be read from {path}: {why}.") from None
    if len(text) < SHORTEST_SECRET or "\n" in text or "\0" in text:
        raise ConfigError(
            f"{path} holds no secret: expected one line of at least {SHORTEST_SECRET} characters, "
            "as from `gossip_hvd secret`."
        )
    return Secret(text, f"{path}")


def _ask(*, may_be_first: bool) -> str:
    """Return the secret that the user pastes; empty if this is the first machine."""
    prompt = "Paste the secret that the first machine has printed (it is not shown)"
    prompt += ", or press Enter if this is the first machine: " if may_be_first else ": "
    while True:
        try:
            text = getpass.getpass(prompt).strip()
        except EOFError:
            raise ConfigError("no secret was given.") from None
        if len(text) >= SHORTEST_SECRET or (may_be_first and not text):
            return text
        messages.show(f"a secret has at least {SHORTEST_SECRET} characters. Try again.")


def _accepts_calls(address: Address) -> bool:
    with suppress(OSError, UnicodeError), socket.create_connection(address, PROBE_TIMEOUT):
        return True
    return False


def _is_own(host: str) -> bool:
    """Return whether a name leads to one of this machine's interfaces."""
    with suppress(OSError, UnicodeError):
        found = [f"{row[4][0]}" for row in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
        return any(ip_address(one).is_loopback or address_towards(one) == one for one in found)
    return False
