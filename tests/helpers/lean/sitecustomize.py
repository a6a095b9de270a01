"""Makes the programs that tests launch faster. Python imports this module at its start.

It hides packages that Keras, TensorFlow and Lightning import if they are installed, and do without
otherwise: this saves seconds of processor time.

Python's garbage collector runs less often. TensorFlow creates so many objects while it traces a
graph that the collector took a sixth of the time. And it leaves out what was imported before MPI:
a framework's million objects, which it would visit several times at the program's end.
"""

import gc
import importlib.metadata
import os
import sys

HIDDEN: list[str] = []
_installed = importlib.metadata.distribution


def _distribution(distribution_name: str) -> importlib.metadata.Distribution:
    """Lightning's metrics ask for a package's version, and import it if it has one."""
    if distribution_name in HIDDEN:
        raise importlib.metadata.PackageNotFoundError(distribution_name)
    return _installed(distribution_name)


def _keep_imports(phase: str, _: object) -> None:
    if "mpi4py.MPI" in sys.modules:
        gc.callbacks.remove(_keep_imports)  # A KeyboardInterrupt that fell in here would be lost.
    elif phase == "start":
        gc.freeze()


def hide_packages() -> None:
    """Hide those that the environment names now, and no others."""
    for name in HIDDEN:
        del sys.modules[name]
    HIDDEN[:] = os.environ.get("GOSSIP_TESTS_HIDDEN", "").split()
    for name in HIDDEN:
        sys.modules.setdefault(name, None)  # type: ignore[arg-type]


hide_packages()
importlib.metadata.distribution = _distribution

gc.set_threshold(50_000, 20, 20)
gc.callbacks.append(_keep_imports)
