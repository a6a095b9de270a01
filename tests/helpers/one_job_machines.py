"""Runs ``tests/programs/one_job_*.py`` as machines that meet, and reads their reports."""

from __future__ import annotations

import json
import uuid
from importlib.util import find_spec

import pytest
import warm
from launch import PROGRAMS, environment
from machines import Machines

KINDS = {
    "loop": ("torch", "torch"),
    "keras": ("tensorflow", "tensorflow"),
    "accelerate": ("accelerate", "transformers"),
    "transformers": ("transformers", "transformers"),
    "lightning": ("lightning", "lightning"),
}
"""By the kind of script: the package that it needs, and the server of its warm start."""


class Job(Machines):
    """The machines of one kind of script."""

    def __init__(self, kind, folder, **settings):
        package, self._server = KINDS[kind]
        if not find_spec(package):
            pytest.skip(f"{package} is not installed")
        super().__init__(folder, **settings)
        self._program = PROGRAMS / f"one_job_{kind}.py"

    def run(self, name, options=(), **settings):
        """Start the machine "a", which is the first, or another."""
        environ = environment(uuid.uuid4().hex)
        if self._server == "transformers":
            environ |= warm.FOR_TRANSFORMERS
        if name != "a" and not self._started:
            raise ValueError("start the machine a first")
        if name != "a" and self._started[0].process.poll() is None:
            self._started[0].wait_for("gossip_hvd: ")  # It has opened the meeting port.
        command = *warm.python(self._server, {}), self._program, json.dumps(dict(options))
        return self.start(name, *command, environ=environ, **settings)

    def run_both(self, common=(), a=(), b=()):
        return [self.run(name, {**dict(common), **dict(own)}) for name, own in (("a", a), ("b", b))]


def said(machine, kind):
    """The values of a machine's reports of one kind, in order."""
    mark = f"@{kind} {{"
    lines = (line for line in machine.text.splitlines() if line.startswith(mark))
    return [json.loads(line[len(mark) - 1 :]) for line in lines]


def steps_of(machine, kind="step"):
    return [one["step"] for one in said(machine, kind)]


def rows_of(machine, steps):
    return [row for one in said(machine, "step") if one["step"] in steps for row in one["rows"]]


def assert_one_model(*machines):
    """All have ended well, after the same step and with the same weights."""
    ends = [(said(one.ends(), "end"), steps_of(one)[-1:]) for one in machines]
    assert ends[0][0], machines[0].text
    assert ends == ends[:1] * len(machines), "\n".join(one.text for one in machines)
