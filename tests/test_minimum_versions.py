"""Old versions: what is below a floor is named, and old NumPy refuses what new NumPy refuses."""

from __future__ import annotations

import json
import runpy
import sys
from types import SimpleNamespace

import numpy as np
import pytest

import gossip_hvd
from gossip_hvd import minimum_versions
from gossip_hvd.buffer.numpy_compat import cast_into, reshaped_view
from gossip_hvd.cli import main
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.tools.commands import info

OLD = [
    ("numpy", "1.22.4"),
    ("ml_dtypes", "0.1.0"),
    ("mpi4py", "3.0.3"),
    ("horovod", "0.27.0+db2"),
    ("torch", "1.13.0a0+d0d6b1f"),
    ("tensorflow", "2.9.1"),
    ("keras", "2.12.0"),
]


@pytest.mark.parametrize(("name", "version"), OLD)
def test_init_names_package_version_and_floor(name, version, monkeypatch):
    monkeypatch.setitem(sys.modules, name, SimpleNamespace(__version__=version))
    with pytest.raises(ConfigError) as refused:
        session.init("torch", None, packages=("tensorflow", "keras"))
    floor = minimum_versions.FLOORS[name]
    assert (
        f"{refused.value}"
        == f"{name} {version} is too old: gossip_hvd needs {name} {floor} or newer."
    )


def test_the_self_test_fails_for_a_package_that_is_installed_but_not_imported(
    tmp_path, monkeypatch, capsys
):
    (tmp_path / "torch-1.13.1.dist-info").mkdir()
    (tmp_path / "torch-1.13.1.dist-info" / "METADATA").write_text("Name: torch\nVersion: 1.13.1\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "torch", raising=False)
    monkeypatch.setattr(info, "check", lambda ranks: iter(()))
    assert main(["info", "--check", "--json"]) == 1
    (finding,) = json.loads(capsys.readouterr().out)["check"]
    assert finding["verdict"] == "FAIL"
    assert finding["words"] == "torch 1.13.1 is too old: gossip_hvd needs torch 2.0 or newer."


@pytest.mark.parametrize(
    ("name", "version"),
    [
        *minimum_versions.FLOORS.items(),
        ("horovod", "0.28.1+db1"),
        ("torch", "2.0.0a0+1767026"),
        ("tensorflow", "2.17.0+nv25.2"),
        ("tensorflow", "2.100.0"),
        ("torch", "unknown"),
    ],
)
def test_floors_and_versions_of_vendors_are_accepted(name, version, monkeypatch):
    monkeypatch.setitem(sys.modules, name, SimpleNamespace(__version__=version))
    assert minimum_versions.too_old([name]) == {}


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_a_cast_refuses_overflow_and_nothing_else(dtype):
    out = np.empty(5, np.float16)
    cast_into(np.array([65519, -np.inf, np.inf, np.nan, 1e-30], dtype), out)
    np.testing.assert_array_equal(out, [65504, -np.inf, np.inf, np.nan, 0])
    for value in (65520, -1e30):
        with pytest.raises(FloatingPointError):
            cast_into(np.array([0, np.inf, np.nan, value, 0], dtype), out)


def test_a_reshaped_view_is_never_a_copy():
    rows = np.zeros((3, 8))
    reshaped_view(rows[:, :4], 3, 2, 2)[...] = 1
    assert rows.sum() == 12
    with pytest.raises(ValueError, match="no view"):
        reshaped_view(rows[:, :4], -1)


def test_windows_is_refused_at_import(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch, pytest.raises(ImportError, match="inside WSL"):
        patch.setattr("sys.platform", "win32")
        runpy.run_path(gossip_hvd.__file__)
