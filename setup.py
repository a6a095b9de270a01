"""Gives the wheel a README without relative links; everything else is said in pyproject.toml."""

import re
import tomllib
from pathlib import Path

from setuptools import setup

RELATIVE_LINK = re.compile(r"!?\[([^]]+)\]\((?!\w+://|#)([^)]+)\)")


def standing_alone(readme: str, source: str) -> str:
    """Let relative links lead to the repository at ``source``; without one they name their file."""

    def replaced(link: re.Match[str]) -> str:
        text, path = link.groups()
        if source:
            return f"[{text}]({source.rstrip('/')}/blob/main/{path})"
        return f"`{path}`" if text == path else f"{text} (`{path}`)"

    return RELATIVE_LINK.sub(replaced, readme)


if __name__ == "__main__":
    project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
    readme = Path("README.md").read_text(encoding="utf-8")
    setup(
        long_description=standing_alone(readme, project.get("urls", {}).get("Source", "")),
        long_description_content_type="text/markdown",
    )
