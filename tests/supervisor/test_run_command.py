"""``run`` checks the machines and looks after its program; these programs import no framework."""

from __future__ import annotations

import argparse
import os
import pty
import re
import select
import signal
import stat
import subprocess
import sys
import time
import uuid
from importlib.util import find_spec

import pytest
from launch import MARK, ROOT, SLOWER, processes
from ports import free_port
from run_commands import RUN, RunMachines

from gossip_hvd.anywhere.supervisor import secret, startup
from gossip_hvd.anywhere.supervisor.command_check import require_command
from gossip_hvd.cli import main
from gossip_hvd.errors import ConfigError
from gossip_hvd.tools.commands import run

slow = pytest.mark.slow

SECRET = "gh" + "12" * 24


def python(text):
    return "--", sys.executable, "-c", text


STARTS = python("print('has', 'started', flush=True); raise SystemExit(7)")


def code_of(machine):
    return machine.ends(well=False).process.returncode


def with_package(folder, name, version):
    (info := folder / f"{name}-{version}" / f"{name}-{version}.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    return {"PYTHONPATH": f"{info.parent}{os.pathsep}{ROOT}"}


@pytest.mark.parametrize(
    ("hosts", "tasks", "machines", "says"),
    [
        (3, 3, 3, "holds no secret"),  # It has got past the check of the launcher.
        (3, 3, 2, "GOSSIP_HVD_MACHINES=3"),
        (2, 4, 2, "--ntasks-per-node=1"),
    ],
)
def test_srun_may_start_one_run_on_each_machine(hosts, tasks, machines, says, capsys, monkeypatch):
    monkeypatch.setenv("SLURM_STEP_NUM_NODES", f"{hosts}")
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", f"{tasks}")
    assert main(f"run --meet a:1 --machines {machines} --secret-file /dev/null -- true".split())
    assert says in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "says"),
    [
        ("--meet a:1", "give the command that trains"),
        ("-- true", "say where the machines meet"),
        ("--meet a -- true", "--meet a: expected host:port"),
        ("--meet a:1 --machines two -- true", "--machines two: expected a number"),
        ("--meet a:1 --speed fast -- true", "--speed fast: expected a positive number"),
        ("--meet a:1 -- train.py", "Put python before it"),
        ("--meet a:1 -- PYTHON -u stup.py --out x.py", "Did you mean setup.py?"),
        ("--meet a:1 -- PYTHON -m no_such.train", "there is no module 'no_such'"),
        ("--meet a:1 -- A=1 true", "set variables before gossip_hvd"),
        ("--meet a:1 --method alreduce -- true", "allreduce"),
        ("--meet a:1 --recipe sparse --method allreduce -- true", "give one of them"),
        ("--meet a:1 --option staleness -- true", "expected NAME=VALUE"),
        ("--meet a:1 --option stalenes=1 -- true", "staleness"),
        ("--meet a:1 --option staleness=much -- true", "staleness"),
        ("--meet a:1 --secret-file /dev/null -- true", "/dev/null holds no secret"),
        ("--meet a:1 --secret-file / -- true", "cannot be read from /"),
        ("--meet a:1 --status-interval often -- true", "expected seconds"),
    ],
)
def test_wrong_arguments_are_refused_before_anything_starts(words, says, capsys, monkeypatch):
    monkeypatch.chdir(ROOT)
    before = dict(os.environ)
    words = words.replace("PYTHON", sys.executable)
    assert main(["run", *words.replace("a:1", "127.0.0.1:1").split()]) == 2
    assert says in capsys.readouterr().err
    assert os.environ == before


