"""A short run of ``steady.py``: 300 steps and 8 starts do not use more and more resources."""

from __future__ import annotations

import pytest
from steady import steady

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_nothing_grows() -> None:
    outcome = steady(300, 8)
    assert (outcome.code, outcome.left) == (0, ()), outcome.text
    assert outcome.out.count("steady") == 4, outcome.text
