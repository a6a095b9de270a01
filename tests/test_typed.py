"""Settings and units as people type them, and variables that a platform has set."""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import pytest

from gossip_hvd import __version__
from gossip_hvd.cli import main
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.environment import refuse_other_launchers
from gossip_hvd.quantities import (
    bits_per_second,
    chance_and_time,
    read_rate,
    read_size,
    read_time,
    seconds,
)
from gossip_hvd.settings import PREFIX, VARIABLES, compared, given, refuse_unknown, setting
from gossip_hvd.tools.bare_job import launched
from gossip_hvd.tools.commands.arguments import megabytes, milliseconds


@pytest.mark.parametrize(
    ("name", "texts", "value"),
    [
        ("LOG", ["INFO", " Info\r", '"info"'], "info"),
        ("LOG", ["WARN"], "warning"),
        ("METHOD", ["Gossip-PGA"], "gossip_pga"),
        ("STALL_TIMEOUT", ["600", "600s", "10m", "10 min", "6e2"], 600.0),
        ("STALL_TIMEOUT", ["Never", "inf", "off"], math.inf),
        ("NODES", ["a:1, [::1]:2"], (("a", 1), ("::1", 2))),
        ("MEET", ["Node-A:7", "Node-A:7,"], (("Node-A", 7),)),
        ("MEET", ["a:1 b_c.d.:2", "a:1;b_c.d.:2", "a:1,\nb_c.d.:2"], (("a", 1), ("b_c.d.", 2))),
        ("MEET", ["[fe80::1%eth0]:7"], (("fe80::1%eth0", 7),)),
        ("LISTEN", ["7"], ("", 7)),
        ("LISTEN", ["[::]:7"], ("::", 7)),
        ("OBSERVE", ["~/runs", "$HOME/runs"], "/home/me/runs"),
    ],
)
def test_spellings_of_a_variable(
    name: str, texts: list[str], value: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    for text in texts:
        monkeypatch.setenv(PREFIX + name, text)
        assert setting(name) == value
        assert compared(name) == (text if name == "OBSERVE" else value)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("LISTEN", "70000"),
        ("LISTEN", "*:7"),
        ("MEET", "a.example"),
        ("MEET", "a.example:40001:29500"),
        ("MEET", "a 29500"),
        ("MEET", "a:0"),
        ("MEET", "a:70000"),
        ("MEET", "fd00::7"),
        ("MEET", "<host>:7"),
        ("MEET", ":7"),
        ("MEET", "tcp://a:7"),
        ("MEET", "root@a:7"),
        ("MEET", "a:7/path"),
        ("MEET", ","),
        ("ANNOUNCE", "a:1,b:2"),
    ],
)
def test_what_cannot_be_an_address_is_refused_with_the_right_form(name: str, text: str) -> None:
    form = "such as .*29500.* only a host, a colon and a port"
    with pytest.raises(ConfigError, match=f"{PREFIX}{name}=.* {form}"):
        setting(name, environ={PREFIX + name: text})


