"""Modules import only lower layers, and each external library is imported in one place."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest
from launch import PROGRAMS, SLOWER, launch

import gossip_hvd

PACKAGE = Path(gossip_hvd.__file__).parent

ENTRANCES = {
    *("__main__", "cli", "costs", "simulate"),
    *("torch/accelerate", "torch/ddp", "torch/lightning", "torch/pytorch_lightning"),
    "torch/transformers",
}
"""The public modules of ``anywhere/`` and ``tools/``; all else outside these is the plug-in."""

LAYERS: tuple[tuple[str, ...], ...] = (
    ("__main__",),
    ("cli",),
    ("tools/commands",),
    ("tools/info", "costs", "simulate"),
    ("tools/measure", "tools/torch_problems"),
    ("tools",),
    ("info",),
    ("torch/lightning",),
    ("torch/accelerate", "torch/ddp", "torch/pytorch_lightning", "torch/transformers"),
    ("anywhere",),
    ("anywhere/trainers",),
    ("anywhere/supervisor", "anywhere/ddp"),
    ("anywhere/data", "anywhere/loop"),
    ("anywhere/elastic",),
    ("anywhere/terminal",),
    ("anywhere/rendezvous",),
    ("anywhere/sockets",),
    # The plug-in.
    ("keras",),
    ("tensorflow",),  # above torch only because Keras may run on PyTorch
    ("torch",),
    ("torch/elastic",),
    ("torch/__init__",),  # It looks up the names of Horovod's interface.
    ("torch/horovod_api", "torch/keras_backend"),
    ("torch/core/model", "torch/core/groups", "torch/core/data"),
    ("torch/core/step",),
    ("torch/core/checks", "torch/core/optimizers"),
    ("torch/core/reduction",),
    ("torch/core/device", "torch/core/hooks"),
    ("adapter/variables",),
    ("torch/core/operations", "adapter"),
    ("auto/guards",),
    ("auto/sampling",),
    ("auto", "checkpoint"),
    ("job/batches",),
    ("job",),
    ("observe",),
    ("engine/saving/state",),
    ("engine", "collectives", "settings"),
    ("allreduce", "transport/world"),
    ("transport/mpi", "transport/simulated"),
    ("methods", "transport"),
    ("compression", "engine/lr_correction"),
    ("buffer", "topology", "failures"),
    ("seeded_random", "schedules", "__init__"),
    ("addresses", "host", "minimum_versions", "quantities", "json_values", "whole_files"),
    ("advice", "errors", "horovod_only", "messages", "profiling"),
    ("output_streams",),
)
"""All layers, the highest first. A unit may import units of lower layers, not of its own layer.

A unit is a folder or a file. The package's ``__init__`` is in a low layer,
because it imports only the version and the errors.
"""

OF_PYTORCH = (
    *("anywhere/data/", "anywhere/ddp/", "anywhere/trainers/"),
    *("tools/info/selftests/", "tools/torch_problems/"),
)
IMPORTERS = {
    "mpi4py": ("transport/mpi/",),
    "horovod": ("torch/", "tensorflow/"),
    "torch": ("torch/", "allreduce/gpu", *OF_PYTORCH),
    "triton": (
        "allreduce/kernel",
        "allreduce/launches",
        "torch/core/device/kernels",
        "torch/core/device/mixing.py",
    ),
    "tensorflow": ("tensorflow/", "tools/info/selftests/"),
    "keras": ("tensorflow/", "tools/info/selftests/"),
    "rich": ("tools/commands/",),
}

PUBLIC_IN_TORCH = {
    *("accelerate", "compression", "ddp", "distributed", "functions", "large_batch", "lightning"),
    *("mpi_ops", "optimizer", "pytorch_lightning", "shuffle", "sync_batch_norm", "transformers"),
}

LAYER_OF = {unit: layer for layer, units in enumerate(reversed(LAYERS)) for unit in units}
FILES = sorted(path.relative_to(PACKAGE) for path in PACKAGE.rglob("*.py"))


@dataclass(frozen=True)
class Import:
    """One import at any place in a file."""

    module: str
    line: int
    typing_only: bool


@cache
def nodes_of(path: Path) -> list[ast.AST]:
    """All nodes of a file's syntax tree, the module first."""
    return list(ast.walk(ast.parse((PACKAGE / path).read_text())))


@cache
def imports(path: Path) -> list[Import]:
    return list(_imports(path))


def _imports(path: Path) -> Iterator[Import]:
    for_types = {
        id(inner)
        for node in nodes_of(path)
        if isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test)
        for statement in node.body
        for inner in ast.walk(statement)
    }
    for node in nodes_of(path):
        if not isinstance(node, ast.Import | ast.ImportFrom | ast.Call):
            continue
        found: list[str] = []
        if isinstance(node, ast.Import):
            found = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}:{node.lineno}: write the full name of the module"
            # For example `from gossip_hvd.transport import mpi`, which imports a module.
            found = [
                f"{node.module}.{a.name}" for a in node.names if is_module(node.module, a.name)
            ]
            found = found or [node.module or ""]
        elif (
            isinstance(node, ast.Call)
            and ast.unparse(node.func) in ("importlib.import_module", "import_module", "__import__")
            and node.args
            and isinstance(node.args[0], ast.Constant)
        ):
            found = [str(node.args[0].value)]
        for name in found:
            yield Import(name, node.lineno, id(node) in for_types)


