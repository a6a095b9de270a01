"""Says whose environment a folder holds, so that a clone changes and removes only its own.

``.venv`` may be a link to a folder on a larger disk. ``make clean`` runs this file.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from console import SetupError
from environment import Environment

PARTS = ("bin", "etc", "include", "lib", "lib64", "share", "pyvenv.cfg", ".setup")
"""What the set-up makes in an environment's folder. Other files there are the user's."""


def is_own(environment: Environment, clone: Path) -> bool:
    """Whether the environment lies in this clone, or was made by it."""
    folder = environment.folder
    inside = folder == clone / ".venv" or clone / "build" in folder.parents
    return inside or environment.record("clone") == f"{clone}"


def claim(environment: Environment, clone: Path) -> None:
    """Record that the environment is this clone's.

    Raises:
        SetupError: the folder holds another environment, or parts of one.
    """
    found = [name for name in PARTS if (environment.folder / name).exists()]
    if found and not is_own(environment, clone):
        owner = environment.record("clone")
        what = f"the environment of {owner}" if owner else ", ".join(found)
        raise SetupError(
            f"{environment.folder} holds {what}, which this clone has not made; nothing was "
            f"changed. An environment runs the code of one clone, so give this one its own: "
            f"ln -sfn /a/new/folder .venv"
        )
    environment.write_record("clone", f"{clone}")


def empty(environment: Environment, clone: Path) -> None:
    """Remove what this clone has made in the environment's folder."""
    if not is_own(environment, clone):
        return
    for part in (environment.folder / name for name in PARTS):
        if part.is_dir() and not part.is_symlink():
            shutil.rmtree(part)
        else:
            part.unlink(missing_ok=True)


if __name__ == "__main__":
    project = Path(__file__).resolve().parent.parent
    empty(Environment((project / ".venv").resolve()), project)
