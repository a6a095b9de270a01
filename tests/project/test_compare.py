"""The comparison of two commits really runs two versions of the package."""

import json
import subprocess
import sys

import pytest
from launch import SLOWER

from benchmarks.curve.compare import ROWS, package_of
from benchmarks.curve.points import RUNNERS
from benchmarks.race.launch import ContenderError
from benchmarks.race.saving import ROOT


@pytest.mark.release
@pytest.mark.slow
def test_the_ranks_import_the_package_of_the_checkout(tmp_path):
    pytest.importorskip("torch")
    (tmp_path / "gossip_hvd").mkdir()
    (tmp_path / "gossip_hvd" / "__init__.py").write_text("raise SystemExit('the other version')")
    runs = json.dumps([ROWS["fast"].point.run(RUNNERS["backward"], 0, 1)])
    command = [sys.executable, "-m", "benchmarks.race.programs.curve", "--library", "gossip"]
    command += ["--out", tmp_path, "--runs", runs, "--checkout", tmp_path]
    command += ["--steps", "1", "--bytes", "1", "--compute", "0", "--ranks-per-host", "1"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60 * SLOWER)
    assert done.stderr.splitlines()[-1:] == ["the other version"]


def test_a_version_is_a_checkout_or_a_commit(tmp_path):
    assert package_of(str(ROOT), tmp_path) == ROOT
    with pytest.raises(ContenderError, match="neither a checkout nor a commit"):
        package_of("no such commit", tmp_path)
