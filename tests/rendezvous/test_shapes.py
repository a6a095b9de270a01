"""Machines behind firewalls and NAT meet and train; these tests need root, nft and tcpdump."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time

import pytest
from launch import PROGRAMS, ROOT
from machines import Machines, torchrun

from benchmarks.testbed.nat import PORT, Internet

pytestmark = [pytest.mark.links, pytest.mark.slow]

JOB = PROGRAMS / "meeting_job.py"


@pytest.mark.parametrize("shape", ["open", "firewall", "nat", "mapped"])
def test_two_machines_of_different_sizes_train(shape, tmp_path):
    with Internet(shape) as net:
        settings = {"MEET": f"a:{PORT}"}
        if shape == "mapped":
            settings = {"MEET": f"{net.public('a')}:40001", "LISTEN": f"{PORT}"}
        with Machines(tmp_path, net, **settings) as machines:
            b = machines.start("b", *torchrun(1), JOB, "{}")
            a = machines.start("a", *torchrun(2), JOB, "{}")
            ends = a.ends().lines("ends") + b.ends().lines("ends")
            assert ends == ends[:1] * 3


def test_the_manuals_page_leads_from_two_containers_to_a_trained_model(tmp_path):
    page = (ROOT / "docs/reference/meeting.md").read_text(encoding="utf-8")
    script = (
        (ROOT / "docs/reference/from-ddp.md").read_text(encoding="utf-8").split("## A whole script")
    )
    (tmp_path / "train.py").write_text(re.findall(r"(?s)```python\n(.*?)```", script[1])[0])
    variables, *commands = re.findall(r"(?s)```sh\n(.*?)```", page.split("## Without `run`")[1])
    commands.append(re.findall(r"(?s)```sh\n(.*?)```", script[1])[0])
    settings = dict(re.findall(r"export GOSSIP_HVD_(\w+)=(\S+)", variables.replace(".example", "")))
    with Internet("mapped") as net, Machines(tmp_path, net, **settings) as machines:
        script = "\n".join(["set -e", "cp ../train.py .", *commands])
        both = [machines.start(name, "sh", "-c", script) for name in "ba"]
        for name, one in zip("ba", both, strict=True):
            (accuracy,) = re.findall(r"(?m)^accuracy ([\d.]+)$", one.ends(limit=120).text)
            assert float(accuracy) > 0.9
            assert "A round trip takes" in one.text
            assert "A pair alone" not in one.text, "there are no other pairs"
            assert {"link.json", "model.pt", "run1"} < {*os.listdir(tmp_path / name)}
    with Machines(tmp_path, MEET="") as machines:
        (line,) = machines.start("alone", sys.executable, "../train.py").ends().lines("accuracy")
        assert float(line.split()[1]) > 0.9


def launch_on(net, machines, folder, program, *arguments):
    """Run ``launch`` on the router between the hosts, with an ssh that enters their namespaces."""
    cases = "".join(
        f'{host}) exec {shlex.join(net.command(host, ["sh", "-c"]))} "$2";;\n' for host in net.hosts
    )
    (folder / "ssh").write_text(
        f"#!/bin/sh\nwhile [ $# -gt 2 ]; do shift; done\ncase $1 in\n{cases}esac\n"
    )
    (folder / "ssh").chmod(0o755)
    command = (
        sys.executable,
        "-m",
        "gossip_hvd",
        "launch",
        *arguments,
        sys.executable,
        "-c",
        program,
    )
    return machines.start("core", *command, environ={"PATH": f"{folder}:{os.environ['PATH']}"})


ARRIVES = """
import os
from gossip_hvd.anywhere.rendezvous.arrival import arrive
from gossip_hvd.anywhere.sockets.communicator import Network
alone = Network.alone()
os.write(1, b"arrives\\n")
arrive(alone, alone.COMM_WORLD, "continue")
os.write(1, b"trains\\n")
"""

SUMS = """
import os, torch, gossip_hvd.torch as hvd
hvd.init()
os.write(1, f"sum {hvd.allreduce(torch.ones(1), op=hvd.Sum).item()}\\n".encode())
"""


@pytest.mark.parametrize(("shape", "hosts"), [("firewall", "a,b"), ("three", "a,b,c")])
def test_launch_ends_a_job_that_cannot_connect_within_30_seconds(shape, hosts, tmp_path):
    """No node trains alone or is restarted, although the launcher cannot reach the ports either."""
    with Internet(shape) as net, Machines(tmp_path, net, MEET="", LOSS_PATIENCE="5") as machines:
        job = launch_on(net, machines, tmp_path, ARRIVES, "--restart", "1", "--hosts", hosts)
        job.wait_for("arrives\n" * len(net.hosts))
        began = time.monotonic()
        last = job.ends(well=False).text.splitlines()[-1]
        assert time.monotonic() - began < 30
        pair = [part for one in hosts.split(",")[-2:] for part in (f"({one})", f"{one}:2")]
        assert all(part in last for part in ("cannot connect", "--port", *pair)), job.text
        assert (len(job.lines("arrives")), job.lines("trains")) == (len(net.hosts), [])


@pytest.mark.parametrize(("shape", "hosts"), [("firewall", "a:2,b:1"), ("nat", "b:1,a:2")])
def test_launch_needs_one_port_for_hosts_of_different_sizes(shape, hosts, tmp_path):
    with Internet(shape) as net, Machines(tmp_path, net, MEET="") as machines:
        job = launch_on(net, machines, tmp_path, SUMS, "--port", PORT, "--hosts", hosts)
        assert job.ends().lines("sum") == ["sum 3.0"] * 3


@pytest.mark.parametrize("vanishes", [False, True])
def test_the_public_machine_returns_to_one_behind_nat(vanishes, tmp_path):
    """If its host vanishes, nothing confirms its end, so the other must be node 0 to go on."""
    program = sys.executable, JOB, json.dumps({"recipe": "sparse", "until_return": True})
    settings = {"MEET": f"a:{PORT}", "ON_NODE_LOSS": "continue"}
    with Internet("nat") as net, Machines(tmp_path, net, **settings) as machines:
        a, b = machines.start("a", *program, NODE=f"{vanishes:d}"), machines.start("b", *program)
        b.wait_for("trains: 2 ranks")
        link = ["ip", "link", "set", "to-a"]
        subprocess.run(net.command("core", [*link, "down" if vanishes else "up"]), check=True)
        a.kill()
        b.wait_for("trains: 1 ranks")
        subprocess.run(net.command("core", [*link, "up"]), check=True)
        again = machines.start("a", *program, NODE=f"{vanishes:d}")
        assert again.ends().lines("ends") == b.ends().lines("ends") != []
        assert again.lines(f"begins: rank {vanishes:d} of 2 at ")


def test_two_machines_behind_nat_end_the_job_within_30_seconds(tmp_path):
    settings = {"MEET": f"a:{PORT}", "MACHINES": "3", "LOSS_PATIENCE": "5"}
    with Internet("three") as net, Machines(tmp_path, net, **settings) as machines:
        every = [machines.start(name, sys.executable, "-m", "gossip_hvd", "bench") for name in "ab"]
        every[1].wait_for("waiting for 1 more of 3 machines (present: a, b)")
        began = time.monotonic()
        every.append(machines.start("c", sys.executable, "-m", "gossip_hvd", "bench"))
        for one in every:
            (line,) = (x for x in one.ends(well=False).lines("gossip") if "cannot connect" in x)
            assert all(part in line for part in ("(b)", "(c)", "192.168.", "203.0.113.", "forward"))
        assert time.monotonic() - began < 30


def test_no_weight_is_in_a_capture_of_the_link(tmp_path):
    """The starting weights are sent as they are. Without TLS, the same search finds them."""
    torch = pytest.importorskip("torch")

    def weights_in_capture(net, folder, prelude=""):
        capture, weights = folder / "capture", folder / "weights"
        folder.mkdir()
        with Machines(folder, net, MEET=f"a:{PORT}") as machines:
            dump = ["tcpdump", "-i", "to-b", "-Z", "root", "-U", "--immediate-mode", "-B", "65536"]
            observer = machines.start("core", *dump, "-w", capture)
            observer.wait_for("listening on")
            program = [sys.executable, "-c", f"{prelude}\n{RUN}", JOB]
            a = machines.start("a", *program, '{"width": 512}', environ={"WEIGHTS": f"{weights}"})
            b = machines.start("b", *program, '{"width": 512, "seed": 1}')
            assert a.ends().lines("ends") == b.ends().lines("ends") != []
            observer.process.send_signal(signal.SIGINT)
            captured = observer.ends() and capture.read_bytes()
        rows = torch.load(weights).numpy()
        assert len(captured) > 10 * rows.nbytes
        assert machines.settings["SECRET"].encode() not in captured
        return sum(row[:2].tobytes() in captured for row in rows)

    without_tls = (
        "from gossip_hvd.anywhere.rendezvous import arrival; arrival.tls_of = lambda _: None"
    )
    with Internet("open") as net:
        assert weights_in_capture(net, tmp_path / "encrypted") == 0
        assert weights_in_capture(net, tmp_path / "plain", prelude=without_tls) > 500


RUN = "import runpy, sys; del sys.argv[0]; runpy.run_path(sys.argv[0])"
