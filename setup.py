"""Builds the C loops, and gives the wheel its URLs and README; all else is in pyproject.toml.

The loops become a plain shared library that ``ctypes`` loads. It needs neither Python's headers nor
MPI, and one build serves every version of Python.

Whoever publishes the wheel names the project's address in ``GOSSIP_SOURCE_URL``. Without it the
wheel has no URLs, and nothing of the machine or the clone gets into it.
"""

import os
import re
import runpy
import shlex
import shutil
import subprocess
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext

LIBRARY_FILE = runpy.run_path(f"{Path(__file__).parent}/gossip_hvd/buffer/library_file.py")
"""The names of that module. The package cannot be imported while it is built."""

FLAGS = (
    *("-O3", "-fno-fast-math", "-fno-unsafe-math-optimizations", "-ffp-contract=off", "-fPIC"),
    "-fno-math-errno",  # It changes no value, and lets a loop with a square root use vectors.
)
"""Every operation is rounded by itself and in the written order, so all machines compute the same
bits. Some compilers, such as Intel's, use fast-math unless they are told not to."""

INSTALL_A_COMPILER = (
    "Install GCC or Clang with the C library's headers (Debian and Ubuntu: apt-get install gcc "
    "libc6-dev; Fedora and RHEL: dnf install gcc; conda: conda install c-compiler), or name a "
    "compiler in CC. A wheel that was built on another machine needs none."
)

SETTING = "GOSSIP_SOURCE_URL"
ADDRESS = re.compile(
    r"(?:https://(?:[^/]*@)?(?P<host>[\w.-]+(?::\d+)?)/|(?:ssh://)?git@(?P<ssh>[\w.-]+)[:/])"
    r"(?P<path>[\w.~/-]+?)(?:\.git)?/?"
)
RELATIVE_LINK = re.compile(r"(!?)\[([^]]+)\]\((?!\w+://|#)([^)]+)\)")


def c_compiler() -> list[str]:
    """The command of the C compiler; ``CC`` may have several words, as in ``ccache gcc``."""
    given = shlex.split(os.environ.get("CC", ""))
    for command in [given] if given else [["cc"], ["gcc"], ["clang"]]:
        if shutil.which(command[0]):
            return command
    missing = f"{given[0]}, which CC names, was not found" if given else "none is on PATH"
    raise SystemExit(f"Building gossip_hvd needs a C compiler, and {missing}. {INSTALL_A_COMPILER}")


def compile_library(sources: list[str], library: Path) -> None:
    """Compile with ``FLAGS`` alone: Python's flags, CFLAGS and LDFLAGS could change the arithmetic.

    The library appears in one step, since two environments may be built from one clone at once.
    """
    compiler, draft = c_compiler(), Path(f"{library}.{os.getpid()}")
    if subprocess.call([*compiler, *FLAGS, "-shared", "-o", draft, *sources]):
        raise SystemExit(
            f"{shlex.join(compiler)} could not compile the C loops of gossip_hvd; its messages are "
            f"above. {INSTALL_A_COMPILER}"
        )
    draft.replace(library)


def remove_earlier_builds(library: Path) -> None:
    """Remove the libraries beside this one, which were built from other C files."""
    for earlier in set(library.parent.glob("loops-*.so")) - {library}:
        earlier.unlink(missing_ok=True)


class BuildLoops(build_ext):
    """Builds the library in the clone, and copies it into a wheel.

    The clone gets it after a plain ``pip install .`` too, because ``python -m gossip_hvd`` in that
    folder imports the clone's package and not the installed one.
    """

    def get_ext_filename(self, fullname: str) -> str:
        """The library's path below the clone, or in a wheel."""
        return str(Path(*fullname.split(".")).with_name(LIBRARY_FILE["library_path"]().name))

    def run(self) -> None:
        """Compile all C files."""
        (loops,) = self.extensions
        library = Path(self.get_ext_filename(loops.name))
        compile_library(loops.sources, library)
        remove_earlier_builds(library)
        if not self.inplace:
            copy = self.build_lib / library
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(library, copy)
            remove_earlier_builds(copy)


class WheelForEveryPython(bdist_wheel):
    """Tags the wheel with its platform only, since the library does not depend on Python."""

    def run(self) -> None:
        """Build the wheel without the modules of earlier builds, which setuptools would keep."""
        shutil.rmtree(Path(self.get_finalized_command("build").build_lib), ignore_errors=True)
        super().run()

    def get_tag(self) -> tuple[str, str, str]:
        """The tags for Python, its binary interface and the platform."""
        return "py3", "none", super().get_tag()[2]


def web_address(remote: str) -> str:
    """The page of a repository, without user and password; empty if ``remote`` names none."""
    found = ADDRESS.fullmatch(remote.strip())
    return f"https://{found['host'] or found['ssh']}/{found['path']}" if found else ""


def source_address() -> str:
    """The project's address; empty if none is given."""
    given = os.environ.get(SETTING, "")
    if given and not web_address(given):  # The value is not shown: it may hold a password.
        raise SystemExit(f"{SETTING} must be https://HOST/OWNER/NAME, or empty for no URLs.")
    return web_address(given)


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
    source = source_address()
    c_files = [f"gossip_hvd/{name}" for name in LIBRARY_FILE["SOURCES"]]
    setup(
        ext_modules=[Extension("gossip_hvd.buffer.loops", c_files)],
        cmdclass={"build_ext": BuildLoops, "bdist_wheel": WheelForEveryPython},
        long_description=standing_alone(Path("README.md").read_text(encoding="utf-8"), source),
        long_description_content_type="text/markdown",
        project_urls=urls(source),
    )
