"""Judges every line that a job with ``method="auto"`` gives in any test on ranks.

Its user has typed only that option. So a line must not advise it, and names another method or
recipe only as what to type in its place.
"""

from __future__ import annotations

import re
from contextlib import contextmanager
from unittest import mock

from gossip_hvd import messages
from gossip_hvd.adapter.model import Model
from gossip_hvd.methods import METHODS

WHAT_TO_TYPE = re.compile(
    r"(method|recipe)=[^.;]* in place of (method='auto'|your method)|Resume with method=\S+"
    r"|DistributedOptimizer with method=\S+"
)
FAULTS = {
    "advises what the user has typed": r"(?i)\b(use|pass|try|by|add) method=.auto",
    "names another method": rf"""['"]({"|".join(METHODS)})['"]""",
    "names a recipe": r"recipe=",
    "names an option that the job has turned on itself": r"(lr|drift)_correction",
    "has a bare auto": r"(?<!['\"])\bauto\b",
}


def faults_of(line):
    rest = WHAT_TO_TYPE.sub("", line)
    return [fault for fault, pattern in FAULTS.items() if re.search(pattern, rest)]


@contextmanager
def judging_lines_of_auto():
    """Fail at the end if a line had a fault while all models so far had ``method="auto"``."""
    are_auto, wrong, create = [], [], Model.__init__

    def noting(model, current, method, options, *more, **named):
        are_auto.append(options.is_auto_method)
        create(model, current, method, options, *more, **named)

    def judging(give):
        def judged(topic, text, **how):
            if are_auto and all(are_auto) and (faults := faults_of(text)):
                wrong.append((text, faults))
            give(topic, text, **how)

        return judged

    givers = {name: judging(getattr(messages, name)) for name in ("warn", "inform")}
    with mock.patch.object(Model, "__init__", noting), mock.patch.multiple(messages, **givers):
        yield
    assert not wrong, wrong
