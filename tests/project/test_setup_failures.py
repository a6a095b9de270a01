"""If a download or a build fails, one sentence names the cause and a remedy."""

from __future__ import annotations

import sys
from pathlib import Path

import failures
import pytest
from failures import explain
from test_setup_prerequisites import setup

NOWHERE = {
    "PIP_CONFIG_FILE": "/dev/null",
    "PIP_FIND_LINKS": "",
    "PIP_NO_CACHE_DIR": "1",
    "PIP_RETRIES": "1",  # pip reports a failed connection only when it retries
    "PIP_INDEX_URL": "https://127.0.0.1:9/simple",
}


@pytest.mark.release
@pytest.mark.slow
def test_no_network_is_one_sentence(tmp_path: Path) -> None:
    done = setup("--python", sys.executable, tmp_path=tmp_path, **NOWHERE)
    assert done.returncode == 1
    assert "make setup: The package index cannot be reached; check the network" in done.stderr
    assert "build-tools.log" in done.stderr


@pytest.mark.release
@pytest.mark.slow
def test_a_proxy_that_refuses_connections_is_named(tmp_path: Path) -> None:
    proxy = "http://127.0.0.1:9"
    done = setup("--python", sys.executable, tmp_path=tmp_path, **NOWHERE, HTTPS_PROXY=proxy)
    assert done.returncode == 1
    assert "make setup: The proxy refused the connection; check HTTPS_PROXY" in done.stderr


@pytest.mark.parametrize(
    ("output", "words"),
    [
        ("OSError: [Errno 28] No space left on device", "The disk is full"),
        ("OSError: [Errno 122] Disk quota exceeded: '/u/.cache'", "Your disk quota is used up"),
        ("ERROR: No matching distribution found for numpy==2.5.5", "no numpy==2.5.5 for this"),
        ("x.cc:3:10: fatal error: mpi.h: No such file or directory", "libopenmpi-dev"),
        ("x.cc:3:10: fatal error: Python.h: No such file or directory", "python3-dev"),
        ("x.cc:3:10: fatal error: nccl.h: No such file or directory", "header nccl.h is missing"),
        ("c++: fatal error: Killed signal terminated program cc1plus", "MAKEFLAGS=-j1"),
        ("CMake 3.28.1 or higher is required.  You are running 3.25.1", "3.28.1 is required"),
        ("SSLCertVerificationError(1, '[SSL: CERTIFICATE_VERIFY_FAILED]')", "PIP_CERT"),
        ("ERROR: ResolutionImpossible: for help visit", "exclude each other"),
        (
            "The conflict is caused by:\n    a 1.0 depends on b<2\n    The user requested b==3\n",
            "exclude each other: a 1.0 depends on b<2, and The user requested b==3;",
        ),
    ],
)
def test_known_causes_have_their_remedy(output: str, words: str, tmp_path: Path) -> None:
    sentence = explain(f"a line before\n{output}\nand one after", tmp_path)
    assert words in sentence
    assert len(sentence.splitlines()) == 1


def test_an_unknown_cause_is_left_to_the_log(tmp_path: Path) -> None:
    assert explain("something else went wrong", tmp_path) == ""


def test_a_full_disk_is_recognised_if_the_output_is_incomplete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failures, "BYTES_OF_A_FULL_DISK", 2**60)
    assert explain("Downloading tor", tmp_path).startswith("The disk is full")
