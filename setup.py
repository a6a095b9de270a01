"""Gives the wheel its dependencies, its URLs and a README without relative links.

The project's address is ``GOSSIP_SOURCE_URL`` if that is set, else the clone's remote ``origin``
if that is on a public host. Without an address the wheel has no URLs.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

from setuptools import setup

# Horovod is missing here on purpose. It must be compiled against the frameworks and the MPI that it
# shall serve, so an installer that met its name would build it too early, or for the wrong ones.
REQUIRES = (
    "matplotlib>=3.7",
    "ml_dtypes>=0.2,<1",
    "mpi4py>=3.1,<5",
    "numpy>=1.23,<3",
    "rich>=11",
)
INSTALLED = """
import importlib.metadata, sys
for name in sys.argv[1:]:
    try:
        print(name, importlib.metadata.version(name))
    except importlib.metadata.PackageNotFoundError:
        pass
"""
SETTING = "GOSSIP_SOURCE_URL"
PUBLIC_HOSTS = ("github.com", "gitlab.com")
"""Any other remote may be a mirror or a company's server, whose name must not get into a wheel."""
ADDRESS = re.compile(
    r"(?:https://(?:[^/]*@)?(?P<host>[\w.-]+(?::\d+)?)/|(?:ssh://)?git@(?P<ssh>[\w.-]+)[:/])"
    r"(?P<path>[\w.~/-]+?)(?:\.git)?/?"
)
RELATIVE_LINK = re.compile(r"(!?)\[([^]]+)\]\((?!\w+://|#)([^)]+)\)")


def installed() -> dict[str, str]:
    """The versions of ``REQUIRES``, PyTorch and Horovod where pip installs.

    pip hides that environment from a build by two variables, so another process looks.
    """
    hiding = ("PYTHONPATH", "PYTHONNOUSERSITE") if "pip-build-env" in f"{sys.path}" else ()
    variables = {name: value for name, value in os.environ.items() if name not in hiding}
    names = ("torch", "horovod", *(line.partition(">=")[0] for line in REQUIRES))
    command = [sys.executable, "-c", INSTALLED, *names]
    answer = subprocess.run(command, capture_output=True, text=True, env=variables)
    return dict(line.split() for line in answer.stdout.splitlines() if line.count(" ") == 1)


def requirements(found: dict[str, str]) -> list[str]:
    """``REQUIRES``, and a limit that keeps the installed NumPy if pip would replace it.

    Of a package that is missing pip takes the newest, and upgrades NumPy to what that one asks for,
    which breaks a PyTorch or TensorFlow built for NumPy 1. No fixed range prevents it: an upper
    limit on ml_dtypes or matplotlib would downgrade them where they are new.
    """

    def release(version: str) -> list[int]:
        return [int(number) for number in re.findall(r"\d+", version)[:2]]

    floors = dict(line.partition(",")[0].split(">=") for line in REQUIRES)
    fits = {name for name in found.keys() & floors if release(found[name]) >= release(floors[name])}
    only_ddp = "torch" in found and "horovod" not in found  # Under torchrun nothing needs MPI.
    needed = [line for line in REQUIRES if not (only_ddp and line.startswith("mpi4py"))]
    if "numpy" not in fits or {"matplotlib", "ml_dtypes"} <= fits:
        return needed
    major, minor = release(found["numpy"])
    kept = f"numpy>={floors['numpy']},<{major}.{minor + 1}"
    return [kept if line.startswith("numpy") else line for line in needed]


def web_address(remote: str) -> str:
    """The page of a repository, without user and password; empty if ``remote`` names none."""
    found = ADDRESS.fullmatch(remote.strip())
    return f"https://{found['host'] or found['ssh']}/{found['path']}" if found else ""


def source_of(clone: Path) -> str:
    """The project's address; empty if none is known."""
    if SETTING in os.environ:
        address = web_address(os.environ[SETTING])
        if os.environ[SETTING] and not address:  # The value is not shown: it may hold a password.
            raise SystemExit(f"{SETTING} must be https://HOST/OWNER/NAME, or empty for no URLs.")
        return address
    # With --git-dir, git does not take the remote of a repository around this folder.
    command = ["git", f"--git-dir={clone / '.git'}", "config", "--local", "remote.origin.url"]
    try:
        address = web_address(subprocess.run(command, capture_output=True, text=True).stdout)
    except OSError:
        return ""
    return address if address.startswith(tuple(f"https://{host}/" for host in PUBLIC_HOSTS)) else ""


def urls(source: str) -> dict[str, str]:
    """The links that a package index shows."""
    pages = {"Source": "", "Documentation": "#the-manual", "Changelog": "/blob/HEAD/CHANGELOG.md"}
    return {name: f"{source}{page}" for name, page in pages.items()} if source else {}


def standing_alone(readme: str, source: str) -> str:
    """Let relative links lead to the repository at ``source``; without one they name their file."""

    def replaced(link: re.Match[str]) -> str:
        picture, text, path = link.groups()
        if source:
            return f"{picture}[{text}]({source}/{'raw' if picture else 'blob'}/HEAD/{path})"
        return f"`{path}`" if text == path else f"{text} (`{path}`)"

    return RELATIVE_LINK.sub(replaced, readme)


if __name__ == "__main__":
    source = source_of(Path.cwd())
    setup(
        install_requires=requirements(installed()),
        long_description=standing_alone(Path("README.md").read_text(encoding="utf-8"), source),
        long_description_content_type="text/markdown",
        project_urls=urls(source),
    )
