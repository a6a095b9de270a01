"""Every method, timing and wire gives the bits, and sends the bytes, that have been recorded."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from golden_runs import cases, result

from gossip_hvd.methods import METHODS

GOLDEN = json.loads((Path(__file__).parents[1] / "golden" / "training.json").read_text())


@pytest.mark.extended(except_rows="^crossover]")
@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad|allreduce|sparse")
@pytest.mark.parametrize("name", sorted({case.split()[0] for case in GOLDEN}))
def test_results_are_those_of_the_release(name):
    assert {str(case) for case in cases(name)} == {c for c in GOLDEN if c.split()[0] == name}
    for case in cases(name):
        assert result(case) == GOLDEN[str(case)], str(case)


def test_every_method_has_digests():
    ours = {name for name, kind in METHODS.items() if kind.__module__.startswith("gossip_hvd.")}
    assert ours == {case.split()[0] for case in GOLDEN}
