"""What all commands have in common: help, refusals, pipes, and JSON that every parser reads."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, NoReturn

import pytest

from gossip_hvd.cli import COMMANDS, main

PLAN = "plan --model-mb 1 --compute-ms 1 --method none"


def strict(text: str) -> Any:
    """Read JSON as most parsers do, which know no NaN and no Infinity."""

    def refuse(name: str) -> NoReturn:
        raise ValueError(name)

    return json.loads(text, parse_constant=refuse)


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command.NAME)
def test_help_explains_every_argument_and_shows_an_example_on_one_line(
    command: Any, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert main([command.NAME, "--help"]) == 0
    assert f"example: {command.EXAMPLE}\n" in capsys.readouterr().out
    parser = argparse.ArgumentParser()
    command.add_arguments(parser)
    assert [action.dest for action in parser._actions if not action.help] == []


@pytest.mark.parametrize(
    "asked",
    [
        f"{PLAN} --model-mb nan",
        f"{PLAN} --compute-ms inf",
        "peers --nodes 0",
        "peers --rounds -1",
        "info --ranks 1",
        "bench --ranks 1",
        "bench --steps -1",
        "bench --json /nowhere/bench.json",
        "report runs --trace -1",
        "simulate --nodes two",
        "simulate --csv /nowhere/curves.csv",
        "simulate --png /",
        "launch --hosts a --ranks 0 true",
    ],
)
def test_what_cannot_be_is_refused_before_anything_begins(
    asked: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(asked.split()) == 2
    said = capsys.readouterr()
    assert "expected" in said.err or "there is no folder" in said.err
    assert not said.out


def test_a_file_that_cannot_be_written_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "rank00000.jsonl").write_text(
        '{"format":"gossip_hvd.run","version":1,"rank":0,"host":"a","nodes":[[0]],"run":1,'
        '"started":0,"clock_error":0}\n'
    )
    assert main(["report", f"{tmp_path}", "--output", "/proc/nowhere"]) == 2
    assert "/proc/nowhere: No such file or directory." in capsys.readouterr().err


def test_a_time_is_read_as_it_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*PLAN.split(), "--latency", "30 µs"]) == 0
    assert "30 µs" in " ".join(capsys.readouterr().out.split())
    assert main([*PLAN.split(), "--latency", "68.4 ms"]) == 0
    assert "68.4 ms" in " ".join(capsys.readouterr().out.split())


def test_json_has_no_infinity(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GOSSIP_HVD_STALL_TIMEOUT", "never")
    monkeypatch.setenv("HOROVOD_STALL_CHECK_TIME_SECONDS", "10")
    assert main(["info", "--json"]) == 0
    settings = strict(capsys.readouterr().out)["settings"]
    assert settings["GOSSIP_HVD_STALL_TIMEOUT"]["value"] == "never"
    warning = settings["GOSSIP_HVD_STALL_WARNING"]
    assert (warning["value"], warning["from"]) == (10.0, "Horovod's")


@pytest.mark.extended
def test_a_narrow_terminal_shows_the_columns_in_several_tables(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    assert main([*PLAN.split(), "--method", "post_local_sgd", "--model-mb", "350"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= 60
    assert len([line for line in lines if line.startswith(" post_local_sgd, blocking")]) == 2
    monkeypatch.delenv("COLUMNS")
    assert main([*PLAN.split(), "--method", "post_local_sgd", "--model-mb", "350"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len([line for line in lines if line.startswith(" post_local_sgd, blocking")]) == 1


@pytest.mark.extended
@pytest.mark.slow
def test_output_may_end_early_and_a_terminal_may_lack_letters() -> None:
    command = [sys.executable, "-m", "gossip_hvd", "peers", "--nodes", "64", "--rounds", "64"]
    ascii_only = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    with subprocess.Popen(
        command,
        env={**os.environ, **ascii_only},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert "; node ? nodes it receives from" in process.stdout.readline()
        process.stdout.close()
        assert process.stderr.read() == ""
        assert process.wait(60) == 1


def test_a_large_model_and_a_fast_link_are_written_in_full(
    capsys: pytest.CaptureFixture[str],
) -> None:
    large = "--nodes 2 --model-mb 12GB --compute-ms 12s --bandwidth 100gbit --latency 999.9us"
    assert main(f"{PLAN} {large}".split()) == 0
    said = " ".join(capsys.readouterr().out.split())
    assert "11750 MB/s and 1000 µs one way; 12000 MB of weights, 12000 ms" in said
    assert "e+" not in said
