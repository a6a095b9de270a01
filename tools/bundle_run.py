"""Installs the bundle beside this file, and runs the program of ``make test-gpu``.

Start it with the Python that has PyTorch. It needs no network, no pip and no root, and installs
into ``.venv`` of its own folder only. Arguments are passed on.
"""

import json
import os
import platform
import runpy
import shutil
import subprocess
import sys
import venv
from importlib.util import find_spec
from pathlib import Path

BUNDLE = Path(__file__).resolve().parent
VENV = BUNDLE / ".venv"
PYTHON = VENV / "bin" / "python"


def this_machine():
    """What Horovod's wheel depends on."""
    torch = find_spec("torch")
    said = runpy.run_path(f"{Path(torch.origin).with_name('version.py')}") if torch else {}
    return {
        "Python": ".".join(platform.python_version_tuple()[:2]),
        "processor": platform.machine(),
        "PyTorch": said.get("__version__", "none").partition("+")[0],
        "CUDA": said.get("cuda") or "none",
    }


def install():
    """Make an environment of the wheels, which finds this Python's packages after its own."""
    venv.create(VENV, clear=True, symlinks=True)
    wheels = sorted((BUNDLE / "wheels").glob("*.whl"))
    (pip,) = (wheel for wheel in wheels if wheel.name.startswith("pip-"))
    wheels.remove(pip)
    options = ["--isolated", "install", "--quiet", "--no-index", "--no-deps", "--no-compile"]
    if subprocess.call([PYTHON, "-I", pip / "pip", *options, *wheels]):
        sys.exit("The bundle's wheels cannot be installed here; pip says above why.")
    (packages,) = VENV.glob("lib/python*/site-packages")
    shutil.copy(BUNDLE / "openmpi_in_venv.py", packages)
    lines = [*(folder for folder in sys.path if folder != f"{BUNDLE}"), "import openmpi_in_venv"]
    (packages / "bundle.pth").write_text("\n".join(lines) + "\n", encoding="utf-8")


def main():
    made_for = json.loads((BUNDLE / "made_for.json").read_text(encoding="utf-8"))
    for what, found in this_machine().items():
        if found != made_for[what]:
            sys.exit(
                f"This bundle is for {what} {made_for[what]}, and {sys.executable} has {found}. "
                "Start it with another Python, or make another bundle: see tools/README.md."
            )
    install()
    print(f"Installed. For your own programs: . {VENV / 'bin' / 'activate'}", flush=True)
    # The machine may have an MPI of its own, and variables that lead to it.
    libraries = filter(None, [f"{VENV / 'lib'}", os.environ.get("LD_LIBRARY_PATH")])
    own = {"OPAL_PREFIX": f"{VENV}", "LD_LIBRARY_PATH": os.pathsep.join(libraries)}
    path = os.pathsep.join([os.environ.get("PATH", os.defpath), f"{BUNDLE / 'iproute2'}"])
    variables = {**os.environ, **own, "PATH": path, "PYTHONPATH": f"{BUNDLE}"}
    os.execve(PYTHON, [PYTHON, "-m", "gpu", *sys.argv[1:]], variables)


if __name__ == "__main__":
    main()