def is_module(package: str | None, name: str) -> bool:
    if package is None or package.split(".")[0] != "gossip_hvd":
        return False
    folder = PACKAGE.joinpath(*package.split(".")[1:])
    return (folder / f"{name}.py").exists() or (folder / name / "__init__.py").exists()


def unit(path: Path) -> str:
    """The folder that has its own layer, or the name of a file directly in the package."""
    parts = path.with_suffix("").parts
    folders = ["/".join(parts[:depth]) for depth in range(len(parts), 0, -1)]
    return next(
        (folder for folder in folders if folder in LAYER_OF), path.parts[0].removesuffix(".py")
    )


def unit_of(module: str) -> str | None:
    return unit(file_of(module)) if module.split(".")[0] == "gossip_hvd" else None


def file_of(module: str) -> Path:
    folder = Path(*module.split(".")[1:])
    return folder / "__init__.py" if (PACKAGE / folder).is_dir() else folder.with_suffix(".py")


def test_the_top_of_the_pytorch_adapter_holds_only_public_modules() -> None:
    found = {path.stem for path in (PACKAGE / "torch").glob("*.py")}
    assert found - PUBLIC_IN_TORCH == {"__init__"}


def test_every_unit_has_a_layer() -> None:
    units = {unit(path) for path in FILES}
    assert units <= set(LAYER_OF), "give new units a layer here and a line in ARCHITECTURE.md"


def test_imports_go_down_only() -> None:
    upward = []
    for path in FILES:
        here = unit(path)
        for one in imports(path):
            there = unit_of(one.module)
            if there is None or there == here or one.typing_only or here not in LAYER_OF:
                continue
            if LAYER_OF[there] >= LAYER_OF[here]:
                upward.append(f"{path}:{one.line} imports {one.module}")
    assert not upward, "\n".join(upward)


def is_of_plug_in(path: Path) -> bool:
    return path.parts[0] not in ("anywhere", "tools", "info") and unit(path) not in ENTRANCES


def test_the_plug_in_imports_neither_anywhere_nor_the_tools() -> None:
    """Not even for annotations; ``job/backend.py`` alone loads a module by its name."""
    for path in filter(is_of_plug_in, FILES):
        for one in imports(path):
            is_ours = one.module.startswith("gossip_hvd.")
            assert not is_ours or is_of_plug_in(file_of(one.module)), f"{path}:{one.line}"


@pytest.mark.slow
def test_a_step_under_horovod_loads_neither_anywhere_nor_the_tools() -> None:
    outcome = launch(PROGRAMS / "plug_in_alone.py", 2, cold=True)
    assert outcome.code == 0, outcome.text
    assert outcome.out.count("loaded: []") == 2, outcome.text


def test_the_top_has_few_folders_and_they_form_no_circle() -> None:
    folders = {path.parts[0] for path in FILES if len(path.parts) > 1}
    assert len(folders) <= 19
    needs: dict[str, set[str]] = {folder: set() for folder in folders}
    for path in FILES:
        if path.parts[0] in folders and unit(path) not in ENTRANCES:
            ours = [file_of(one.module) for one in imports(path) if unit_of(one.module)]
            tops = {one.parts[0] for one in ours if unit(one) not in ENTRANCES}
            needs[path.parts[0]] |= tops & folders - {path.parts[0]}
    TopologicalSorter(needs).prepare()  # It raises CycleError.


def test_imports_have_no_cycles() -> None:
    """This includes imports within a unit, inside functions, and for annotations."""
    needs = {
        path: {
            file_of(one.module)
            for one in imports(path)
            if one.module.startswith("gossip_hvd.") and file_of(one.module) in FILES
        }
        - {path}
        for path in FILES
    }
    TopologicalSorter(needs).prepare()  # Its CycleError names the files.


def test_external_libraries_are_imported_in_one_place() -> None:
    for path in FILES:
        for one in imports(path):
            importers = IMPORTERS.get(one.module.split(".")[0])
            assert importers is None or one.typing_only or str(path).startswith(importers), (
                f"gossip_hvd/{path}:{one.line} imports {one.module}: only {importers} may"
            )


@pytest.mark.prose
def test_files_begin_with_a_sentence() -> None:
    for path in FILES:
        doc = ast.get_docstring(nodes_of(path)[0])
        assert doc, f"gossip_hvd/{path} needs a docstring that says what it is for"
        assert doc.splitlines()[0].endswith((".", "?")), f"gossip_hvd/{path}: no complete sentence"


def test_only_one_kind_of_session_knows_that_nodes_may_be_lost() -> None:
    """All others call methods that both kinds have; ``init`` chooses the kind."""
    outside = {
        (str(path), one.module)
        for path in FILES
        for one in imports(path)
        if unit_of(one.module)
        and str(file_of(one.module)).startswith("anywhere/elastic/")
        and not str(path).startswith(("anywhere/elastic/", "tools/commands/"))
    }
    assert outside == {("anywhere/backend.py", "gossip_hvd.anywhere.elastic.session")}


