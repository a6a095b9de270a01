"""Makes environments like those in which vendors ship Horovod: old Python, NumPy and frameworks.

Python, NumPy, PyTorch and MPI come from conda-forge, TensorFlow from pip. Horovod is compiled
without optimization, which takes a fraction of the time: these environments are for tests, not for
measurements. Stacks with the same framework and the same kind of MPI share one build.
"""

from __future__ import annotations

import json
import re
import shutil
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from bundle import LIBRARIES
from console import SetupError, run_logged
from device import Device
from environment import Environment
from horovod_build import CMAKE_FILES, build_variables, compiled_so_far
from prerequisites import cxx

HOROVOD = "0.28.1"
CONDA = ("pip", "setuptools<80", "wheel", "cffi", "cloudpickle", "psutil", "pyyaml", "packaging")
FOR_TESTS = ("pytest", "pytest-xdist", "hypothesis", "networkx", "safetensors", "scikit-learn")
TOOLCHAIN = """
include("{usual}")
add_compile_options(-O0)
# MPI's headers lie beside those of conda-forge's protobuf, which must not hide TensorFlow's.
add_compile_options("-idirafter{prefix}/include")
"""


@dataclass(frozen=True)
class Stack:
    """The versions of one environment; a framework without a version is not installed.

    ``pip`` has further packages, and ``legacy_keras`` makes ``tf.keras`` Keras 2.
    """

    name: str
    python: str
    numpy: str
    mpi: str
    mpi4py: str
    torch: str = ""
    tensorflow: str = ""
    pip: tuple[str, ...] = ()
    horovod: str = HOROVOD
    legacy_keras: bool = field(default=False, repr=False)


STACKS = (
    Stack(
        "floor", "3.10", "1.23", "openmpi=4.1", "3.1", torch="2.0", tensorflow="2.13.1",
        pip=(
            "ml_dtypes==0.2.0", "matplotlib==3.7.0", "rich==11.0.0", "pyparsing==3.0.9",
            "cryptography==38.0.4", "humanize==4.16.0", "psutil==5.9.0", "xxhash==3.1.0",
        ),
    ),
    Stack("aurora", "3.10", "1.26", "mpich=4", "3.1", torch="2.1", tensorflow="2.15.0"),
    Stack("azure-automl", "3.10", "1.23", "openmpi=5", "4", torch="2.8"),
    Stack(
        "databricks-15.4", "3.11", "1.23", "openmpi=4.1", "3.1", torch="2.3", tensorflow="2.16.1",
        pip=("tf-keras==2.16.0", "matplotlib==3.7.2"), horovod=f"{HOROVOD}+db1", legacy_keras=True,
    ),
    Stack(
        "databricks-14.3", "3.10", "1.23", "openmpi=4.1", "3.1", torch="2.0", tensorflow="2.14.1",
        pip=("matplotlib==3.7.0",), horovod=f"{HOROVOD}+db1",
    ),
    Stack(
        "azure-tensorflow", "3.11", "1.23", "openmpi=4.1", "3.1", tensorflow="2.16.1",
        pip=("tf-keras==2.16.0",),
    ),
    Stack(
        "ngc-25.02", "3.12", "1.26", "openmpi=4.1", "3.1", tensorflow="2.17.0",
        pip=("keras==3.3.3", "tf-keras==2.17.0"),
    ),
    Stack("easybuild-2023a", "3.11", "1.25", "openmpi=4.1", "3.1", tensorflow="2.15.0"),
    Stack("lumi", "3.10", "1.26", "mpich=4", "3.1", tensorflow="2.16.1"),
    Stack("conda-forge", "3.11", "2", "openmpi=5", "4", torch="2.13", tensorflow="2.21.0"),
    Stack(
        "trainers", "3.10", "1.23", "openmpi=4.1", "3.1", torch="2.0",
        pip=(
            "lightning==2.1.0", "pytorch_lightning==2.1.0", "torchmetrics==1.2.0",
            "accelerate==0.30.0", "transformers==4.41.0", "huggingface_hub==0.23.0",
        ),
    ),
)  # fmt: skip


def make(stack: Stack, folder: Path) -> Environment:
    """Make a stack in ``folder/NAME``, without this package; finished steps are not repeated."""
    environment = Environment(folder.resolve() / stack.name)
    for step in (from_conda_forge, from_pip, with_horovod):
        if not environment.is_current(step.__name__, f"{stack}"):
            print(f"{stack.name}: {step.__name__.replace('_', ' ')}", flush=True)
            step(stack, environment)
            environment.write_record(step.__name__, f"{stack}")
    return environment


def from_conda_forge(stack: Stack, environment: Environment) -> None:
    """Install Python, NumPy, MPI and PyTorch."""
    wanted = [f"python={stack.python}", f"numpy={stack.numpy}", f"mpi4py={stack.mpi4py}", *CONDA]
    wanted += [f"{stack.mpi}.*=h*"]  # Builds named external_* expect the machine's own MPI.
    wanted += [f"pytorch={stack.torch}.*=cpu_generic*"] if stack.torch else []
    conda_install(environment, wanted)


