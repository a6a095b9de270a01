"""The manual: its links, and the messages that it quotes."""

import ast
import re
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

pytestmark = pytest.mark.prose

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted(ROOT.glob("docs/*/*.md"))
DOCUMENTS = [
    *ROOT.glob("*.md"),
    *ROOT.glob("docs/**/*.md"),
    *ROOT.glob("benchmarks/**/*.md"),
    ROOT / "examples" / "README.md",
    ROOT / "tools" / "README.md",
]
SOURCES = [
    path
    for folder in ("gossip_hvd", "examples", "tools", "benchmarks")
    for path in (ROOT / folder).rglob("*")
    if path.suffix in (".py", ".sh", ".yaml")
]
NO_STRINGS = {
    "HorovodInternalError",
    "libmpi.so",
    "Executable: none",
}
"""Messages of Horovod, mpi4py and Open MPI."""


def prose(path):
    return re.sub(r"(?ms)^(```|~~~).*?^\1", "", path.read_text(encoding="utf-8"))


def links(path):
    return re.findall(r"\]\((?!\w+:)([^)#\s]*)#?([^)\s]*)\)", prose(path))


def anchors(path):
    titles = re.findall(r"(?m)^#+ (.*)", prose(path))
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


@cache
def strings_of_the_package():
    """Every string that is no docstring, and the names of classes."""
    found = []
    for path in (ROOT / "gossip_hvd").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
        docstrings = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
        found += [node.name for node in nodes if isinstance(node, ast.ClassDef)]
        found += [
            str(node.value)
            for node in nodes
            if isinstance(node, ast.Constant) and id(node) not in docstrings
        ]
    return "\n".join(found)


@pytest.mark.parametrize("page", sorted(DOCUMENTS), ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_to_files_and_headings(page):
    for path, anchor in links(page):
        target = page.parent / path if path else page
        assert target.exists(), path
        assert not anchor or anchor in anchors(target), f"{path}#{anchor}"


def test_the_api_pages_have_the_docstrings_of_today():
    command = [sys.executable, "-m", "tools.docs_api", "--check"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_links_lead_from_the_readme_to_every_page():
    reached, waiting = set(), [ROOT / "README.md"]
    while waiting:
        page = waiting.pop()
        found = {(page.parent / path).resolve() for path, _ in links(page)} & set(PAGES)
        waiting += found - reached
        reached |= found
    assert reached == set(PAGES)
    assert "the-manual" in anchors(ROOT / "README.md")  # setup.py links to it


def test_messages_and_docstrings_name_pages_that_exist():
    for source in SOURCES:
        text = source.read_text(encoding="utf-8")
        for path, title in re.findall(r'\b(docs/[\w/-]+\.md)(?:, "([\w ]+)")?', text):
            assert ROOT / path in PAGES, f"{source}: {path}"
            assert not title or title.lower().replace(" ", "-") in anchors(ROOT / path), source


def test_troubleshooting_quotes_the_real_messages():
    pages = prose(ROOT / "docs/reference/troubleshooting.md") + prose(
        ROOT / "docs/reference/messages.md"
    )
    cells = re.findall(r"(?m)^\| (.*?) \|", pages)
    quoted = {one for cell in cells for one in re.findall(r"`(.*?)`", cell)} - NO_STRINGS
    parts = {part.strip() for message in quoted for part in message.split("…")}
    assert len(parts) > 25
    assert sorted(part for part in parts if part not in strings_of_the_package()) == []