def loaded_by(statement: str) -> set[str]:
    """The top-level modules that a new interpreter has loaded after a statement."""
    code = (
        f"{statement}\nimport sys\nprint(*sorted({{name.split('.')[0] for name in sys.modules}}))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=60 * SLOWER,
        check=True,
    )
    return set(done.stdout.split())


HEAVY = {"torch", "tensorflow", "keras", "horovod", "mpi4py"}


def test_importing_the_package_loads_no_libraries() -> None:
    assert not loaded_by("import gossip_hvd") & (HEAVY | {"numpy", "ml_dtypes"})


def test_names_that_the_package_lacks_are_explained() -> None:
    with pytest.raises(AttributeError, match="Keep `import horovod`"):
        gossip_hvd.run  # noqa: B018
    with pytest.raises(AttributeError, match="no attribute 'nothing'"):
        gossip_hvd.nothing  # noqa: B018


@pytest.mark.parametrize("module", ["simulate", "job.session", "transport.mpi", "adapter.front"])
def test_the_core_loads_no_framework_and_starts_no_mpi(module: str) -> None:
    loaded = loaded_by(f"import gossip_hvd.{module}")
    assert "numpy" in loaded
    assert not loaded & HEAVY


PICKLING = {
    *("bcast", "allgather", "gather", "scatter", "alltoall", "allreduce", "reduce"),
    *("send", "recv", "isend", "irecv", "sendrecv", "ssend", "bsend"),
}
"""Methods of mpi4py that pickle Python values. Those for arrays begin with a capital letter."""

PICKLERS = {"pickle", "marshal", "shelve", "dill", "joblib"}

LOADERS = {"torch.load", "np.load", "numpy.load", "joblib.load", "eval", "exec", "compile"}
"""Functions that may execute code from the data that they read."""


def test_only_operations_on_objects_use_pickle() -> None:
    for path in FILES:
        for one in imports(path):
            assert one.module.split(".")[0] not in PICKLERS, f"gossip_hvd/{path}:{one.line}"
            if one.module == "cloudpickle":
                assert path.name == "functions.py"
        for node in nodes_of(path):
            if isinstance(node, ast.Call):
                assert ast.unparse(node.func) not in LOADERS, f"gossip_hvd/{path}:{node.lineno}"
            if isinstance(node, ast.Attribute) and node.attr in PICKLING:
                assert "comm" not in ast.unparse(node.value).lower(), (
                    f"gossip_hvd/{path}:{node.lineno}"
                )


WIDEN_THEMSELVES = (
    "torch/core/operations/precision.py",
    "torch/core/device/scaled.py",
    "torch/core/device/top_k.py",
)
"""The function that all others call, and the codecs that run on CUDA only."""

WIDENS = re.compile(r"\.double\(\)$|\b(to|type|as_tensor)\([^()]*torch\.(float64|double)\b")


def test_tensors_are_widened_by_host_float64_only() -> None:
    """Other ways raise on a device without float64, or silently give zeros."""
    for path in [one for one in FILES if one.as_posix().startswith(IMPORTERS["torch"])]:
        for node in () if path.as_posix() in WIDEN_THEMSELVES else nodes_of(path):
            if isinstance(node, ast.Call):
                assert not WIDENS.search(ast.unparse(node)), f"gossip_hvd/{path}:{node.lineno}"


LOGS_ITSELF = "messages.py"
"""Where the standard library's ``logging`` may make a logger."""


def test_sampling_and_correcting_import_no_check() -> None:
    for path in FILES:
        if path.as_posix().startswith(("auto/sampling/", "adapter/corrector.py")):
            assert not [one for one in imports(path) if ".checks" in one.module], path


def test_every_message_is_given_by_one_module() -> None:
    """A logger that a file uses directly is silent after ``logging.config.dictConfig``."""
    for path in [one for one in FILES if not one.as_posix().startswith(LOGS_ITSELF)]:
        for node in nodes_of(path):
            if isinstance(node, ast.Call):
                logs = re.search(r"\bgetLogger$|\blog(ger|ging)?\.warning$", ast.unparse(node.func))
                assert not logs, f"gossip_hvd/{path}:{node.lineno}: call messages.warn"


def test_only_a_model_assigns_its_attributes() -> None:
    """A feature keeps its own state; other facts are arguments of ``Model``."""
    own = Path("adapter/model.py")

    def assigned(path: Path, owner: str) -> dict[str, int]:
        return {
            node.attr: node.lineno
            for node in nodes_of(path)
            if isinstance(node, ast.Attribute)
            and isinstance(node.ctx, ast.Store)
            and ast.unparse(node.value).endswith(owner)
        }

    attributes = assigned(own, "self")
    assert {"sharded", "ended"} <= attributes.keys()
    for path in FILES:
        for name, line in assigned(path, "model").items():
            assert name not in attributes, f"gossip_hvd/{path}:{line}"
