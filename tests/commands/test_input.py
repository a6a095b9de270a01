"""Files and values as people save and type them are read right, and secrets are not passed on."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from gossip_hvd.anywhere.rendezvous.launching.hosts import Host, ranks_of, read_hostfile, read_hosts
from gossip_hvd.costs import Speeds
from gossip_hvd.errors import ConfigError, GossipError
from gossip_hvd.failures import memberships
from gossip_hvd.failures.events import Event
from gossip_hvd.failures.record import Record, paths_in, read_record, write_record
from gossip_hvd.failures.redaction import redacted
from gossip_hvd.observe.command import command_line
from gossip_hvd.observe.lines import Lines, path_of
from gossip_hvd.tools.costs.measured import Measured
from gossip_hvd.tools.info.report import settings
from gossip_hvd.tools.report import trace
from gossip_hvd.tools.report.run import read_run
from gossip_hvd.topology import Custom

RECORD = Record(0, 2, "a", 0, "ValueError: größer", 1.0, "computing", "a.py:1", 0.5, 3, 4)
HEAD = {"rank": 0, "host": "a", "nodes": [[0]], "started": 0.0, "clock_error": 0.0}


@pytest.fixture
def hostfile(tmp_path):
    def read(text):
        (tmp_path / "hosts").write_text(text)
        return read_hostfile(tmp_path / "hosts")

    return read


@pytest.mark.parametrize(
    "text",
    [
        "a slots=4\nb slots = 4 max-slots=8 # spare",
        "a max_slots=8 slots=4\n// remark\nb count=4",
        "a max_slots=4\nb max_slots=4",
        "a:4\n\nb:4",
        "a 4\nb\t4",
        "a 4 b 4",
        "a:4,b:4",
        "a*4\nb*4",
        "a\n" * 4 + "b\n" * 4,
        "a\nb\n" * 4,
        "a 4 all.q@a UNDEFINED\nb 4 all.q@b 0,1:0,2",
    ],
)
def test_host_files_of_launchers_and_batch_systems(hostfile, text):
    hosts = hostfile(text)
    assert ([host.name for host in hosts], ranks_of(hosts, None)) == (["a", "b"], 4)


def test_the_ranks_option_beats_what_a_host_has_room_for(hostfile):
    assert ranks_of(hostfile("a\na\na\nb max_slots=8"), 2) == 2
    with pytest.raises(ConfigError, match="say 2 and 4"):
        ranks_of(hostfile("a slots=4"), 2)


def test_several_nodes_may_share_a_host(hostfile):
    assert hostfile("localhost\nlocalhost") == [Host("localhost")] * 2
    assert hostfile("a:2\na:2") == [Host("a", ranks=2)] * 2
    assert hostfile("a a b") == read_hosts("a\na\nb") == [Host("a"), Host("a"), Host("b")]


def test_a_host_file_may_be_a_pipe_and_name_user_and_port():
    source, target = os.pipe()
    os.write(target, b"a:2 user=me port=2222\n")
    os.close(target)
    assert read_hostfile(Path(f"/dev/fd/{source}")) == [Host("a", "me", 2, ("-p", "2222"))]
    os.close(source)


@pytest.mark.parametrize(
    "line",
    [
        "10.0.0.1 a",
        "a.example.org a",
        "4",
        "a,4",
        "a 0",
        "a slots=four",
        "a:4 slots=2",
        "a gpus=4",
        "slots=4",
        "^a",
        "n[1-4]",
        "-oProxyCommand=x",
    ],
)
@pytest.mark.parametrize("after", ["", "b\n"])
def test_a_line_that_is_no_host_is_named(hostfile, line, after):
    with pytest.raises(ConfigError, match="hosts, line 2, "):
        hostfile(f"# rack\n{line}\n{after}")


def test_a_remark_is_no_host_and_a_file_needs_one(hostfile):
    with pytest.raises(ConfigError, match="line 1, 'a spare': expected one host"):
        hostfile("a spare\nb")
    with pytest.raises(ConfigError, match="found none"):
        hostfile("# nobody\n")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize(("newline", "end"), [("\n", ""), ("\r\n", "\n"), ("\n", "\n\n \n")])
def test_every_text_file_is_read_however_it_was_saved(tmp_path, encoding, newline, end):
    def saved(path, text=None):
        text = (text or path.read_text()).rstrip("\n") + end
        path.write_bytes(text.replace("\n", newline).encode(encoding))
        return path

    hosts = read_hostfile(saved(tmp_path / "hosts", "a slots=4\nb slots=4"))
    assert hosts == [Host("a", ranks=4), Host("b", ranks=4)]

    for events in ([], [Event(1.0, "sent", 1, 1, 1, 1, 8)]):
        path = saved(write_record(tmp_path / "old", RECORD, events))
        assert (read_record(path), list(read_record(path).events)) == (RECORD, events)
    old = path.rename(path.with_name("rank00000.jsonl"))
    assert paths_in(old.parent) == [old]

    change = memberships.Change(1, 5, 1, (1,), (), 2.0)
    memberships.write_change(tmp_path, 0, change)
    saved(tmp_path / "members00000.jsonl")
    assert memberships.read_changes(tmp_path) == (change,)

    lines = Lines(path_of(tmp_path, 0), HEAD)
    lines.write("end")
    lines.close()
    saved(path_of(tmp_path, 0))
    assert read_run(tmp_path).ranks[0].ended

    measured = Measured(4, 2, Speeds.of_link(1e9))
    path = saved(tmp_path / "bench.json", json.dumps({"cluster": measured.plain()}, indent=1))
    assert Measured.read(path) == measured

    assert list(trace._events(saved(tmp_path / "timeline", '[\n{"ph": "B"},'))) == [{"ph": "B"}]


@pytest.mark.parametrize(
    ("name", "read"),
    [
        ("hosts", read_hostfile),
        ("bench.json", Measured.read),
        ("record00000.jsonl", read_record),
        ("rank00000.jsonl", lambda path: read_run(path.parent)),
        ("members00000.jsonl", lambda path: memberships.read_changes(path.parent)),
    ],
)
def test_a_file_that_is_not_in_utf_8_is_named(tmp_path, name, read):
    (tmp_path / name).write_text("{}\n", encoding="utf-16")
    with pytest.raises(GossipError, match=f"{name}: .*text in UTF-8"):
        read(tmp_path / name)


THIRDS = np.full((3, 3), 1 / 3)


@pytest.mark.parametrize("w", [THIRDS.astype("f4"), THIRDS.astype("f4").tolist(), THIRDS.round(6)])
@pytest.mark.parametrize("stochastic", ["doubly", "row", "column"])
def test_rounded_thirds_are_thirds(w, stochastic):
    given = Custom.from_matrix(w, stochastic)
    called = Custom.from_function(lambda *_: np.array(w), stochastic)
    for topology in (given, called):
        np.testing.assert_allclose(topology.matrix(3), THIRDS, rtol=0, atol=2e-16)


@pytest.mark.parametrize("symmetric", [True, False])
def test_a_float32_ring_conserves_the_sum_and_keeps_its_edges(symmetric):
    n = 200
    w = np.roll(np.diag(np.random.default_rng(0).uniform(0.1, 0.4, n)), 1, axis=1)
    w = w + w.T + (0 if symmetric else 0.1) * np.roll(np.eye(n), 1, axis=1)
    w += np.diag(1 - w.sum(axis=1))
    found = np.array(Custom.from_matrix(w.astype("f4")).rule[0])
    np.testing.assert_allclose(found, w, rtol=1e-5, atol=0)
    np.testing.assert_allclose([found.sum(0), found.sum(1)], 1, rtol=0, atol=1e-9)
    assert (found == found.T).all() == symmetric


def test_only_rounding_is_rescaled():
    with pytest.raises(ConfigError, match=r"sums to 0\.999,"):
        Custom.from_matrix(THIRDS.round(3))
    exact = ((0.5 + 1e-10, 0.5), (0.5, 0.5))
    assert Custom.from_matrix(exact).rule == (exact,)


@pytest.mark.parametrize(
    "arguments",
    [
        "+hub.token=S3CR",
        "++hub.token=a S3CR",
        "hub@model.apiKey=S3CR",
        "--set=hub.token=S3CR",
        "--opts|HUB.TOKEN|S3CR",
        "--use-auth-token|--password|S3CR",
        "--api-keys|S3CR|S3CR",
        "--secret-id|S3CR",
        "--db-pass|S3CR",
        "--hf_token_2|S3CR",
        "--env|AWS_ACCESS_KEY_ID=S3CR",
        '--config|{"hub": {"token": "a\\" S3CR"}}',
        "hub={name:a,token:S3CR}",
        "--header|Authorization: Bearer S3CR",
        "-c|login(token='a S3CR')",
        "s3://me:a@S3CR@host",
        "s3://me:a/S3CR@bucket/data",
        "https://S3CR@host/repository",
        "https://host/data?se=1&sig=S3CR",
        "https://host/data?X-Amz-Signature=S3CR",
        "Server=a;Pwd=S3CR;",
        "--notify|https://hooks.slack.com/services/S3CR",
        "--login|hf_" + "S3CR" * 8,
        "--login|from-the-environment-S3CR",
    ],
)
def test_a_command_line_has_no_secret(arguments, monkeypatch):
    monkeypatch.setenv("WANDB_API_KEY", "from-the-environment-S3CR")
    line = command_line(["python", "a.py", *arguments.split("|"), "--lr", "0.1"])
    assert "S3CR" not in line
    assert line.endswith(" --lr 0.1")


@pytest.mark.parametrize(
    "text",
    [
        "python secrets.py 3 --tokenizer gpt2 --max-tokens 5 --key-dim 64 --pad-token-id 0",
        "python a.py --author me --passes 2 https://host:80/a@b model@v2 task-1",
        "KeyError: weight",
        "InvalidTokenError: expired",
    ],
)
def test_other_text_stays(text):
    assert redacted(text) == command_line(text.split()) == text


@pytest.mark.parametrize(
    "why",
    [
        "HTTPError: 401 for url: https://host/a?access_token=S3CR",
        "CalledProcessError: Command '['get', '--token', 'S3CR']' returned 1.",
        "ValueError: bad settings {'password': 'a S3CR'}",
    ],
)
def test_a_record_has_no_secret(tmp_path, why):
    path = write_record(tmp_path, replace(RECORD, why=why), [])
    assert "S3CR" not in path.read_text()
    path.write_text(json.dumps({**json.loads(path.read_text()), "why": why}) + "\n")
    assert "S3CR" not in read_record(path).why
    assert read_record(path).why.startswith(why[:20])


def test_the_report_of_an_earlier_release_s_run_has_no_secret(tmp_path):
    folder = tmp_path / "lr=1,+hub.token=S3CR"
    Lines(path_of(folder, 0), {**HEAD, "command": "python a.py '+hub.token=a S3CR'"}).close()
    run = read_run(folder)
    assert (run.name, run.command) == ("lr=1,+hub.token=...", "python a.py +hub.token=...")


def test_info_has_no_secret(monkeypatch):
    monkeypatch.setenv("GOSSIP_HVD_JOB", "4711")
    monkeypatch.setenv("GOSSIP_HVD_OBSERVE", "runs/hub.token=4711")
    assert "4711" not in json.dumps(settings())
