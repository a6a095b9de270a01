"""ARCHITECTURE.md is short, and agrees with the code."""

import re
from pathlib import Path

import pytest

from gossip_hvd.engine.flights.flight_state import TRANSITIONS

pytestmark = pytest.mark.prose

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")


def test_it_has_at_most_2500_words():
    assert len(TEXT.split()) <= 2_500


def test_it_draws_the_transitions_of_a_flight():
    drawn = re.findall(r"(?m)^([A-Z_]+) ──► ([A-Z_]+)", TEXT)
    assert set(drawn) == {(before.name, after.name) for before, after in TRANSITIONS}


def test_it_names_only_files_that_exist_and_every_folder():
    files = [
        f"/{path.relative_to(ROOT).as_posix()}"
        for folder in ("gossip_hvd", "tests")
        for path in (ROOT / folder).rglob("*.py")
    ]
    for name in re.findall(r"[\w/]+\.py\b", TEXT):
        assert any(file.endswith(f"/{name}") for file in files), name
    folders = {path.parent.name for path in ROOT.glob("gossip_hvd/*/__init__.py")}
    assert not {name for name in folders if f"`{name}/`" not in TEXT}