def conda_install(environment: Environment, wanted: Sequence[str]) -> None:
    """Install packages of conda-forge, and create the environment if it is new."""
    program = next(filter(shutil.which, ("micromamba", "mamba", "conda")), None)
    if program is None:
        raise SetupError("these environments come from conda-forge: install micromamba or conda.")
    verb = "install" if (environment.folder / "conda-meta").exists() else "create"
    options = ["--yes", "--override-channels", "--channel", "conda-forge"]
    run_logged(
        [program, verb, *options, "--prefix", f"{environment.folder}", *wanted],
        log=environment.folder.with_name(f"{environment.folder.name}.log"),
    )


def from_pip(stack: Stack, environment: Environment) -> None:
    """Install TensorFlow and what the tests need."""
    wanted = [f"numpy=={environment.versions()['numpy']}", *stack.pip, *FOR_TESTS]
    wanted += [f"tensorflow-cpu=={stack.tensorflow}"] if stack.tensorflow else []
    # tf-keras would bring the CUDA build of TensorFlow.
    alone = [name for name in wanted if name.startswith("tf-keras")]
    together = [name for name in wanted if name not in alone]
    environment.pip("install", "--no-compile", *together, log="packages.log")
    if alone:
        environment.pip("install", "--no-compile", "--no-deps", *alone, log="tf-keras.log")


def with_horovod(stack: Stack, environment: Environment) -> None:
    """Join the builds for the stack's frameworks into one wheel, and install it."""
    folder = environment.records / "wheel"
    shutil.rmtree(folder, ignore_errors=True)
    files = folder / "files"
    metadata = files / "horovod" / "metadata.json"
    built_for: dict[str, str] = {}
    for framework in ("tensorflow", "torch"):
        if getattr(stack, framework):
            with zipfile.ZipFile(built(stack, framework, environment)) as archive:
                archive.extractall(files)
            built_for.update(json.loads(metadata.read_text(encoding="utf-8")))
    metadata.write_text(json.dumps(built_for), encoding="utf-8")
    relabel(files, stack)
    # A build may come from another stack, and must not load that one's MPI.
    environment.pip("install", "patchelf", log="patchelf.log")
    for library in files.glob("horovod/*/*.so"):
        patch = [f"{environment.programs / 'patchelf'}", "--force-rpath", "--set-rpath", LIBRARIES]
        run_logged([*patch, f"{library}"], log=environment.records / "patchelf.log")
    pack = [f"{environment.python}", "-m", "wheel", "pack", "--dest-dir", f"{folder}", f"{files}"]
    run_logged(pack, log=environment.records / "horovod-join.log")
    wheel = next(folder.glob("*.whl"))
    environment.pip("install", "--no-deps", "--force-reinstall", f"{wheel}", log="horovod-pip.log")
    shutil.rmtree(folder)


def built(stack: Stack, framework: str, environment: Environment) -> Path:
    """Horovod's wheel for one framework, compiled now unless another stack has left a fitting one.

    Open MPI 4.1 and 5 have one ABI, and TensorFlow's part does not use Python's.
    """
    parts = [framework, getattr(stack, framework), stack.mpi.partition("=")[0]]
    parts += [stack.python] if framework == "torch" else []
    folder = environment.folder.parent / "horovod" / "-".join(parts)
    if not any(folder.glob("*.whl")):
        folder.mkdir(parents=True, exist_ok=True)
        toolchain = folder / "toolchain.cmake"
        text = TOOLCHAIN.format(usual=CMAKE_FILES / "toolchain.cmake", prefix=environment.folder)
        toolchain.write_text(text, encoding="utf-8")
        variables = build_variables(environment, [framework], Device(None, "CPU"))
        variables.pop("OPAL_PREFIX", None)  # The Python of .venv sets it, for its own MPI.
        # conda-forge's MPI wrappers would call conda-forge's compiler.
        variables |= dict.fromkeys(("OMPI_CXX", "MPICH_CXX"), cxx()[0])
        options = ["--verbose", "--no-cache-dir", "--no-deps", "--no-build-isolation"]
        source = ["--no-binary", "horovod", f"horovod=={HOROVOD}", "--wheel-dir", f"{folder}"]
        run_logged(
            [f"{environment.python}", "-m", "pip", "wheel", *options, *source],
            log=folder / "horovod.log",
            environment={**variables, "CMAKE_TOOLCHAIN_FILE": f"{toolchain}"},
            progress=compiled_so_far,
        )
    return next(folder.glob("*.whl"))


def relabel(files: Path, stack: Stack) -> None:
    """Give an unpacked wheel of Horovod the stack's Python, and the version of its vendor."""
    digits = stack.python.replace(".", "")
    for library in list(files.glob("horovod/*/*.cpython-*.so")):
        name, tag, _ = library.name.split(".")
        library.rename(library.with_name(f"{name}.cpython-{digits}-{tag.split('-', 2)[2]}.so"))
    about = files / f"horovod-{stack.horovod}.dist-info"
    (files / f"horovod-{HOROVOD}.dist-info").rename(about)
    for file, old, new in (
        (about / "WHEEL", r"cp\d+-cp\d+", f"cp{digits}-cp{digits}"),
        (about / "METADATA", f"Version: {HOROVOD}", f"Version: {stack.horovod}"),
        (files / "horovod" / "__init__.py", HOROVOD, stack.horovod),
    ):
        file.write_text(re.sub(old, new, file.read_text(encoding="utf-8")), encoding="utf-8")
