"""The options of ``simulate`` reach the optimizer and the method."""

from __future__ import annotations

import pytest

from benchmarks.studies.results import simulated
from gossip_hvd.cli import main

SHORT = "--nodes 2 --steps 4 --every 4"


def test_a_phase_has_its_own_options() -> None:
    phases = '{"0":{"method":"rounded_allreduce","bits":3}}'
    alone = simulated(f"{SHORT} --method rounded_allreduce --option bits=3")
    assert simulated(f"{SHORT} --method schedule --option phases={phases}") == alone


def test_betas_are_those_of_adam_in_their_order() -> None:
    adam = f"{SHORT} --optimizer adamw"
    default = simulated(adam)
    assert simulated(f"{adam} --betas 0.9 0.999") == default
    assert simulated(f"{adam} --betas 0 0.5") != default


@pytest.mark.parametrize(
    ("asked", "said"),
    [
        ("--betas 0.9 0.95", "would change nothing for sgd"),
        ("--optimizer adam --betas 0.9 1", "expected a number"),
        ('--method schedule --option phases={"0":{"bits":3}}', 'lacks "method"'),
    ],
)
def test_a_wrong_option_is_named(asked: str, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(f"simulate {SHORT} {asked}".split()) == 2
    assert said in capsys.readouterr().err