def test_an_empty_variable_is_not_set(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, variable in VARIABLES.items():
        monkeypatch.setenv(PREFIX + name, "")
        assert (setting(name), given(name)) == (variable.default, False)


@pytest.mark.parametrize(
    ("read", "texts", "value"),
    [
        (bits_per_second, "25Gbps|25 Gb/s|25GBIT|25GbE|25G|25000Mbit/s|3.125GB/s", 25e9),
        (seconds, "30us|30 µs|0.03MS|3e-5s|30000ns", 3e-5),
        (megabytes, "350|350MB|350 mb|0.35GB|3.5e2|350000000B", 350),
        (megabytes, "1GiB|1024MiB", 1073.741824),
        (milliseconds, "120|120ms|0.12 s", 120),
        (chance_and_time, "5%, 100ms|0.05,0.1s", (0.05, 0.1)),
    ],
)
def test_spellings_of_a_quantity(read: Callable[[str], object], texts: str, value: object) -> None:
    assert {read(text) for text in texts.split("|")} == {value}


@pytest.mark.parametrize(
    ("read", "text"),
    [
        (read_rate, "25"),
        (read_rate, "25GB"),
        (read_rate, "25GBPS"),
        (read_size, "350M"),
        (read_time, "1,500s"),
    ],
)
def test_a_text_with_two_meanings_is_refused(read: Callable[[str], float], text: str) -> None:
    with pytest.raises(ValueError, match="expected a"):
        read(text)


@pytest.mark.parametrize(
    "given",
    ["WORLD_SIZE=1", "PMIX_RANK=0", "PMI_SIZE=1", "SLURM_STEP_NUM_TASKS=4 SLURM_PTY_PORT=9"],
)
def test_a_shell_in_a_pod_or_an_allocation_is_no_rank(
    given: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for one in given.split():
        monkeypatch.setenv(*one.split("="))
    assert not launched()


@pytest.mark.parametrize(
    ("name", "launcher"), [("PMI_SIZE", "MPICH"), ("SLURM_STEP_NUM_TASKS", "srun")]
)
def test_several_jobs_of_one_rank_are_refused(
    name: str, launcher: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(name, "2")
    assert launched()
    refuse_other_launchers(2)
    with pytest.raises(ConfigError, match=f"{name}=2, .* {launcher}"):
        refuse_other_launchers(1)


@pytest.mark.parametrize(
    ("tasks", "machines", "says"),
    [(2, 2, ""), (3, 3, "Set GOSSIP_HVD_MACHINES=3"), (2, 1, "srun without --mpi=pmix")],
)
def test_tasks_of_srun_may_meet_if_each_is_one_of_the_machines(
    tasks: int, machines: int, says: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(PREFIX + "MEET", "a:1")
    monkeypatch.setenv("SLURM_STEP_NUM_NODES", f"{machines}")
    for name in ("SLURM_STEP_NUM_TASKS", "PMI_SIZE"):
        monkeypatch.setenv(name, f"{tasks}")
    assert launched() == bool(says)
    with pytest.raises(ConfigError, match=says) if says else nullcontext():
        refuse_other_launchers(1)


@pytest.mark.parametrize(("module", "says"), [("ray", "TorchTrainer"), ("spark", "use_mpi=True")])
def test_workers_of_ray_and_spark_are_told_their_own_way(
    module: str, says: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOROVOD_SIZE", "2")
    monkeypatch.setitem(sys.modules, f"horovod.{module}", None)
    with pytest.raises(ConfigError, match=says):
        refuse_other_launchers(1)


def test_a_service_of_our_name_is_no_misspelt_setting() -> None:
    service = {PREFIX + name: "1" for name in ("SERVICE_HOST", "PORT", "PORT_22_TCP_ADDR")}
    refuse_unknown({"KUBERNETES_SERVICE_HOST": "a", **service})
    with pytest.raises(ConfigError, match="SERVICE_HOST"):
        refuse_unknown(service)


def test_the_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"gossip_hvd {__version__}\n"


@pytest.mark.prose
def test_the_manual_lists_every_variable_with_its_default() -> None:
    page = (Path(__file__).parents[1] / "docs/reference/clusters.md").read_text(encoding="utf-8")
    listed = dict(re.findall(rf"^\| `{PREFIX}(\w+)` \| (.*?) \|", page, re.MULTILINE))
    assert listed.keys() == VARIABLES.keys()
    for name, text in listed.items():
        assert VARIABLES[name].default == (None if text == "–" else VARIABLES[name].parse(text))


@pytest.mark.parametrize(
    "words",
    [
        *(f"--model-mb {size}" for size in ("7B", "1.5b", "405B", "350M", "7bn", "1T")),
        "--compute-ms 120m",
        "--bandwidth 1gbit --latency 5m",
    ],
)
def test_an_ambiguous_argument_is_named(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["plan", "--model-mb", "35", "--compute-ms", "100", *words.split()]) == 2
    assert "is ambiguous" in capsys.readouterr().err


def test_m_means_minutes_only_in_a_timeout() -> None:
    assert setting("STALL_TIMEOUT", environ={f"{PREFIX}STALL_TIMEOUT": "5m"}) == 300
    with pytest.raises(ConfigError, match="is ambiguous"):
        seconds("50m")
