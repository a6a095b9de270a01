"""What is saved can be restored, and a merge makes only values that are valid."""

from __future__ import annotations

from collections import UserDict, namedtuple
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file
from test_checkpoint import NODE, PARTY, Ranks

from gossip_hvd.checkpoint import content, folder, tensors
from gossip_hvd.checkpoint.content import Tensor
from gossip_hvd.checkpoint.directories import Directory, compare, located
from gossip_hvd.checkpoint.format import Format
from gossip_hvd.checkpoint.job import Found, newest, save, state_of
from gossip_hvd.checkpoint.merge import Merge
from gossip_hvd.checkpoint.value_types import exactly
from gossip_hvd.errors import CheckpointError
from gossip_hvd.topology.nodes import Cluster

DTYPES = {"BOOL": "bool", "I8": "int8", "I64": "int64", "F64": "float64", "C128": "complex128"}
NAMES = {dtype: name for name, dtype in DTYPES.items()}
ARRAYS = Format(
    (np.ndarray,),
    lambda a, _: Tensor(
        tensors.TensorKind(NAMES[a.dtype.name], a.shape), a.reshape(-1).view(np.uint8)
    ),
    lambda t: t.data.view(DTYPES[t.kind.dtype]).reshape(t.kind.shape),
)


def saved(directory: Path, state: Any, form: Format = ARRAYS) -> Path:
    return save(PARTY, directory, lambda: form.content(state), 1, [Empty])


def found_in(directory: Path) -> Found:
    found = newest(PARTY, directory)
    assert found is not None
    return found


def restored(directory: Path) -> Any:
    return state_of(found_in(directory), 0, 0, ARRAYS.from_saved)


@dataclass
class Empty:
    pass


@pytest.mark.parametrize(
    "value",
    [bytes(200_000), list(range(50_000)), np.array([[1 + 2j, 3j]]), np.array(2j), Empty()],
    ids=["bytes", "list", "complex128", "one complex128", "no fields"],
)
def test_what_is_saved_is_restored_and_safetensors_reads_it(
    value: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tensors, "LARGEST_HEADER", 100_000)
    path = saved(tmp_path, {"value": value, "tree.json": np.arange(3)})
    assert repr(restored(tmp_path)["value"]) == repr(value)
    assert load_file(path / NODE)["tree.json"].tolist() == [0, 1, 2]


def test_what_could_not_be_restored_is_refused_and_the_older_checkpoint_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved(tmp_path, "older")
    one_way = replace(ARRAYS, kinds=[exactly(Empty, repr, int)])
    with pytest.raises(CheckpointError, match=r"could not be restored: .*Empty"):
        saved(tmp_path, Empty(), one_way)
    monkeypatch.setattr(tensors, "LARGEST_HEADER", 1000)
    with pytest.raises(CheckpointError, match="the 50 tensors of this node need a header"):
        saved(tmp_path, [np.zeros(1)] * 50)
    assert folder.numbers(tmp_path) == [0]
    assert restored(tmp_path) == "older"


def test_a_container_that_cannot_keep_its_type_comes_back_plain_with_a_word(tmp_path: Path) -> None:
    said: list[str] = []
    state = UserDict(a=namedtuple("Local", "x y")(1, 2))
    save(PARTY, tmp_path, lambda: ARRAYS.content(state, "extra", said.append), 1, [Empty])
    assert repr(restored(tmp_path)) == "{'a': (1, 2)}"
    assert said == [
        "extra is a UserDict, and comes back as a dict.",
        "extra/a is a Local, and comes back as a tuple.",
    ]


