"""Exact versions: one file has the default ones, and other files have only the differences."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import versions
from console import SetupError
from matrix import COMBINATIONS
from packaging.requirements import Requirement
from stacks import STACKS

from gossip_hvd.minimum_versions import FLOORS

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib  # pytest needs it there.

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
REQUIRED = [*PROJECT["dependencies"], *PROJECT["optional-dependencies"]["mpi"]]


@pytest.mark.parametrize("name", versions.combinations())
def test_every_combination_is_within_the_promised_ranges(name: str) -> None:
    pins = versions.pins(name)
    extras = PROJECT["optional-dependencies"]
    for line in [*REQUIRED, *extras["torch"], *extras["tensorflow"]]:
        wanted = Requirement(line)
        version = pins[wanted.name.lower().replace("_", "-")]
        assert wanted.specifier.contains(version), f"{name}: {wanted} excludes {version}"


def test_the_oldest_stack_has_the_lowest_promised_versions() -> None:
    floor = STACKS[0]
    pins = dict(line.split("==") for line in floor.pip)
    pins |= {name: getattr(floor, name) for name in ("numpy", "mpi4py", "torch")}
    pins |= dict.fromkeys(("tensorflow-cpu", "keras"), floor.tensorflow)
    extras = PROJECT["optional-dependencies"]
    for line in [*REQUIRED, *extras["torch"], *extras["tensorflow"]]:
        wanted = Requirement(line)
        lowest = next(one.version for one in wanted.specifier if one.operator == ">=")
        assert pins[wanted.name].startswith(lowest), f"{wanted.name} is not the oldest"
        assert FLOORS.get(wanted.name.removesuffix("-cpu"), lowest) == lowest
    assert f">={floor.python}," in PROJECT["requires-python"]


def test_a_stack_has_the_lowest_versions_of_the_trainers() -> None:
    (stack,) = (one for one in STACKS if one.name == "trainers")
    oldest, default = dict(line.split("==") for line in stack.pip), versions.pins("default")
    for extra in ("lightning", "accelerate", "transformers"):
        for wanted in map(Requirement, PROJECT["optional-dependencies"][extra]):
            lowest = next(one.version for one in wanted.specifier if one.operator == ">=")
            assert oldest[wanted.name] == f"{lowest}.0"
            assert wanted.specifier.contains(default[wanted.name])


def test_a_difference_replaces_a_pin_and_nothing_else() -> None:
    default, other = versions.pins("default"), versions.pins("torch-2.14")
    assert {name for name in default if default[name] != other[name]} == {"torch"}


def test_names_are_compared_in_canonical_spelling(tmp_path: Path) -> None:
    file = tmp_path / "pins.txt"
    file.write_text("# words\nTyping_Extensions==1.0  # why\nnvidia-nccl-cu13\n")
    assert versions.read(file) == {"typing-extensions": "1.0", "nvidia-nccl-cu13": ""}


def test_an_unknown_combination_is_refused() -> None:
    with pytest.raises(SetupError, match=r"VERSIONS takes default, .*, not 1999"):
        versions.pins("1999")


def test_the_matrix_names_combinations_that_exist_and_pythons_that_are_promised() -> None:
    minors = {f"Programming Language :: Python :: {one.python}" for one in (*COMBINATIONS, *STACKS)}
    assert {one.versions for one in COMBINATIONS} == set(versions.combinations())
    assert minors == {c for c in PROJECT["classifiers"] if "Python :: 3." in c}
