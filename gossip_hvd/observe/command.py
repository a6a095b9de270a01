"""The command line of this process, as it may stand in a report that is passed on."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from itertools import pairwise
from pathlib import PurePath

SECRET = r"[\w.-]*(?:token|secret|password|passwd|key|credentials?)"
"""Names of arguments whose values are left out."""


def command_line(arguments: Sequence[str]) -> str:
    """The arguments as one line, without the values of secrets and the passwords of URLs."""
    shown = [PurePath(program).name for program in arguments[:1]]
    for before, argument in pairwise(arguments):
        hidden = re.fullmatch(f"(?i)-{SECRET}", before)
        plain = "..." if hidden else re.sub(f"(?is)^({SECRET}=).*", r"\1...", argument)
        shown.append(re.sub(r"://[^/@]*@", "://...@", plain))
    return shlex.join(shown).encode(errors="replace").decode()
