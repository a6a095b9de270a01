"""The example that opens each page of the guide runs, and prints what the page shows."""

from __future__ import annotations

import os
import re
import shlex
import sys

import pytest
import warm
from launch import HELPERS, ROOT, launch, with_packages
from run_commands import RunMachines

pytestmark = pytest.mark.slow


def first_block(page, language, heading=""):
    text = (ROOT / "docs" / "guide" / page).read_text(encoding="utf-8")
    text = text[text.index(heading) :]
    blocks = re.findall(rf"(?ms)^```{language}\n(.*?)^```", text)
    return next(one for one in blocks if language != "sh" or "train.py" in one)


def assert_prints_what_is_shown(page, printed, heading=""):
    """`…` is any text. Losses, and the bits that a job chooses, may differ on another machine."""
    for line in first_block(page, "text", heading).splitlines():
        pattern = re.sub(r"\d+\\\.\d+|(?<=int)\d", r"[\\d.]+", re.escape(line))
        pattern = pattern.replace("…", ".*")
        assert re.search(pattern, printed), f"{line}\n\nis not in\n\n{printed}"


def numbers_after(word, text):
    return [float(one) for one in re.findall(rf"{word} (\d+\.\d+)", text)]


@pytest.fixture
def follow(tmp_path, monkeypatch):
    """Save a page's script, and type its commands; ``mpirun`` allows a warm start."""
    monkeypatch.chdir(tmp_path)

    def follow(page, launcher="mpirun", heading=""):
        (tmp_path / "train.py").write_text(first_block(page, "python", heading), encoding="utf-8")
        printed = ""
        for command in first_block(page, "sh").splitlines():
            name, value, ranks, arguments = re.fullmatch(
                r"(\w+)=(\S+) horovodrun -np (\d+) python train.py(.*)", command
            ).groups()
            environ = {name: value}
            if "sklearn" in (tmp_path / "train.py").read_text(encoding="utf-8"):
                environ |= with_packages("pandas", "scipy", "sklearn")
            how = {"launcher": launcher, "limit": 120, "environ": environ}
            done = launch(tmp_path / "train.py", int(ranks), *arguments.split(), **how)
            assert (done.code, done.left) == (0, ()), done.text
            printed += done.text
        assert_prints_what_is_shown(page, printed, heading)
        return printed

    return follow


@pytest.mark.prose
def test_every_script_chooses_its_gpu():
    pages = "".join(page.read_text(encoding="utf-8") for page in ROOT.glob("docs/guide/*.md"))
    scripts = [one for one in re.findall(r"(?ms)^```python\n(.*?)^```", pages) if "hvd.init" in one]
    assert len(scripts) == 6
    assert all("hvd.local_rank() %" in script for script in scripts)


def test_the_first_run_learns(follow):
    printed = follow("first-run.md", launcher="horovodrun")
    assert len(first_block("first-run.md", "python").splitlines()) <= 35
    assert numbers_after("accuracy", printed)[-1] > 90


@pytest.mark.extended
@pytest.mark.parametrize(
    ("page", "heading", "saved"),
    [
        ("pytorch.md", "", "model.pt"),
        pytest.param("keras.md", "", "model.keras", marks=pytest.mark.keras3),
        pytest.param("keras.md", "## A loop with", "model.keras", marks=pytest.mark.keras3),
    ],
)
def test_a_framework_learns_and_saves_the_merged_model(follow, tmp_path, page, heading, saved):
    printed = follow(page, heading=heading)
    assert numbers_after("accuracy", printed)[-1] > 80
    assert "merged" not in printed, "a warning says that a replica was evaluated or saved"
    assert (tmp_path / saved).is_file()


@pytest.mark.extended
def test_the_default_sends_fewer_bits_on_a_slow_link(follow):
    first, *_, last = numbers_after("loss", follow("fast.md"))
    assert last < first / 3


@pytest.mark.extended
def test_the_job_for_a_cluster_resumes(follow):
    printed = follow("cluster.md")
    assert re.findall(r"step (\d+): loss", printed) == ["50", "100", "150", "200"]
    assert numbers_after("loss", printed)[-1] < numbers_after("loss", printed)[0]


@pytest.mark.extended
def test_an_unchanged_trainer_runs_on_two_machines(tmp_path):
    script = first_block("anywhere.md", "python")
    assert "gossip_hvd" not in script
    (tmp_path / "train.py").write_text(script, encoding="utf-8")
    _, _, _, _, *options, _, _ = shlex.split(first_block("anywhere.md", "sh"))
    words = *options, sys.executable, tmp_path / "train.py"
    environ = warm.FOR_TRANSFORMERS | {"PYTHONPATH": f"{ROOT}{os.pathsep}{HELPERS / 'lean'}"}
    with RunMachines(tmp_path) as machines:
        both = [machines.run(name, *words, environ=environ) for name in "ab"]
        for one in both:
            assert_prints_what_is_shown("anywhere.md", one.ends(limit=180).text)
            assert numbers_after("mean loss", one.text)[0] < 4.5