def test_a_header_that_was_written_too_long_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved(tmp_path, bytes(content.LONGEST_TREE // 2))
    monkeypatch.setattr(tensors, "LARGEST_HEADER", 1000)
    assert restored(tmp_path) == bytes(content.LONGEST_TREE // 2)


# Directories -------------------------------------------------------------------------------------


def compared(paths: Sequence[str], node_size: int = 1, used: bool = False) -> str:
    every = [Directory(p, p, ("ash", "elm")[i], -1, used) for i, p in enumerate(paths)]
    return compare(every, Cluster.grouped(2, node_size))


@pytest.mark.parametrize("names", [("12-30-49", "12-30-50"), ("9:00", "9:01"), ("x7f", "q")])
def test_directories_that_differ_by_accident_are_refused(
    names: Sequence[str], tmp_path: Path
) -> None:
    with pytest.raises(CheckpointError, match=f"{names[0]} and rank 1 in .*{names[1]}"):
        Ranks(2).each(
            lambda party, i: save(party, tmp_path / names[i], lambda: ARRAYS.content(0), 1, [Empty])
        )
    assert not list(tmp_path.iterdir())
    assert compared(names, used=True) == "", "a job that has saved there must go on"


@pytest.mark.parametrize(
    "paths",
    [("/run7/node00", "/run7/node01"), ("/ash/run", "/elm/run"), ("/flash/ash", "/flash/elm")],
)
def test_a_node_may_have_a_directory_of_its_own_but_a_rank_may_not(paths: Sequence[str]) -> None:
    assert "each node must name its own again" in compared(paths)
    with pytest.raises(CheckpointError, match="Give all ranks one absolute path"):
        compared(paths, node_size=2, used=True)


def test_a_link_is_the_same_directory_and_another_working_directory_is_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "link").symlink_to("run")
    before = Directory.of(Path("run"))
    monkeypatch.chdir(tmp_path)
    assert Directory.of(Path("run")).differs_from(before)
    assert not Directory.of(Path("run")).differs_from(Directory.of(tmp_path / "link"))


def test_a_tilde_is_the_home_unless_it_follows_a_dot() -> None:
    assert (located("./~/run"), located("~/run")) == (Path("~/run"), Path.home() / "run")


# Merging -----------------------------------------------------------------------------------------


def merged(directory: Path, part: str, states: Sequence[Any]) -> Any:
    Ranks(2).each(
        lambda p, i: save(p, directory, lambda: ARRAYS.content({part: states[i]}), 1, [Empty])
    )
    with closing(Merge(found_in(directory))) as files:
        if part == "optimizer":
            state = files.optimizer([part], ARRAYS.from_saved)
        else:
            state = files.model([part], [1, 1], ARRAYS.from_saved, lambda key: key.split(".")[0])
        files.warn()
    return state


def test_the_mean_leaves_out_a_missing_file_and_its_mass(tmp_path: Path) -> None:
    states = [{"model": {"w": np.array([value])}} for value in (100.0, 2.0, 6.0)]
    Ranks(3).each(lambda p, i: save(p, tmp_path, lambda: ARRAYS.content(states[i]), 1, [Empty]))
    found = found_in(tmp_path)
    (found.path / NODE).unlink()
    with closing(Merge(Found(tmp_path, found.whole, missing=(0,)))) as files:
        mean = files.model(["model"], [0.75, 0.25], ARRAYS.from_saved, lambda key: key)
        assert mean["w"].tolist() == [3.0]
        assert files.of_rank(0, ["model"], ARRAYS.from_saved)["w"].tolist() == [2.0]


X = np.array([2.0, 4.0])
HISTORIES = {
    "codes holds values of dtype I8": lambda n: {"codes": np.int8([n, 9]), "scale": X * n},
    "state/0 is not kept element by element": lambda n: {"m": X * n, "scale": np.array(n / 7)},
    "is not kept element": lambda n: {"m": X * n, "bases": [X + n]},
    "the number state/0/scale differs": lambda n: {"m": X * n, "scale": n / 7},
    "state/0/m is not of one dtype and shape": lambda n: {"m": X} if n == 1 else {},
}


@pytest.mark.parametrize("why", HISTORIES)
def test_an_optimizer_without_a_valid_mean_is_that_of_rank_0(
    why: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    states = [{"state": {0: HISTORIES[why](n), 1: {"m": X * n}}} for n in (1, 3)]
    np.testing.assert_equal(merged(tmp_path, "optimizer", states), states[0])
    assert why in caplog.text


def test_histories_are_averaged_by_their_keys_whatever_their_order(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def state(n: float, order: Sequence[int]) -> Any:
        return {"state": {i: {"step": np.array(n), "m": X * n + i} for i in order}}

    found = merged(tmp_path, "optimizer", [state(1.0, (0, 1)), state(3.0, (1, 0))])
    np.testing.assert_equal(found, state(2.0, (0, 1)))
    assert not caplog.text


@pytest.mark.parametrize(
    ("why", "values"),
    [
        ("masks", [0.0, 1.0]),
        ("values of dtype BOOL", [True, False]),
        ("rows of", [[0.6, 0.8], [0.8, 0.6]]),
    ],
)
def test_a_layer_without_a_valid_mean_is_that_of_rank_0_and_the_others_are_averaged(
    why: str, values: list[Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    same = {"b.same": np.array(values), "b.bias": np.array([-np.inf, 0.1])}
    states = [
        {"a.w": X * n, "a.own": np.array(own), "b.w": X * n, "b.batches": np.array(n), **same}
        for n, own in ((1, values), (3, values[::-1]))
    ]
    np.testing.assert_equal(merged(tmp_path, "model", states), {**states[0], "b.w": X * 2})
    assert f"not be valid for a (a.own holds {why}" in caplog.text
