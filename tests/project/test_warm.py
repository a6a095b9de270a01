"""A rank that starts warm is like one that starts cold, and nothing of it stays behind."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import uuid
from importlib.util import find_spec
from pathlib import Path

import pytest
import warm
from launch import SLOWER, _left, environment, launch

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("torch"), reason="PyTorch is not installed"),
]

DRAWS = """
import json, random, numpy, torch
print(json.dumps([hash("a"), random.random(), numpy.random.rand(), torch.initial_seed()]))
"""

OWNER = """
import os, shutil, subprocess, warm
warm.IMPORTS = {"torch": ("wave",)}
with warm.serving(os.environ) as os.environ[warm.SERVERS]:
    program = "import sys, time; print('wave' in sys.modules, flush=True); time.sleep(600)"
    client = subprocess.Popen([*warm.python("torch", {}), "-c", program], stdout=subprocess.PIPE)
    print(client.stdout.readline().decode(), flush=True)
    shutil.rmtree(os.environ[warm.SERVERS])
    os.kill(os.getpid(), 9)
"""


def test_ranks_differ_in_hashes_and_random_numbers() -> None:
    lines = launch(DRAWS, 3, adapter="torch").out.splitlines()
    hashes, *draws = map(set, zip(*map(json.loads, lines), strict=True))
    assert len(hashes) > 1 or "PYTHONHASHSEED" in os.environ
    assert [len(numbers) for numbers in draws] == [3, 3, 3]


@pytest.mark.extended
@pytest.mark.parametrize("end", ["pass", "sys.exit(7)", "1 / 0", "os.kill(os.getpid(), 15)"])
def test_a_program_begins_and_ends_alike(end: str) -> None:
    seen = "__name__, sys.argv, sys.path[0], os.getcwd(), os.environ['WORD']"
    program = f"import atexit, os, sys\natexit.register(print, {seen})\n{end}"
    options = {"launcher": "python", "adapter": "torch", "environ": {"WORD": "ö"}}
    one, other = (launch(program, 1, "a b", cold=cold, **options) for cold in (False, True))
    assert (one.code, one.out) == (other.code, other.out)
    assert one.err.splitlines()[-1:] == other.err.splitlines()[-1:]


def test_a_child_that_stays_behind_is_found() -> None:
    program = "import os, time\nif not os.fork(): os.closerange(0, 3); time.sleep(600)"
    assert len(launch(program, 1, launcher="python", adapter="torch", patience=0).left) == 1


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_to_the_client_ends_the_rank(number: int) -> None:
    mark = uuid.uuid4().hex
    command = [*warm.python("torch", {}), "-c", "import time; print(flush=True); time.sleep(600)"]
    with subprocess.Popen(command, env=environment(mark), stdout=subprocess.PIPE) as client:
        client.stdout.readline()
        client.send_signal(number)
        assert not _left(mark, 10 * SLOWER)
    assert client.returncode == -number


def test_servers_and_ranks_end_if_the_tests_are_killed() -> None:
    outcome = launch(OWNER, 1, launcher="python", environ={"TMPDIR": "/tmp"})
    assert (outcome.code, outcome.out.strip(), outcome.left) == (-9, "True", ()), outcome.text


def test_without_its_server_a_program_starts_cold(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(warm.SERVERS, f"{tmp_path}")
    outcome = launch("import sys; print(sys.prefix)", 1, launcher="python", adapter="torch")
    assert outcome.out.strip() == sys.prefix
