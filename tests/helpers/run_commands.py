"""Starts ``gossip_hvd run``, ``status`` and ``stop`` as on machines with folders of their own."""

from __future__ import annotations

import atexit
import contextlib
import io
import json
import shutil
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

from launch import SLOWER
from machines import Machines

from gossip_hvd.cli import main

RUN = (sys.executable, "-m", "gossip_hvd", "run")


class RunMachines(Machines):
    """Machines whose home folder and temporary files are in their own folders."""

    def __init__(self, *args, **settings):
        super().__init__(*args, **settings)
        self._links = tempfile.mkdtemp()
        atexit.register(shutil.rmtree, self._links, ignore_errors=True)

    def variables(self, name):
        (temporary := self._folder / name / "tmp").mkdir(parents=True, exist_ok=True)
        short = Path(self._links, name)  # The path of a Unix socket has 107 bytes at most.
        if not short.exists():
            short.symlink_to(temporary)
        return {"TMPDIR": f"{short}", "XDG_CONFIG_HOME": f"{self._folder / name / 'config'}"}

    def run(self, name, *words, environ=None, **settings):
        environ = self.variables(name) | (environ or {})
        return self.start(name, *RUN, *words, environ=environ, **settings)

    def type(self, name, *words):
        """Run a command that ends by itself, in this process; returns its exit code and output."""
        text = io.StringIO()
        with (
            mock.patch.object(tempfile, "tempdir", self.variables(name)["TMPDIR"]),
            contextlib.redirect_stdout(text),
            contextlib.redirect_stderr(text),
        ):
            return main(words), text.getvalue()

    def status(self, name, until, limit=60):
        """Return the first result of ``status --json`` for which ``until`` is true."""
        deadline = time.monotonic() + limit * SLOWER
        while True:
            code, text = self.type(name, "status", "--json")
            if not code and until(status := json.loads(text)):
                return status
            assert time.monotonic() < deadline, text
            time.sleep(0.2)
