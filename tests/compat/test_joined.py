"""A module that was joined with another one is still found by its old name."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path

import pytest

import gossip_hvd
from gossip_hvd.compat.moved import JOINED, MOVED, todays_name

PACKAGE = Path(gossip_hvd.__file__).parent


@pytest.mark.parametrize("new", JOINED)
def test_old_names_lead_to_a_module_and_hide_none(new: str) -> None:
    today = todays_name(f"gossip_hvd.{new}") or f"gossip_hvd.{new}"
    file = PACKAGE.joinpath(*today.split(".")[1:]).with_suffix(".py")
    assert file.exists()
    for old in JOINED[new].split():
        assert not file.with_stem(old).exists()
        assert todays_name(f"gossip_hvd.{new.rpartition('.')[0]}.{old}") == today


@pytest.mark.parametrize("old", [name for name in MOVED if not name.endswith(".")])
def test_every_old_name_leads_to_a_file(old: str) -> None:
    path = PACKAGE.joinpath(*todays_name(f"gossip_hvd.{old}").split(".")[1:])
    assert path.with_suffix(".py").exists() or (path / "__init__.py").exists()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("elastic.transport.sockets", "transport.sockets.links"),
        ("elastic.transport.streams", "transport.sockets.streams"),
        ("elastic.launching.node", "rendezvous.launching.launch"),
        ("transport.connect", "transport.sockets.connect"),
        ("transport.tuning", "transport.mpi.tuning"),
        ("compat.state_v1", "engine.state_v1"),
        ("draws", "seeded_random"),
        ("floors", "minimum_versions"),
        ("kinds", "serialization.value_types"),
        ("plain", "serialization.json_values"),
        ("trees", "serialization.state_tree"),
        ("units", "quantities"),
    ],
)
def test_a_moved_module_is_found_by_both_forms_of_import(old: str, new: str) -> None:
    folder, _, name = f"gossip_hvd.{old}".rpartition(".")
    found = getattr(__import__(folder, fromlist=[name]), name)
    assert found is import_module(f"gossip_hvd.{old}") is import_module(f"gossip_hvd.{new}")


def test_a_module_that_was_moved_and_then_joined_is_found() -> None:
    old = import_module("gossip_hvd.launching.variables")
    assert old is import_module("gossip_hvd.rendezvous.launching.hosts")
    assert old.MPIRUN
