"""All names and arguments of Horovod exist here too, or raise a clear error."""

from __future__ import annotations

import importlib
import inspect
from types import ModuleType

import pytest

INTERNAL = {
    "LocalGradientAggregationHelper",
    "check_extension",
    "check_num_rank_power_of_2",
    "gpu_available",
    "handle_average_backwards_compatibility",
    "is_version_greater_equal_than",
    "refs_to_vars",
    "split_list",
    "vars_to_refs",
}
"""Internal names of Horovod's modules that do not begin with an underscore."""

PAIRS = [
    ("horovod.tensorflow", "gossip_hvd.tensorflow"),
    ("horovod.tensorflow.keras", "gossip_hvd.tensorflow.keras"),
    ("horovod.tensorflow.keras.callbacks", "gossip_hvd.tensorflow.keras.callbacks"),
    ("horovod.keras", "gossip_hvd.keras"),
]


def own(module: ModuleType) -> dict[str, object]:
    """The public names of one of Horovod's modules, without the modules that it imports."""
    names = [name for name in dir(module) if not name.startswith("_") and name not in INTERNAL]
    values = {name: getattr(module, name) for name in names}
    return {
        name: value
        for name, value in values.items()
        if not inspect.ismodule(value) or name in ("callbacks", "elastic")
    }


@pytest.mark.parametrize(("theirs", "ours"), PAIRS)
def test_every_name_of_horovod_exists(theirs: str, ours: str) -> None:
    here = importlib.import_module(ours)
    assert [name for name in own(importlib.import_module(theirs)) if not hasattr(here, name)] == []


@pytest.mark.parametrize(("theirs", "ours"), PAIRS)
def test_every_argument_of_horovod_exists_at_the_same_position(theirs: str, ours: str) -> None:
    here = importlib.import_module(ours)
    for name, value in own(importlib.import_module(theirs)).items():
        if not callable(value) or name == "init":
            continue
        wanted = list(inspect.signature(value).parameters)
        found = list(inspect.signature(getattr(here, name)).parameters)
        if found == ["args", "kwargs"]:  # it always raises an error
            continue
        assert set(wanted) <= set(found), name
        if theirs != "horovod.keras":  # its order differs from horovod.tensorflow.keras
            assert found[: len(wanted)] == wanted, name


def test_public_names_are_listed_and_exist() -> None:
    for _, name in PAIRS:
        module = importlib.import_module(name)
        assert [each for each in module.__all__ if not hasattr(module, each)] == []


@pytest.mark.parametrize("name", ["PartialDistributedOptimizer", "broadcast_global_variables"])
def test_a_name_without_a_meaning_says_what_to_use(name: str) -> None:
    hvd = importlib.import_module("gossip_hvd.keras")
    with pytest.raises(hvd.ConfigError, match=name):
        getattr(hvd, name)(None)


def test_elastic_is_refused_under_horovods_elastic_launcher(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hvd = importlib.import_module("gossip_hvd.tensorflow")
    monkeypatch.setenv("HOROVOD_ELASTIC", "1")
    with pytest.raises(hvd.ConfigError, match="fixed number of ranks"):
        hvd.elastic.run(print)(None)


@pytest.mark.parametrize("name", ["horovod.keras.elastic", "horovod.tensorflow.elastic"])
def test_every_name_of_horovods_elastic_exists(name: str) -> None:
    theirs = importlib.import_module(name)
    here = importlib.import_module("gossip_hvd.tensorflow.keras.elastic")
    assert [each for each in theirs.__all__ if not hasattr(here, each)] == []


NUMBERED = [
    ("seq/dense/kernel seq/dense_1/kernel", "seq_4/dense_9/kernel seq_4/dense_10/kernel", True),
    ("seq/dense/kernel seq/dense_1/kernel", "seq/dense_1/kernel seq/dense/kernel", False),
    ("m/layer_1/w m/layer_2/w", "m/layer_2/w m/layer_1/w", False),
    ("m/alpha/w m/beta/w", "m/beta/w m/alpha/w", False),
    ("m/mha_query/w m/mha_1_query/w", "m_1/mha_2_query/w m_1/mha_3_query/w", True),
    ("Variable:0 Variable_1:0", "Variable_5:0 Variable_6:0", True),
    ("host_a/dense/w host_a/dense_1/w", "host_b/dense/w host_b/dense_1/w", True),
    ("w b", "b w", False),
]
"""Names of variables on one rank and on another, and whether the models are the same."""


@pytest.mark.parametrize(("one", "other", "same"), NUMBERED)
def test_names_are_compared_without_counters_but_in_order(one: str, other: str, same: bool) -> None:
    comparable = importlib.import_module("gossip_hvd.adapter.same_variables").comparable
    assert (comparable(one.split()) == comparable(other.split())) is same


def test_a_loaded_model_may_lack_its_own_name() -> None:
    alike = importlib.import_module("gossip_hvd.adapter.same_variables").alike
    assert alike("sequential/dense/kernel (2)", "dense/kernel (2)")
    assert alike("SGD/sequential_dense_kernel_momentum", "SGD/dense_kernel_momentum")
    assert not alike("dense/kernel (2)", "dense/kernel")
    assert not alike("alpha/kernel", "gamma/kernel")


def test_a_backend_without_horovod_is_refused_with_a_sentence(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The test replaces the backend's name, because jax is not installed."""
    backend = importlib.import_module("gossip_hvd.tensorflow.keras.backend")
    monkeypatch.setattr(backend.keras.backend, "backend", lambda: "jax")
    with pytest.raises(backend.ConfigError, match="Horovod has no operations for jax"):
        backend.framework.__wrapped__()


@pytest.mark.parametrize("part", ["callbacks", "elastic"])
def test_modules_can_be_imported_by_the_short_name_too(part: str) -> None:
    short = importlib.import_module(f"gossip_hvd.keras.{part}")
    whole = importlib.import_module(f"gossip_hvd.tensorflow.keras.{part}")
    assert set(whole.__all__) <= set(dir(short))
