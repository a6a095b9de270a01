"""The records, observed runs and measurements that each release has stored still open."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from gossip_hvd.checkpoint import manifest
from gossip_hvd.cli import main
from gossip_hvd.engine.saving import state
from gossip_hvd.failures import record
from gossip_hvd.observe import lines
from released import RELEASES, stored_by


@pytest.mark.extended
@pytest.mark.parametrize("release", RELEASES)
def test_records_are_read(release: str, capsys: pytest.CaptureFixture[str]) -> None:
    with stored_by(release) as folder:
        assert main(["postmortem", f"{folder}/records", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["first"], found["refused"]) == (1, [])


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES[1:])
def test_observed_runs_and_measured_clusters_are_read(
    release: str, capsys: pytest.CaptureFixture[str]
) -> None:
    plan = "plan --model-mb 1 --compute-ms 1 --method none --measured"
    with stored_by(release) as folder:
        assert main(["report", f"{folder}/observed", "--output", f"{folder}"]) == 0
        assert "SlowMo" in (folder / "report.html").read_text()
        assert record.paths_in(folder / "observed") == []
        assert main([*plan.split(), f"{folder}/bench.json"]) == 0
        assert "2 machines of 1 GPU" in capsys.readouterr().out


@pytest.mark.prose
def test_the_table_of_formats_has_todays_versions() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/compatibility.md").read_text()
    formats = {
        "checkpoint": manifest,
        "gossip state": state,
        "record": record,
        "observed run": lines,
    }
    for name, module in formats.items():
        assert f"| {name} | {module.VERSION} |" in page
