"""Runs tests over UCX, which Open MPI uses on InfiniBand; here UCX itself sends by TCP.

    .venv/bin/python tools/over_ucx.py                  the transport's tests, and one that trains
    .venv/bin/python tools/over_ucx.py tests/engine     these arguments of pytest instead

conda-forge's Open MPI and UCX are installed into ``build/ucx-env``, with a Python that sees the
packages of ``.venv``. Horovod is not built again, since all releases of Open MPI 4.1 have one ABI.
"""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

from console import SetupError, run_logged
from environment import Environment
from stacks import conda_install

PROJECT = Path(__file__).resolve().parent.parent
PACKAGES = ("openmpi=4.1.*=h*", "ucx")
TESTS = (
    "tests/transport/test_ucx.py",
    "tests/transport/test_wires.py",
    "tests/collectives/test_group.py",
    "tests/adapters/torch/test_torch_methods.py::test_mpi_equals_the_simulated_wire_bit_by_bit",
)
SETTINGS = {
    "OMPI_MCA_pml": "ucx",
    # Otherwise Open MPI takes UCX only on NVIDIA's adapters.
    "OMPI_MCA_pml_ucx_tls": "any",
    "OMPI_MCA_pml_ucx_devices": "any",
    "UCX_TLS": "tcp,self",
    "UCX_NET_DEVICES": "lo",
}


def make(environment: Environment) -> None:
    """Install Open MPI, UCX and a Python, unless an earlier run has done so."""
    packages = sysconfig.get_path("purelib")
    key = f"{PACKAGES} {packages} {sys.version}"
    if environment.is_current("ucx", key):
        return
    print(f"Installing Open MPI and UCX into {environment.folder}", flush=True)
    conda_install(environment, PACKAGES)
    venv = [sys.executable, "-m", "venv", "--without-pip", f"{environment.folder}"]
    run_logged(venv, log=environment.records / "venv.log")
    line = f"import site; site.addsitedir({packages!r})\n"
    (environment.packages / "packages_of_venv.pth").write_text(line, encoding="utf-8")
    environment.write_record("ucx", key)


def main() -> int:
    """Run pytest in that environment; returns its exit code."""
    environment = Environment(PROJECT / "build" / "ucx-env")
    try:
        make(environment)
    except SetupError as error:
        print(f"make test-ucx: {error}", file=sys.stderr)
        return 1
    variables = {
        **os.environ,
        **SETTINGS,
        "PATH": f"{environment.programs}{os.pathsep}{os.environ.get('PATH', os.defpath)}",
        "OPAL_PREFIX": f"{environment.folder}",
        "LD_LIBRARY_PATH": f"{environment.folder / 'lib'}",  # It beats Horovod's own search path.
    }
    command = [f"{environment.python}", "-m", "pytest", "-m", "", *(sys.argv[1:] or TESTS)]
    return subprocess.run(command, env=variables, cwd=PROJECT, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