def test_the_script_of_a_launcher_must_exist_but_no_other_argument(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("torchrun", "train.py"):
        (tmp_path / name).touch(0o700)
    with pytest.raises(ConfigError, match=r"no file 'trian.py' .* Did you mean train.py"):
        require_command(["./torchrun", "--nproc-per-node", "2", "trian.py"])
    require_command(["./torchrun", "train.py", "--export", "new.py"])
    require_command(["./torchrun", "-m", "train", "--export", "new.py"])
    require_command([sys.executable, "-m", "train", "new.py"])
    require_command([sys.executable, "-c", "pass", "new.py"])


def test_help_explains_each_option_in_a_sentence():
    parser = argparse.ArgumentParser(add_help=False)
    run.add_arguments(parser)
    for action in parser._actions:
        assert re.fullmatch(r"[A-Z].{20,}\.", action.help), action.dest


def test_a_launcher_belongs_after_run(capsys, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert main(["run", "--meet", "127.0.0.1:1", "--", "true"]) == 2
    assert "with the launcher after it" in capsys.readouterr().err


def test_a_secret_is_read_as_windows_saves_it_and_another_encoding_is_named(tmp_path):
    (file := tmp_path / "secret").write_text(f"{SECRET}\r\n", encoding="utf-8-sig")
    assert secret.find_secret(file, "").text == SECRET
    file.write_text(SECRET, encoding="utf-16")
    with pytest.raises(ConfigError, match=f"{file}: it is not text in UTF-8"):
        secret.find_secret(file, "")


def test_a_further_machine_without_a_terminal_is_told_how_to_give_the_secret(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", f"{tmp_path}")
    monkeypatch.setenv("GOSSIP_HVD_MEET", "127.0.0.1:1")
    monkeypatch.setattr(secret, "_accepts_calls", lambda address: True)
    monkeypatch.setattr(sys, "stdin", None)
    with pytest.raises(ConfigError, match=r"no terminal .* --secret-file"):
        secret.find_secret(None, "")
    assert not [*tmp_path.iterdir()]


@pytest.mark.release
@slow
def test_the_first_machine_makes_a_secret_and_the_second_asks_for_it(tmp_path):
    with RunMachines(tmp_path) as machines:
        address = machines.settings["MEET"]
        words = "--meet", address, "--same-batch", "--recipe", "accurate"
        a = machines.run("a", *words, *STARTS, SECRET="", MEET="")
        a.wait_for("waiting for 1 more of 2 machines")
        assert f"gossip_hvd run --meet {address} --same-batch --recipe accurate -- " in a.text
        (saved,) = (tmp_path / "a" / "config" / "gossip_hvd" / "secrets").iterdir()
        made = saved.read_text().strip()
        assert stat.S_IMODE(saved.stat().st_mode) == 0o600
        assert "has started" not in a.text

        ours, theirs = pty.openpty()
        environ = {**os.environ, **machines.variables("b"), "PYTHONPATH": f"{ROOT}"}
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
        command, shown = [*RUN, *words, *STARTS], b""
        with subprocess.Popen(command, env=environ, start_new_session=True, **streams) as b:
            try:
                for awaited in (b"Paste the secret", b"has started"):
                    while awaited not in shown:
                        assert select.select([ours], [], [], 30 * SLOWER)[0], shown
                        shown += os.read(ours, 4096)
                    os.write(ours, f" {made}\n".encode() * (awaited != b"has started"))
                assert b.wait(30 * SLOWER) == code_of(a) == 7
            finally:
                b.kill()
                os.close(ours)
                os.close(theirs)
    assert b"reach each other and have equal versions" in shown
    assert made not in a.text + shown.decode(), "neither in a log nor echoed"
    assert (tmp_path / "b" / saved.relative_to(tmp_path / "a")).read_text().strip() == made


@pytest.mark.release
@slow
def test_no_program_starts_before_three_machines_fit(tmp_path):
    older, newer = (with_package(tmp_path, "axolotl", version) for version in ("0.1", "0.2"))
    with RunMachines(tmp_path, MACHINES="3") as machines:
        a = machines.run("a", *STARTS, environ=older)
        a.wait_for("waiting for 2 more")
        b = machines.run("b", *STARTS, environ=newer)
        c = machines.run("c", *STARTS, SECRET=SECRET)
        assert code_of(b) == code_of(c) == 2
        assert re.search(r"version of axolotl: \S+ has 0.2, .* --ignore-version axolotl", b.text)
        assert "This machine's secret is from GOSSIP_HVD_SECRET" in c.text
        assert "has started" not in a.text + b.text + c.text
        assert "is starting" in machines.type("a", "status")[1]
        b = machines.run("b", "--ignore-version", "axolotl", *STARTS, environ=newer)
        c = machines.run("c", *STARTS)
        assert code_of(a) == code_of(b) == code_of(c) == 7


@pytest.mark.release
@slow
def test_a_patch_release_of_torch_is_accepted_and_the_program_knows_what_to_ignore(tmp_path):
    older, newer = (with_package(tmp_path, "torch", one) for one in ("2.6.0+cpu", "2.6.1+cu126"))
    program = "--", "printenv", "GOSSIP_HVD_IGNORE_VERSIONS"
    with RunMachines(tmp_path, IGNORE_VERSIONS="trl") as machines:
        a = machines.run("a", *STARTS, environ=older)
        b = machines.run("b", "--ignore-version", "keras", *program, environ=newer)
        assert code_of(a) == 7
        b.wait_for("trl,keras")


MEETS = """
import os, time
from gossip_hvd.anywhere.rendezvous.arrival import arrive
from gossip_hvd.anywhere.sockets.communicator import Network
if os.path.exists("crashes"):
    os.unlink("crashes")
    import no_such_module
alone = Network.alone()
arrive(alone, alone.COMM_WORLD, "continue")
time.sleep(1)
os._exit(7)
"""


@pytest.mark.release
@slow
@pytest.mark.parametrize("crashes", "ab")
def test_a_rerun_passes_the_check_while_the_other_program_waits(crashes, tmp_path):
    with RunMachines(tmp_path) as machines:
        machines.variables(crashes)
        (tmp_path / crashes / "crashes").touch()
        port = {"a": {"LISTEN": machines.settings["MEET"]}, "b": {"LISTEN": f"{free_port()}"}}
        both = {name: machines.run(name, *python(MEETS), **port[name]) for name in "ab"}
        assert code_of(both[crashes]) == 1
        assert both[crashes].text.count("Traceback") == 1
        (other,) = (one for name, one in both.items() if name != crashes)
        other.wait_for("exit code 1 (ModuleNotFoundError: No module named 'no_such_module'). This")
        both[crashes] = machines.run(crashes, *python(MEETS), **port[crashes])
        assert [code_of(one) for one in both.values()] == [7, 7]
        assert "this machine reaches" in both[crashes].text
        assert "firewall" not in other.text


@pytest.mark.release
@slow
def test_an_unseeded_program_draws_equal_numbers_in_one_job_and_others_in_the_next(tmp_path):
    modules = ["random", "numpy.random"] + (["torch"] if find_spec("torch") else [])
    numbers = "random.random(), numpy.random.rand()" + ", torch.rand(1).item()" * (len(modules) > 2)
    draws = f"import time, {', '.join(modules)}; print('drawn', {numbers}, 'all', flush=True)"
    found = []
    for job in ("first", "next"):
        (tmp_path / job).mkdir()
        with RunMachines(tmp_path / job) as machines:
            both = [machines.run(name, *python(f"{draws}; time.sleep(60)")) for name in "ab"]
            for one in both:
                one.wait_for(" all\n")
            (line,) = {re.search("drawn (.*) all", one.text)[1] for one in both}
        found.append(line.split())
    assert all(first != later for first, later in zip(*found, strict=True))


@pytest.mark.release
@slow
def test_a_failing_program_is_restarted_and_its_last_exit_code_passes_through(tmp_path):
    counts = "import os; n = len(os.listdir('tmp')); os.mkdir(f'tmp/{n}'); os._exit(10 + n)"
    with RunMachines(tmp_path, MACHINES="1") as machines:
        a = machines.run("a", "--restart", "2", *python(counts))
        assert code_of(a) == 13
        assert "exit code 12. It is started again (restart 2 of 2)" in a.text
        assert sorted(os.listdir(tmp_path / "a" / "tmp")) == ["1", "2", "3"], "its folder is gone"


@pytest.mark.extended
@slow
def test_other_pythons_keep_their_sitecustomize_and_a_program_that_never_trains_fails(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("OURS = True\n")
    child = (
        "import sitecustomize, sys; "
        f"print(sitecustomize.OURS, {startup.NAME!r} in sys.modules, 'gossip_hvd' in sys.modules)"
    )
    program = python(f"import subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}])")
    with RunMachines(tmp_path, MACHINES="1") as machines:
        a = machines.run("a", *program, environ={"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"})
        assert code_of(a) == 2
        assert a.lines("True") == ["True True False"]
        assert "has trained nothing together with the other machines" in a.text


WITH_A_DAEMON = python("""
import signal, subprocess, time
subprocess.Popen(["sleep", "600"], start_new_session=True)
signal.signal(signal.SIGUSR1, lambda *_: print("has SIGUSR1", flush=True))
print("is running", flush=True)
time.sleep(600)
""")


@pytest.mark.release
@slow
@pytest.mark.parametrize("how", ["SIGTERM", "SIGINT", "SIGKILL", "stop"])
def test_signals_reach_the_program_and_no_process_is_left(how, tmp_path):
    mark = uuid.uuid4().hex
    with RunMachines(tmp_path, MACHINES="1") as machines:
        a = machines.run("a", "--restart", "3", *WITH_A_DAEMON, environ={MARK: mark})
        a.wait_for("is running\n")
        a.process.send_signal(signal.SIGUSR1)
        a.wait_for("has SIGUSR1\n")
        for process in processes(mark):
            with open(f"/proc/{process}/cmdline") as file:
                assert machines.settings["SECRET"] not in file.read()
        if how == "stop":
            assert "no such job runs" in machines.type("a", "stop", "--meet", "127.0.0.1:1")[1]
            assert "only its own program is ended" in machines.type("a", "stop")[1]
        else:
            a.process.send_signal(getattr(signal, how))
        assert code_of(a) == {"SIGINT": 130, "SIGKILL": -9}.get(how, 143)
        deadline = time.monotonic() + 20 * SLOWER * (how == "SIGKILL")
        while processes(mark) and time.monotonic() < deadline:
            time.sleep(0.1)
        assert not processes(mark)
        assert "started again" not in a.text
        assert "Traceback" not in a.text
        assert ("ended by Ctrl-C. To resume" in a.text) == (how == "SIGINT")
        code, text = machines.type("a", "status")
        assert code == 2
        assert "no job of `gossip_hvd run` runs on this machine" in text
