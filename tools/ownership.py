"""Says whose environment a folder holds, so that a clone changes and removes only its own.

``.venv`` may be the user's own environment, or a link to a folder on a larger disk.
``make clean`` runs this file.
"""

from __future__ import annotations

import os
import shutil
import uuid
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from console import SetupError
from environment import Environment

PARTS = ("bin", "etc", "include", "lib", "lib64", "share", "pyvenv.cfg", ".gitignore", ".setup")
"""What the set-up makes in an environment's folder. Other files there are the user's."""

ENVIRONMENTS = ("build/matrix", "build/bundle")
"""Where other commands than the set-up make environments."""

BUILT = (
    *ENVIRONMENTS,
    *("build/lib", "build/lib.*", "build/bdist.*", "build/gpu", "build/peers"),
    *("build/docs-env", "build/site", "build/ucx-env", "build/ucx-env.log"),
    *("dist/gossip_hvd-*", "gossip_hvd.egg-info", "gossip_hvd/buffer/loops-*"),
)
"""What a clone's commands write beside its environment. Other files there are the user's."""

ID = ".clone-id"
"""A file that moves with a clone, so that an environment outside it knows the clone again."""


def is_own(environment: Environment, clone: Path) -> bool:
    """Whether this clone has made the environment, here or before it was moved."""
    folder, maker = environment.folder, maker_of(environment)
    if maker == clone or any(folder.is_relative_to(clone / place) for place in ENVIRONMENTS):
        return True
    if maker is not None and folder_of(maker) == folder:  # That clone still uses it.
        return False
    if folder == clone / ".venv":
        return any(environment.records.glob("*.stamp"))
    known = environment.record("clone-id")
    return bool(maker and known and known == id_of(clone) and known != id_of(maker))


def maker_of(environment: Environment) -> Path | None:
    """Where the clone was that has made the environment; None if no clone is recorded."""
    if environment.record("clone"):
        return Path(environment.record("clone"))
    # Earlier versions recorded only where they made the environment.
    made_in = Path(environment.record("venv").rpartition("\n")[2])
    return made_in.parent if made_in.name == ".venv" else None


def folder_of(clone: Path) -> Path:
    """The folder to which a clone's ``.venv`` leads."""
    return Path(os.path.realpath(clone / ".venv"))


def id_of(clone: Path) -> str:
    """The content of a clone's ``ID``; empty if it has none."""
    with suppress(OSError):
        return (clone / ID).read_text(encoding="utf-8")
    return ""


def claim(environment: Environment, clone: Path) -> None:
    """Record that the environment is this clone's.

    Raises:
        SetupError: the folder holds another environment, or parts of one.
    """
    folder = environment.folder
    found = [name for name in PARTS if os.path.lexists(folder / name)]
    if found and not is_own(environment, clone):
        maker = maker_of(environment)
        what = f"the environment of {maker}" if maker else ", ".join(found)
        remedy = (
            "Move it away, and make creates its own. If it has Horovod, you need no make: "
            ".venv/bin/pip install ."
            if folder == clone / ".venv"
            else "An environment runs the code of one clone, so give this one its own: "
            "ln -sfn /a/new/folder .venv"
        )
        raise SetupError(
            f"{folder} holds {what}, which this clone has not made; nothing was changed. {remedy}"
        )
    environment.write_record("clone", f"{clone}")
    if clone not in folder.parents and not id_of(clone):
        with suppress(OSError):  # A clone that cannot be written is known by its path alone.
            (clone / ID).write_text(uuid.uuid4().hex, encoding="utf-8")
    environment.write_record("clone-id", id_of(clone))


def empty(environment: Environment, clone: Path) -> None:
    """Remove what this clone has made in the environment's folder."""
    if is_own(environment, clone):
        _remove(environment.folder / name for name in PARTS)


def clean(clone: Path) -> None:
    """Remove this clone's environment and what it has built, and say what stays."""
    environment = Environment(folder_of(clone))
    own = is_own(environment, clone)
    empty(environment, clone)
    _leave(environment.folder, remove=own and environment.folder == clone / ".venv")
    # Where a link leads, others may have written under the same names.
    _remove([path for name in BUILT for path in clone.glob(name) if not path.parent.is_symlink()])
    for folder in (clone / "build", clone / "dist"):
        if not folder.is_symlink():
            _leave(folder, remove=True)


def _remove(paths: Iterable[Path]) -> None:
    for path in paths:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


def _leave(folder: Path, *, remove: bool) -> None:
    """Name what stays in a folder; ``remove`` it if nothing does."""
    if left := ", ".join(sorted(path.name for path in folder.glob("*"))):
        print(f"{folder} keeps what this clone has not made: {left}")
    elif remove:
        with suppress(OSError):  # A disk may be mounted there.
            folder.rmdir()


if __name__ == "__main__":
    clean(Path(__file__).resolve().parent.parent)
