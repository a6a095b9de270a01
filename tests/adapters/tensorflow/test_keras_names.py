"""All names and arguments of Horovod exist here too, or raise a clear error."""

from __future__ import annotations

import importlib
import inspect
import pkgutil
from pathlib import Path
from types import ModuleType

import horovod
import pytest

from gossip_hvd.horovod_only import REMEDIES

INTERNAL = {
    "LocalGradientAggregationHelper",
    "MPI_LIB",
    "check_installed_version",
    "get_average_backwards_compatibility_fun",
    "get_ext_suffix",
    "num_rank_is_power_2",
    "run_fn",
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

MODULES = [
    f"{package}{name}"
    for package in ("tensorflow", "tensorflow.keras", "keras")
    for folder in [Path(horovod.__file__).parent.joinpath(*package.split("."))]
    for name in ("", *(f".{found.name}" for found in pkgutil.iter_modules([str(folder)])))
    if "mpi_lib" not in name and name != ".keras"
]
"""Every module of Horovod for TensorFlow and Keras."""

ONLY_HOROVODS = [name for name in MODULES if name in REMEDIES]


def own(module: ModuleType) -> dict[str, object]:
    """The public names of one of Horovod's modules, without the modules that it imports."""
    names = [name for name in dir(module) if not name.startswith("_") and name not in INTERNAL]
    values = {name: getattr(module, name) for name in names}
    return {
        name: value
        for name, value in values.items()
        if not inspect.ismodule(value) or name in ("callbacks", "elastic")
    }


@pytest.mark.parametrize("module", [name for name in MODULES if name not in ONLY_HOROVODS])
def test_every_name_method_and_argument_of_horovod_exists(module: str) -> None:
    theirs, ours = (importlib.import_module(f"{top}.{module}") for top in ("horovod", "gossip_hvd"))
    inner = module.count(".") and not module.endswith("keras")
    for name, value in own(theirs).items():
        imported = getattr(value, "__module__", None) != theirs.__name__
        if inner and imported and module != "tensorflow.mpi_ops" and name != "run":
            continue  # It is there because the module uses it.
        found = getattr(ours, name)
        if not callable(value) or name == "init":
            continue
        wanted, given = (list(inspect.signature(one).parameters) for one in (value, found))
        if given == ["args", "kwargs"]:  # It always raises an error.
            continue
        assert set(wanted) <= set(given), name
        if not module.startswith(
            "keras"
        ):  # Its order differs from that of horovod.tensorflow.keras.
            assert given[: len(wanted)] == wanted, name
        if inspect.isclass(value):
            assert [n for n in dir(value) if n[0] != "_" and not hasattr(found, n)] == [], name


@pytest.mark.parametrize("module", [*ONLY_HOROVODS, "common.exceptions"])
def test_a_module_without_a_counterpart_says_what_to_do(module: str) -> None:
    with pytest.raises(ImportError, match=r"does not exist\. (Keep|Give)"):
        importlib.import_module(f"gossip_hvd.{module}")


def test_modules_are_attributes_as_in_horovod() -> None:
    hvd = importlib.import_module("gossip_hvd.tensorflow")
    assert hvd.mpi_ops.size is hvd.size
    assert hvd.compression.Compression is hvd.Compression
    assert hvd.functions.broadcast_variables is hvd.broadcast_variables
    assert hvd.elastic.TensorFlowKerasState is hvd.keras.elastic.TensorFlowKerasState


def test_the_keras_module_has_all_names_of_horovods_tensorflow_module() -> None:
    hvd = importlib.import_module("gossip_hvd.keras")
    names = own(importlib.import_module("horovod.tensorflow"))
    assert [name for name in names if not hasattr(hvd, name)] == []


def test_public_names_are_listed_and_exist() -> None:
    for _, name in PAIRS:
        module = importlib.import_module(name)
        assert [each for each in module.__all__ if not hasattr(module, each)] == []


def test_a_name_without_a_meaning_says_what_to_use() -> None:
    hvd = importlib.import_module("gossip_hvd.keras")
    with pytest.raises(hvd.ConfigError, match="broadcast_global_variables"):
        hvd.broadcast_global_variables(None)


def test_elastic_is_refused_under_horovods_elastic_launcher(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hvd = importlib.import_module("gossip_hvd.tensorflow")
    monkeypatch.setenv("HOROVOD_ELASTIC", "1")
    with pytest.raises(hvd.ConfigError, match="fixed number of ranks"):
        hvd.elastic.run(print)(None)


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
    comparable = importlib.import_module("gossip_hvd.adapter.variables.comparison").comparable
    assert (comparable(one.split()) == comparable(other.split())) is same


def test_a_loaded_model_may_lack_its_own_name() -> None:
    alike = importlib.import_module("gossip_hvd.adapter.variables.comparison").alike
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
