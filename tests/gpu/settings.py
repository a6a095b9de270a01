"""Ordinary GPU settings, each on two machines under ``run`` that have them in different ways.

The first machine sees one GPU, and the second all. What this machine lacks is simulated, and the
row says so; ``settings_program.py`` says how.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from gossip_hvd.anywhere.sockets.secret import new_secret
from gpu.table import Table

LIMIT = 150 * float(os.environ.get("GOSSIP_TESTS_SLOWER", "1"))
"""Seconds for one job."""


class Setting(NamedTuple):
    title: str
    packages: tuple[str, ...]
    gpus: int


SETTINGS = {
    "placement": Setting("device_map, an FP8 base and offloaded weights", (), 2),
    "data_parallel": Setting("DataParallel and auto_find_batch_size", ("transformers",), 2),
    "device_map": Setting('Trainer with device_map="auto" and LoRA', ("transformers", "peft"), 2),
    "qlora": Setting(
        "QLoRA with an 8-bit optimizer; a machine returns",
        ("transformers", "peft", "bitsandbytes"),
        1,
    ),
}


def missing_packages(name: str) -> list[str]:
    return [package for package in SETTINGS[name].packages if not find_spec(package)]


def train(name: str, folder: Path) -> list[str]:
    """Run the job; returns the output of each machine, with its exit code in the last line."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    paths = [f"{Path(__file__).parents[1]}", *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    shared = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(os.path.abspath(path) for path in paths if path),
        "GOSSIP_HVD_SECRET": new_secret(),
        "OMP_NUM_THREADS": "1",
        "HF_HUB_OFFLINE": "1",
    }
    deadline = time.monotonic() + LIMIT
    with ExitStack() as stack:
        started = []
        for machine in (0, 1):
            home = folder / f"{machine}"
            home.mkdir()
            temporary = stack.enter_context(tempfile.TemporaryDirectory())
            environ = shared | {"TMPDIR": temporary, "XDG_CONFIG_HOME": f"{home}"}
            if machine == 0:
                visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0")
                environ["CUDA_VISIBLE_DEVICES"] = visible.split(",")[0]
            run = [sys.executable, "-m", "gossip_hvd", "run", "--meet", address, "--restart", "1"]
            program = [sys.executable, "-m", "gpu.settings_program", name, f"{machine}"]
            output = stack.enter_context((home / "output").open("w"))
            process = subprocess.Popen(
                [*run, "--", *program],
                cwd=home,
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
            stack.callback(_end, process)
            started.append(process)
        while time.monotonic() < deadline and any(one.poll() is None for one in started):
            time.sleep(0.1)
    return [
        f"{(folder / f'{machine}' / 'output').read_text()}\nexit code {process.returncode}"
        for machine, process in enumerate(started)
    ]


def _end(process: subprocess.Popen) -> None:
    process.terminate()  # run then ends its program.
    try:
        process.wait(30)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def has_trained_one_model(outputs: list[str]) -> bool:
    """Whether both machines have ended well, with the same trained weights."""
    results = [[one for one in text.splitlines() if one.startswith("trained ")] for text in outputs]
    ended_well = all(text.endswith("exit code 0") for text in outputs)
    return ended_well and len(results[0]) == 1 and results[0] == results[1]


def check_all(table: Table, gpus: int) -> None:
    for name, setting in SETTINGS.items():
        if missing := missing_packages(name):
            table.row(f"{setting.title}: not run; make setup installs {', '.join(missing)}")
            continue
        with tempfile.TemporaryDirectory() as folder:
            outputs = train(name, Path(folder))
        if not has_trained_one_model(outputs):
            print(*outputs, sep="\n")
        simulated = ", simulated" if gpus < setting.gpus else ""
        table.check(has_trained_one_model(outputs), f"{setting.title}{simulated}")


def gossiping(options):
    """Return a case's options with Crossover-SGD, unless they name a method or a recipe."""
    return options if "recipe" in options else {"method": "crossover", **options}
