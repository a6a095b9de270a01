"""Prepares the environment in which the Python processes of a command get our adapters.

One folder comes first on ``PYTHONPATH``, which launchers such as torchrun hand down. It holds a
``sitecustomize`` module, and the metadata of a package with Lightning's entry point for callbacks.
So nothing is installed, and programs that ``run`` has not started are not affected.
"""

from __future__ import annotations

import os
from pathlib import Path

from gossip_hvd.anywhere.supervisor import startup

METADATA = "Metadata-Version: 2.1\nName: gossip_hvd_run\nVersion: 0\n"

ENTRY_POINTS = f"""\
[lightning.pytorch.callbacks_factory]
gossip_hvd = {startup.NAME}:{startup.lightning_callbacks.__name__}

[pytorch_lightning.callbacks_factory]
gossip_hvd = {startup.NAME}:{startup.pytorch_lightning_callbacks.__name__}
"""


def inject(folder: Path) -> dict[str, str]:
    """Write these files into a subfolder of the run's, and return the variables for the command."""
    path = folder / "python"
    (package := path / "gossip_hvd_run-0.dist-info").mkdir(parents=True)
    (package / "METADATA").write_text(METADATA, encoding="utf-8")
    (package / "entry_points.txt").write_text(ENTRY_POINTS, encoding="utf-8")
    (path / "sitecustomize.py").write_bytes(Path(startup.__file__).read_bytes())
    paths = filter(None, [f"{path}", os.environ.get("PYTHONPATH")])
    hash_seed = os.environ.get("PYTHONHASHSEED") or "0"  # Sets then have one order on all machines.
    return {"PYTHONPATH": os.pathsep.join(paths), "PYTHONHASHSEED": hash_seed}
