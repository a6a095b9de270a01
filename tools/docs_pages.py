"""A hook of MkDocs: adds README.md and other files outside docs/ to the site.

Links are written for the repository, so that the pages can be read there too. On the site docs/
is the root, README.md is its index, and every other file keeps its path.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parent.parent
LINK = re.compile(r"\[([^\]]*)\]\((?!\w+:|#)([^)#\s]+)(#[^)\s]*)?\)")
"""A relative link: its text, path and anchor."""


def site_path(path: str) -> str:
    """Where a file of the repository is on the site."""
    return "index.md" if path == "README.md" else path.removeprefix("docs/")


def target_of(link: re.Match[str], page: str) -> str:
    """The path in the repository to which a link on ``page`` leads."""
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), link[2]))


def _boost(path: str) -> float:
    """A page's weight in the search: messages first, then the manual, then all else."""
    if path in ("docs/reference/troubleshooting.md", "docs/reference/messages.md"):
        return 3
    return 2 if posixpath.dirname(path) in ("docs/guide", "docs/reference") else 0.5


def on_files(files: Files, config: Any) -> Files:
    """Add README.md, and every file that can be reached from it by links."""
    seen, waiting = set(), ["README.md"]
    while waiting:
        path = waiting.pop()
        source = ROOT / path
        if path in seen or not source.is_file():  # MkDocs reports the link to a missing file.
            continue
        seen.add(path)
        if not path.startswith("docs/"):
            files.append(File.generated(config, site_path(path), abs_src_path=str(source)))
        if path.endswith(".md"):
            waiting += [target_of(link, path) for link in LINK.finditer(source.read_text("utf-8"))]
    return files


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Point relative links at the site; a link to a folder becomes its text."""
    path = Path(page.file.abs_src_path).resolve().relative_to(ROOT).as_posix()
    page.meta["search"] = {"boost": _boost(path)}

    def moved(link: re.Match[str]) -> str:
        target = target_of(link, path)
        if (ROOT / target).is_dir():
            return link[1]
        relative = posixpath.relpath(site_path(target), posixpath.dirname(site_path(path)) or ".")
        return f"[{link[1]}]({relative}{link[3] or ''})"

    return LINK.sub(moved, markdown)
