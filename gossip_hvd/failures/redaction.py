"""Redacts secrets from text that people pass on: reports, records and the output of ``info``.

A secret is recognized by its name (``+hub.token=…``, ``--api-key …``, ``"password": …``), by its
place in a URL, by its issuer's prefix, or as the value of an environment variable with such a name.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence

HIDDEN = "..."

SECRET_NAME = re.compile(
    r"secret|passw(or)?d|passphrase|passcode|credential|webhook|connection_?string"
    r"|(api|access|auth|private|account|license)_?(key|token)"
    r"|(token|key)_?\d*$|_token_(?!(len|length|count|budget|type|ids?)_?\b)"
    r"|_(pass|pwd?|pat|creds?|o?auth|authorization|bearer|jwt|cookies?|sig|signature|dsn)_?\d*$"
)
"""Searched in a name whose words are in lower case, each after an underscore."""

NAMED = re.compile(
    r"""(?<![\w.-])(?:([\w.-]+)\\?["']?\]?\s*[:=]\s*|(-[\w.-]+)(?:\\?["'],)?\s+(?!["']?--))"""
)
"""A name, up to its value: an assignment, an entry of a dictionary, a header, or an option."""

VALUE = re.compile(
    r"""(?i)(?:(?:bearer|basic|token)\s+)?"""
    r"""(?:[bru]?"(?:\\.|[^"\\])*"|[bru]?'(?:\\.|[^'\\])*'|\[[^][]*\]|\{[^{}]*\}|\S+)"""
)

UNNAMED = re.compile(
    # The user and password of a URL; a password may contain @ and /.
    r"(?<=://)(?:[^\s/:@]*:(?!\d*/)\S{0,500}|[^\s/]+)(?=@)"
    r"|(?<=hooks\.slack\.com/)\S+|(?<=/api/webhooks/)\S+|(?<=\bBearer )[\w.~+/=-]{8,}"
    r"|\b(?:hf_|gh[opsur]_|dapi)[A-Za-z0-9]{20,}|\b(?:AKIA|ASIA)[A-Z0-9]{16}\b"
    r"|\b(?:github_pat_|glpat-|sk-|xox[a-z]-|wandb_v1_|AIza)[\w-]{20,}"
    r"|\beyJ[\w-]{10,}\.[\w-]+\.[\w-]*|-----BEGIN [A-Z ]*PRIVATE KEY-----[\s\S]*"
)

SHORTEST = 8
"""Characters. A shorter value of a variable, such as ``true``, also occurs by chance."""


def redacted(text: str) -> str:
    """The text with ``...`` in place of each secret."""
    for secret in sorted(_secret_variables(), key=len, reverse=True):
        text = text.replace(secret, HIDDEN)
    text = UNNAMED.sub(HIDDEN, text)
    parts, kept_from = [], 0
    for named in NAMED.finditer(text):
        is_secret = named.end() > kept_from and _is_secret(named[1] or named[2])
        if is_secret and (value := VALUE.match(text, named.end())):
            parts += [text[kept_from : value.start()], HIDDEN]
            kept_from = value.end()
    return "".join([*parts, text[kept_from:]])


def redacted_arguments(arguments: Sequence[str]) -> Iterator[str]:
    """The same for the arguments of a program, where a value may be an argument of its own."""
    option = ""  # the name of a secret whose value comes next
    for argument in arguments:
        name, equals, _ = argument.partition("=")
        is_secret = bool(re.fullmatch(r"[\w.+~@/\[\]-]+", name)) and _is_secret(name)
        if option and not argument.startswith("--"):
            yield HIDDEN
            # A plural, such as --api-keys, takes several values.
            option = name if is_secret and not equals else option * option.endswith("s")
        elif is_secret and equals:
            yield f"{name}={HIDDEN}"
            option = ""
        else:
            yield redacted(argument)
            # Also without dashes, as in `HUB.TOKEN value`; but not the name of a file.
            option = name * (is_secret and not re.search(r"/|\.(py|ya?ml|json|txt)$", name))


def _is_secret(name: str) -> bool:
    words = re.sub(r"[\W_]+|(?<=[a-z])(?=[A-Z])", "_", f"_{name}").lower().rstrip("_")
    return not words.endswith(("error", "exception")) and bool(SECRET_NAME.search(words))


def _secret_variables() -> Iterator[str]:
    for name, value in os.environ.copy().items():
        if len(value) >= SHORTEST and _is_secret(name) and not os.path.exists(value):
            yield value
