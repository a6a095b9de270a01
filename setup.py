"""Gives the wheel its URLs and a README without relative links; all else is in pyproject.toml.

Whoever publishes the wheel names the project's address in ``GOSSIP_SOURCE_URL``. Without it the
wheel has no URLs, and nothing of the machine or the clone gets into it.
"""

import os
import re
from pathlib import Path

from setuptools import setup

SETTING = "GOSSIP_SOURCE_URL"
ADDRESS = re.compile(
    r"(?:https://(?:[^/]*@)?(?P<host>[\w.-]+(?::\d+)?)/|(?:ssh://)?git@(?P<ssh>[\w.-]+)[:/])"
    r"(?P<path>[\w.~/-]+?)(?:\.git)?/?"
)
RELATIVE_LINK = re.compile(r"(!?)\[([^]]+)\]\((?!\w+://|#)([^)]+)\)")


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
    setup(
        long_description=standing_alone(Path("README.md").read_text(encoding="utf-8"), source),
        long_description_content_type="text/markdown",
        project_urls=urls(source),
    )
