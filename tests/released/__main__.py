"""Lets the code of a release write its files: ``python -m released NAME CHECKOUT``."""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from released import HERE

FAILING = """
from released.torch_sample import Training, hvd
hvd.init(node_size=1)
run = Training("slowmo")
for step in range(20):
    if step == 12 and hvd.rank() == 1:
        raise ValueError("on purpose")
    run.step()
"""


def write_samples(release: str, checkout: Path) -> None:
    paths = checkout, checkout / "tests/helpers", HERE.parent

    def run(*arguments: str, check: bool = True, **settings: str) -> None:
        environ = {f"GOSSIP_HVD_{name}": value for name, value in settings.items()}
        environ["PYTHONPATH"] = os.pathsep.join(map(str, paths))
        command = ["mpirun", "--bind-to", "none", "-np", "2", sys.executable]
        subprocess.run([*command, *arguments], env=os.environ | environ, cwd=folder, check=check)

    def pack(name: str) -> None:
        with tarfile.open(HERE / f"{name}.tar.xz", "w:xz") as files:
            files.add(folder, ".")

    with tempfile.TemporaryDirectory() as folder:
        run("-m", "released.torch_sample", "torch")
        run("-m", "released.keras_sample", "keras")
        run("-c", FAILING, check=False, RECORD_DIR="records", OBSERVE="observed")
        run("-m", "gossip_hvd", "bench", "--steps", "0", "--json", "bench.json", NODE_SIZE="1")
        for log in Path(folder).glob("*/*.jsonl"):  # They say where the program was.
            text = log.read_text()
            for path in (HERE.parent, checkout, sys.prefix, folder):
                text = text.replace(f"{path}/", "")
            log.write_text(text)
        pack(release)
    for kind in ("auto", "resumed"):
        with tempfile.TemporaryDirectory() as folder:
            run("-m", f"released.{kind}_sample", ".")
            pack(f"{release}.{kind}")


if __name__ == "__main__":
    write_samples(sys.argv[1], Path(sys.argv[2]).resolve())
