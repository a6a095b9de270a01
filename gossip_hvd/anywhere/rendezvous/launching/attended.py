"""A program, here or on another host, that ends when its starter ends, also by SIGKILL.

A killed process can tell nobody. So a small shell waits on a pipe that only the starter holds, and
gives the attendant the order to end when the pipe closes. If the starter's whole host is lost, this
shell is lost too: no order comes, and programs on other hosts go on.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from gossip_hvd.anywhere.rendezvous.launching import attendant

READ_AND_RUN = ("-I", "-S", "-c", "import json, sys; exec(json.loads(sys.stdin.readline()))")
"""Arguments of Python. All else comes as input, which no login shell reads and no ``ps`` shows."""

IGNORED = " ".join(["HUP INT TERM QUIT", *(f"{one:d}" for one in attendant.WARNING_SIGNALS)])

MESSENGER = ("/bin/sh", "-c", f"trap '' {IGNORED}; /bin/cat; echo {attendant.END}")
"""Passes orders on, and adds the last one."""


def attendant_command(ssh: Sequence[str]) -> list[str]:
    """The command that starts an attendant: through this call of ssh, or here if it is empty."""
    if not ssh:
        return [sys.executable, *READ_AND_RUN]
    paths = [f"PATH={Path(sys.executable).parent}:{os.environ.get('PATH', os.defpath)}"]
    if libraries := os.environ.get("LD_LIBRARY_PATH"):
        paths.append(f"LD_LIBRARY_PATH={libraries}")
    return [*ssh, f"exec env {shlex.join([*paths, 'python3', *READ_AND_RUN])}"]


def attendant_input(variables: Mapping[str, str], **task: object) -> bytes:
    """The first two lines for that command: the attendant's text and its task."""
    text = Path(attendant.__file__).read_text(encoding="utf-8")
    task |= {"variables": dict(variables), "folder": os.getcwd()}
    return f"{json.dumps(text)}\n{json.dumps(task)}\n".encode()


class Attended:
    """A running program; at the end of a ``with`` none of its processes is left.

    It has a session of its own, so a terminal's Ctrl-C reaches neither it nor its ssh.

    Args:
        command: the program and its arguments.
        variables: its environment; on another host they are added to those of a login.
        ssh: the call of ssh up to the host; empty for this machine.
        reads: whether a program on this machine gets our standard input.
        supervised: whether the caller decides about all signals. Otherwise the program ignores
            SIGHUP, and the attendant forwards the SIGINT and SIGTERM that it receives itself.
        output: ``stdout`` and ``stderr``, as for ``subprocess.Popen``.

    Attributes:
        process: has the program's output and its exit code, 128 + n after signal n.
    """

    def __init__(
        self,
        command: Sequence[str],
        variables: Mapping[str, str],
        ssh: Sequence[str] = (),
        reads: bool = False,
        supervised: bool = False,
        **output: Any,
    ) -> None:
        shared = os.dup(0) if reads and not ssh and sys.stdin is not None else None
        self.process: subprocess.Popen[bytes] = subprocess.Popen(
            attendant_command(ssh),
            env=None if ssh else variables,
            stdin=subprocess.PIPE,
            pass_fds=() if shared is None else [shared],
            start_new_session=True,
            **output,
        )
        if shared is not None:
            os.close(shared)
        assert self.process.stdin is not None
        with self.process.stdin as orders:
            self._messenger = subprocess.Popen(
                MESSENGER,
                stdin=subprocess.PIPE,
                stdout=orders,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        assert self._messenger.stdin is not None
        self._orders = self._messenger.stdin
        task = {"command": command, "remote": bool(ssh), "input": shared, "supervised": supervised}
        self._order(attendant_input(variables, **task))

    def signal(self, number: int) -> None:
        """Send a signal to the program; SIGKILL goes to all its processes."""
        self._order(b"%d\n" % number)

    def end(self) -> None:
        """Order SIGTERM, and SIGKILL some seconds later; does not wait."""
        with suppress(OSError):
            self._orders.close()

    def close(self) -> None:
        """End the program and wait for it; a host that does not answer is given up."""
        self.end()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(3 * attendant.PATIENCE)
        for process in (self.process, self._messenger):
            with process:
                process.kill()

    def __enter__(self) -> Attended:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _order(self, lines: bytes) -> None:
        with suppress(OSError, ValueError):  # The program has ended.
            self._orders.write(lines)
            self._orders.flush()
