"""The C loops give the same bits with every compiler and processor, and are never stale."""

from __future__ import annotations

import re
import runpy
import shutil
import subprocess

import pytest
from launch import PROGRAMS, ROOT

from gossip_hvd.buffer import compiled, library_file
from gossip_hvd.buffer.library_file import HEADER, PACKAGE, SOURCES
from gossip_hvd.errors import ConfigError

DRIVER = PROGRAMS / "compiled_driver.c"
CROSS, EMULATOR = "aarch64-linux-gnu-gcc", "qemu-aarch64"

needs_gcc = pytest.mark.skipif(not shutil.which("gcc"), reason="gcc is not installed")


@pytest.fixture
def compile_library():
    """The function of setup.py."""
    return runpy.run_path(f"{ROOT / 'setup.py'}")["compile_library"]


def test_the_library_is_built_from_every_c_file():
    found = {f"{path.relative_to(PACKAGE)}" for path in PACKAGE.rglob("*.[ch]")}
    assert found == {*SOURCES, HEADER}


@pytest.mark.parametrize("changed", [SOURCES[-1], HEADER])
def test_a_library_of_other_c_files_is_not_loaded(tmp_path, monkeypatch, changed):
    for folder in {name.partition("/")[0] for name in SOURCES}:
        shutil.copytree(PACKAGE / folder, tmp_path / folder)
    monkeypatch.setattr(library_file, "PACKAGE", tmp_path)
    assert compiled.library.__wrapped__()._name.startswith(f"{tmp_path}")
    with (tmp_path / changed).open("a") as file:
        file.write("\n")
    with pytest.raises(ConfigError, match=r"have not been built.* run `make setup`"):
        compiled.library.__wrapped__()


@needs_gcc
@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("CFLAGS", "-ffast-math -march=native"),
        ("LDFLAGS", "-ffast-math"),
        ("CC", "gcc -ffast-math"),
        ("CC", "gcc -Ofast"),
        ("CC", "gcc -funsafe-math-optimizations"),
    ],
)
def test_a_users_fast_math_changes_no_byte(compile_library, tmp_path, monkeypatch, variable, value):
    """Fast-math would cancel the sums with which these loops round."""
    sources = [PACKAGE / "compression" / "half_precision.c"]
    monkeypatch.setenv("CC", "gcc")
    compile_library(sources, tmp_path / "plain.so")
    monkeypatch.setenv(variable, value)
    compile_library(sources, tmp_path / "other.so")
    assert (tmp_path / "other.so").read_bytes() == (tmp_path / "plain.so").read_bytes()


@needs_gcc
@pytest.mark.parametrize(
    "flags", ["-ffast-math", "-freciprocal-math", "-ffinite-math-only", "-fno-signed-zeros"]
)
def test_a_compiler_that_insists_on_fast_math_builds_nothing(
    compile_library, tmp_path, monkeypatch, capfd, flags
):
    monkeypatch.setenv("CC", f"""sh -c 'exec gcc "$@" {flags}' wrapper""")
    with pytest.raises(SystemExit, match="could not compile the C loops"):
        compile_library([PACKAGE / SOURCES[0]], tmp_path / "loops.so")
    assert "insists on fast-math" in capfd.readouterr().err
    assert not list(tmp_path.iterdir())


def test_the_driver_calls_every_loop():
    text = "".join((PACKAGE / name).read_text() for name in SOURCES)
    main = DRIVER.read_text().partition("static ")[2]
    assert set(re.findall(r"\bgossip_\w+\(", text)) == set(re.findall(r"\bgossip_\w+\(", main))


@pytest.mark.slow
@pytest.mark.skipif(
    not (shutil.which(CROSS) and shutil.which(EMULATOR)),
    reason="needs Debian's gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user",
)
@pytest.mark.release
def test_aarch64_gives_the_same_bits(tmp_path):
    """Other tests compare this machine's loops with references."""
    flags = runpy.run_path(f"{ROOT / 'setup.py'}")["FLAGS"]

    def digests(compiler, *runner):
        program = tmp_path / compiler
        command = [compiler, *flags, "-o", program, DRIVER, *SOURCES, "-lm"]
        subprocess.run(command, check=True, cwd=PACKAGE)
        return subprocess.check_output([*runner, program], text=True).splitlines()

    here = digests("cc")
    assert len(here) > 200
    assert digests(CROSS, EMULATOR, "-L", "/usr/aarch64-linux-gnu") == here
