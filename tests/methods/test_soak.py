"""Some seeded runs of every method with faults. ``make soak`` does a thousand."""

from __future__ import annotations

from dataclasses import replace

import pytest
import soak
from repeats import endings

from gossip_hvd.methods import METHODS
from gossip_hvd.transport.simulated import HARMFUL, HARMLESS, Faults


@pytest.mark.extended
@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(METHODS))
def test_faults_are_repaired_or_named(name: str) -> None:
    # Method "none" sends no messages, so none can be lost.
    wanted = set() if name == "none" else {"named", "same after faults"}
    assert endings(lambda seed: soak.run(name, seed), wanted, 16) >= wanted


@pytest.mark.extended(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize("name", ["crossover", "allreduce", "rounded_allreduce"])
def test_faults_during_backward_are_repaired_or_named(name: str) -> None:
    seeds = [seed for seed in range(200) if soak.case_of(name, seed).timing == "backward"]
    wanted = {"named", "same after faults"}
    assert endings(lambda i: soak.run(name, seeds[i % len(seeds)]), wanted, 16) >= wanted


@pytest.mark.parametrize("seed", range(3))
def test_a_seed_repeats_a_run_exactly(seed: int) -> None:
    case = soak.case_of("crossover", seed)
    faults = Faults(seed, dict.fromkeys(HARMLESS, 0.2))
    assert soak.trained(case, faults, seed) == soak.trained(case, faults, seed)


@pytest.mark.parametrize("kind", HARMLESS)
def test_every_harmless_fault_happens_and_is_repaired(kind: str) -> None:
    case = soak.case_of("crossover", 1)
    found, hit = soak.trained(case, Faults(1, {kind: 0.3}), 1)
    assert hit > 5
    assert found == soak.expected(case)


@pytest.mark.extended
@pytest.mark.parametrize("kind", HARMFUL)
def test_a_lost_or_cut_message_is_named_or_was_not_needed(kind: str) -> None:
    case = soak.case_of("crossover", 1)
    errors = 0
    for number in range(12):
        try:
            found, _ = soak.trained(case, Faults(schedule={number: kind}), 1)
        except (soak.StallError, soak.PeerLostError) as error:
            assert "rank " in str(error)
            errors += 1
        else:
            assert found == soak.expected(case)
    assert errors


def test_another_result_without_an_error_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """A test of ``soak.py`` itself: it must not accept a wrong result."""
    monkeypatch.setattr(soak, "expected", lambda case: [b""])
    monkeypatch.setattr(soak, "faults_of", lambda case, seed: Faults())
    with pytest.raises(AssertionError, match=r"the result differs, and no error(.|\n)*--seed 5"):
        soak.run("crossover", 5)


def test_an_error_without_a_fault_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    drop = Faults(schedule={3: "drop"})
    monkeypatch.setattr(
        soak, "trained", lambda case, faults, order: (_ for _ in ()).throw(soak.StallError("rank"))
    )
    monkeypatch.setattr(soak, "faults_of", lambda case, seed: replace(drop, schedule={}))
    with pytest.raises(AssertionError, match="an error was raised without a harmful fault"):
        soak.run("crossover", 5)
