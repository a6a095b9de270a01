"""Uses this package in a stack as a user would: installs it, checks it, trains, and runs tests."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

from bundle import PROJECT, SOURCES, WITHOUT_CACHES
from console import SetupError
from environment import Environment
from stacks import Stack

VARIABLES = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMP_NUM_THREADS": "1",
    "TF_CPP_MIN_LOG_LEVEL": "3",
    "PYTHONNOUSERSITE": "1",
}
OF_THE_CALLER = ("PYTHONPATH", "PYTHONDONTWRITEBYTECODE", "OPAL_PREFIX", "TF_USE_LEGACY_KERAS")
LIMIT = 3600.0
ACCURACY = 85.0
"""Per cent that both scripts exceed."""

FEW = {
    "numpy": ("tests/test_minimum_versions.py", "tests/buffer/test_mixing.py"),
    "torch": (
        "tests/collectives/test_group.py",
        "tests/adapters/torch/test_torch_training.py",
        "tests/adapters/torch/test_torch_checkpoint.py",
    ),
    "keras": ("tests/adapters/tensorflow/test_keras_training.py", "-k", "not keras-torch"),
}
"""What runs in a stack that has the package, without slow tests, and each in a process of its own:
PyPI's TensorFlow may crash if it is imported after a Horovod built for conda-forge's PyTorch."""


@dataclass
class Trial:
    """What has happened in one stack; a step that was not reached is empty."""

    name: str
    date: str = field(default_factory=lambda: time.strftime("%Y-%m-%d"))
    versions: dict[str, str] = field(default_factory=dict)
    installed: str = ""
    check: str = ""
    script: str = ""
    tests: str = ""
    failed: list[str] = field(default_factory=list)


def try_out(stack: Stack, environment: Environment, tests: str, source: str = "") -> Trial:
    """Install this package into a stack and use it there.

    Args:
        stack: its description.
        environment: where it was made.
        tests: ``none``, ``few``, ``quick`` (those not marked ``slow``) or ``all``.
        source: a wheel or a URL for pip to install; by default this checkout.
    """
    trial = Trial(stack.name)
    variables = {name: value for name, value in os.environ.items() if name not in OF_THE_CALLER}
    variables |= VARIABLES | ({"TF_USE_LEGACY_KERAS": "1"} if stack.legacy_keras else {})
    variables["PATH"] = f"{environment.programs}{os.pathsep}{os.environ.get('PATH', os.defpath)}"
    with tempfile.TemporaryDirectory() as folder:
        user = User(environment, variables, Path(folder), trial)
        steps = {
            "installed": lambda: user.install(source),
            "check": user.check,
            "script": lambda: user.train(stack),
            "tests": lambda: user.test(tests),
        }
        for name, step in steps.items():
            try:
                outcome = step()
            except SetupError as error:
                outcome = f"FAILED: {error}"
                trial.failed.append(name)
            setattr(trial, name, outcome)
            print(f"{stack.name}: {name}: {outcome}", flush=True)
            if "installed" in trial.failed:
                break
    if stack.legacy_keras:
        trial.versions["keras"] = f"tf-keras {trial.versions.get('tf-keras')}"
    return trial


@dataclass
class User:
    """Runs commands in a stack, from an empty folder. A step returns a few words, or raises."""

    environment: Environment
    variables: dict[str, str]
    folder: Path
    trial: Trial

    def run(self, log: str, *command: object, where: Path | None = None, fail: bool = True) -> str:
        """Run a command; returns its output, and keeps both streams in a log."""
        try:
            done = subprocess.run(
                [f"{word}" for word in command],
                capture_output=True,
                text=True,
                errors="replace",
                stdin=subprocess.DEVNULL,
                env=self.variables,
                cwd=where or self.folder,
                timeout=LIMIT,
            )
        except subprocess.TimeoutExpired:
            raise SetupError(f"not done after {LIMIT:.0f} s") from None
        file = self.environment.records / f"{log}.log"
        file.write_text(done.stdout + done.stderr, encoding="utf-8")
        if done.returncode:
            print(f"{(done.stdout + done.stderr)[-6000:]}\nAll of it is in {file}", flush=True)
            if fail:
                raise SetupError(f"exit code {done.returncode}")
        return done.stdout

    def versions(self) -> dict[str, str]:
        """All installed packages."""
        listed = json.loads(self.run("list", "pip", "list", "--format=json"))
        return {one["name"].lower().replace("_", "-"): one["version"] for one in listed}

    def install(self, source: str) -> str:
        """``pip install``, after removing what an earlier trial has added; nothing may change."""
        if earlier := self.environment.record("added").split():
            self.run("uninstall", "pip", "uninstall", "--yes", *earlier)
        before = self.versions()
        copy = self.folder / "source"  # A build leaves files behind.
        shutil.copytree(PROJECT / "gossip_hvd", copy / "gossip_hvd", ignore=WITHOUT_CACHES)
        for name in SOURCES:
            shutil.copy(PROJECT / name, copy)
        wanted = source or ".[mpi]", f"numpy=={before['numpy']}"  # As the manual advises.
        self.run("install", "pip", "install", "--no-compile", *wanted, where=copy)
        after = self.trial.versions = self.versions()
        self.environment.write_record("added", " ".join(after.keys() - before.keys()))
        changed = [f"{n} {v} → {after.get(n)}" for n, v in before.items() if after.get(n) != v]
        if changed:
            raise SetupError(", ".join(changed))
        return "nothing"

    def check(self) -> str:
        """The self-test on two ranks."""
        command = ("python", "-m", "gossip_hvd", "info", "--check", "--json")
        try:
            said = json.loads(self.run("check", *command, fail=False))
        except ValueError:
            raise SetupError("no report") from None
        library = re.split(r"[,\n]", said["mpi"]["library"])[0]
        mpi = " ".join(re.sub(r"Version:|\bv(?=\d)", "", library).split())
        self.trial.versions |= {"python": said["python"], "mpi": mpi}
        if failed := [one["name"] for one in said["check"] if one["verdict"] == "FAIL"]:
            raise SetupError("; ".join(failed))
        return f"{sum(one['verdict'] == 'ok' for one in said['check'])} ok"

    def train(self, stack: Stack) -> str:
        """The manual's script on two ranks; without PyTorch, Horovod's example for Keras."""
        script = self.folder / "train.py"
        if stack.torch:
            page = (PROJECT / "docs/guide/first-run.md").read_text(encoding="utf-8")
            script.write_text(page.split("```python\n")[1].partition("```")[0], encoding="utf-8")
        else:
            shutil.copy(PROJECT / "examples" / "migrate" / "keras_after.py", script)
        two_nodes = ("env", "GOSSIP_HVD_NODE_SIZE=1", "mpirun", "--bind-to", "none", "-np", 2)
        said = self.run("script", *two_nodes, "python", script)
        accuracy = min(map(float, re.findall(r"accuracy ([\d.]+) ?%", said)), default=0.0)
        if accuracy < ACCURACY:
            raise SetupError(f"accuracy {accuracy} %")
        return f"{accuracy} %"

    def test(self, tests: str) -> str:
        """The checkout's tests, with the stack's pytest."""
        if tests == "none":
            return ""
        # These tests import the checkout's package, and a build leaves the C loops there.
        self.run("loops", "pip", "wheel", "--no-deps", "--wheel-dir", self.folder, PROJECT)
        workers = ("-n", os.environ.get("WORKERS", "3"), "--dist", "loadscope")
        runs = {name: chosen for name, chosen in FEW.items() if name in self.trial.versions}
        counts: Counter[str] = Counter()
        for name, chosen in (runs if tests == "few" else {tests: workers}).items():
            report = self.folder / f"{name}.xml"
            command = ["python", "-m", "pytest", "-q", "--tb=short", f"--junitxml={report}"]
            command += [] if tests == "all" else ["-m", "not slow"]
            self.run(f"tests-{name}", *command, *chosen, where=PROJECT, fail=False)
            if not report.exists():
                raise SetupError("pytest has crashed")
            found = ElementTree.parse(report).getroot()[0].attrib
            counts.update(
                {key: int(found[key]) for key in ("tests", "failures", "errors", "skipped")}
            )
        failed, skipped = counts["failures"] + counts["errors"], counts["skipped"]
        passed = counts["tests"] - failed - skipped
        words = f"{passed} passed" + f", {skipped} skipped" * bool(skipped)
        if failed or not passed:
            raise SetupError(f"{failed} failed, {words}")
        return words


def table(trials: list[Trial]) -> str:
    """The trials as a table in Markdown."""
    shown = {
        "Python": "python",
        "NumPy": "numpy",
        "mpi4py": "mpi4py",
        "PyTorch": "torch",
        "TensorFlow": "tensorflow-cpu",
        "Keras": "keras",
        "MPI": "mpi",
    }
    head = ["stack", *shown, "`pip install .` replaced", "`info --check`", "script", "tests"]
    rows = [head, ["---"] * len(head)]
    for one in trials:
        versions = [one.versions.get(name, "").partition(".post")[0] for name in shown.values()]
        rows.append([f"`{one.name}`", *versions, one.installed, one.check, one.script, one.tests])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
