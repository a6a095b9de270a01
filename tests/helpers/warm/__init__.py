"""Warm starts: a rank is a fork of a process that has imported its framework already.

Imports take most of a short launch's time. So the real ``mpirun`` starts ``client.py`` in place of
Python, and ``server.py`` forks the rank. Without servers every program starts cold, as a user's.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from itertools import product
from pathlib import Path

HERE = Path(__file__).resolve().parent

SERVERS = "GOSSIP_TESTS_SERVERS"
"""This variable names the folder with the servers' sockets."""

IMPORTS = {
    "torch": (
        *("torch", "torch._dynamo"),
        *("gossip_hvd.torch.horovod_api.names", "gossip_hvd.torch.elastic"),
    ),
    "ddp": ("torch", "torch._dynamo", "torch.distributed.run", "gossip_hvd.torch.ddp"),
    "tensorflow": ("gossip_hvd.keras", "gossip_hvd.tensorflow.api"),
    "keras-torch": ("torch", "gossip_hvd.keras", "tensorflow"),  # Keras imports it to set a seed.
    "transformers": ("torch", "torch._dynamo", "transformers.trainer", "gossip_hvd.torch.ddp"),
    "lightning": ("torch", "torch._dynamo", "lightning.pytorch", "gossip_hvd.torch.ddp"),
}
"""What the servers of each adapter import."""

FOR_TRANSFORMERS = {
    "GOSSIP_TESTS_HIDDEN": "matplotlib pandas scipy sklearn tensorflow keras datasets peft trl"
}
"""The environment of programs that start from the servers of ``transformers``."""

TWINS = (0, 1)
"""An adapter has two servers, so that ranks differ in their hashes of texts and in addresses."""

READ_AT_IMPORT = ("PYTHON", "LD_", "MALLOC_", "OMP_", "CUDA_", "TF_")
"""Variables that begin so would come too late for a fork."""


@contextmanager
def serving(environ: Mapping[str, str]) -> Iterator[str]:
    """Run all servers; yields the value for ``SERVERS``. None imports before it is needed."""
    with tempfile.TemporaryDirectory(prefix="warm-") as folder, ExitStack() as servers:
        for adapter, twin in product(IMPORTS, TWINS):
            backend = {"KERAS_BACKEND": adapter.removeprefix("keras-")}
            if adapter == "transformers":
                backend = FOR_TRANSFORMERS
            with suppress(OSError), socket.socket(socket.AF_UNIX) as door:  # a path may be too long
                door.bind(f"{folder}/{adapter}{twin}")
                door.listen()
                server = subprocess.Popen(
                    [sys.executable, HERE / "server.py", f"{door.fileno()}", *IMPORTS[adapter]],
                    env={**environ, **backend},
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    pass_fds=[door.fileno()],
                    preexec_fn=os.setpgrp,
                )
                servers.enter_context(server)
                servers.callback(server.kill)
        yield folder


def adapter_of(program: Path | str, environ: Mapping[str, str]) -> str | None:
    """The adapter that a program names, given as a file or as its text."""
    text = program.read_text(encoding="utf-8") if isinstance(program, Path) else program
    if "gossip_hvd.keras" in text or "gossip_hvd.tensorflow" in text:
        return "keras-torch" if environ.get("KERAS_BACKEND") == "torch" else "tensorflow"
    return "torch" if "gossip_hvd.torch" in text else None


def python(adapter: str | None, environ: Mapping[str, str]) -> list[str]:
    """The command in place of ``python`` for a file, ``-c`` or ``-m``, with these variables."""
    folder = os.environ.get(SERVERS)
    if not folder or not adapter or any(name.startswith(READ_AT_IMPORT) for name in environ):
        return [sys.executable]
    return [sys.executable, "-IS", f"{HERE / 'client.py'}", f"{folder}/{adapter}"]
