"""A virtual environment: its programs, its pip, and files that record which steps are done."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from console import SetupError, run_logged

ABOUT_PACKAGES = """
import importlib.metadata, json, re
canonical = lambda name: re.sub("[-_.]+", "-", name).lower()
packages = (one.metadata for one in importlib.metadata.distributions())
print(json.dumps({canonical(one["Name"]): one["Version"] for one in packages}))
"""
# Some packages ship files for other versions of Python. As for pip, these are no error.
COMPILE = """
import compileall, os, re, sysconfig
os.chdir(sysconfig.get_path("purelib"))
compileall.compile_dir(".", rx=re.compile("/tests/"), quiet=2, workers=len(os.sched_getaffinity(0)))
"""


@dataclass(frozen=True)
class Environment:
    """A virtual environment, and the set-up's records about it."""

    folder: Path

    @property
    def programs(self) -> Path:
        """The folder of programs."""
        return self.folder / "bin"

    @property
    def python(self) -> Path:
        """The Python interpreter."""
        return self.programs / "python"

    @property
    def records(self) -> Path:
        """The folder of the set-up's records and logs."""
        return self.folder / ".setup"

    @property
    def constraints(self) -> Path:
        """The exact versions that pip may install here."""
        return self.records / "constraints.txt"

    @property
    def packages(self) -> Path:
        """The folder of installed packages."""
        return Path(self.ask("import sysconfig; print(sysconfig.get_path('purelib'))"))

    def ask(self, program: str) -> str:
        """Run a short Python program in the environment; its output, empty if it fails."""
        answer = subprocess.run(
            [f"{self.python}", "-W", "ignore", "-c", program],
            check=False,
            capture_output=True,
            text=True,
        )
        return answer.stdout.strip() if answer.returncode == 0 else ""

    def versions(self) -> dict[str, str]:
        """The version of every installed package, by its name in lower case."""
        return dict(json.loads(self.ask(ABOUT_PACKAGES) or "{}"))

    def pip(self, command: str, *arguments: str, log: str) -> None:
        """Run pip with its output in a log.

        Raises:
            SetupError: pip failed; the text has the cause and the remedy if they are known.
        """
        # mpi4py 4.0 has no wheel. It finds MPI by its compiler, and takes half an hour with -O3.
        path = f"{self.programs}{os.pathsep}{os.environ.get('PATH', os.defpath)}"
        run_logged(
            [f"{self.python}", "-m", "pip", command, "--disable-pip-version-check", *arguments],
            log=self.records / log,
            environment={"CFLAGS": "-O1", **os.environ, "PATH": path},
            progress=lambda text: text.rstrip().rpartition("\n")[2].strip(),
        )

    def install(self, *arguments: str, log: str) -> None:
        """Install packages in the versions of ``constraints``, without their bytecode."""
        options = ("--no-compile", "--constraint", f"{self.constraints}")
        self.pip("install", *options, *arguments, log=log)

    def compile(self) -> None:
        """Write the bytecode of all packages, on all cores; pip would use one."""
        run_logged([f"{self.python}", "-c", COMPILE], self.records / "bytecode.log")

    def run(
        self, command: list[str], log: str, environment: Mapping[str, str], limit: float
    ) -> str:
        """Run a program with its output in a log, and return the output."""
        run_logged(command, self.records / log, environment, limit=limit)
        return (self.records / log).read_text(encoding="utf-8", errors="replace")

    def is_current(self, name: str, key: str) -> bool:
        """Whether a step was last done with exactly this key."""
        return self.record(name) == key

    def record(self, name: str) -> str:
        """The record of a step; empty if it was never done."""
        stamp = self.records / f"{name}.stamp"
        return stamp.read_text(encoding="utf-8") if stamp.exists() else ""

    def write_record(self, name: str, key: str) -> None:
        """Record that a step is done."""
        try:
            self.records.mkdir(parents=True, exist_ok=True)
            (self.records / f"{name}.stamp").write_text(key, encoding="utf-8")
        except OSError as error:
            raise SetupError(
                f"{self.records} cannot be written: {error.strerror}; make room there, or give "
                f"yourself the right to write."
            ) from error


def contents_hash(file: Path) -> str:
    """A file's name and a short hash of its content."""
    return f"{file.name} {hashlib.sha256(file.read_bytes()).hexdigest()[:16]}"
