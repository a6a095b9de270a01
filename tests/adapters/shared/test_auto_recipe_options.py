"""What ``recipe="auto"`` and ``GOSSIP_HVD_RECIPE`` leave to the tuner."""

from __future__ import annotations

import pytest

from gossip_hvd.adapter.effects import of_rounds
from gossip_hvd.adapter.options import NOTHING_TO_CHOOSE, choose
from gossip_hvd.buffer.blocks import BLOCKS
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import METHODS


def resolved(method=None, **options):
    chosen, engine, _ = choose(method, options)
    return chosen.name, engine.timing, engine.wire_dtype


@pytest.mark.parametrize(
    ("method", "beside", "expected"),
    [
        (None, {}, ("crossover", "auto", "auto")),
        ("gossip_pga", {"period": 4}, ("gossip_pga", "auto", "auto")),
        (None, {"timing": "blocking"}, ("crossover", "atc", "auto")),
        (None, {"timing": "delayed", "staleness": 1}, ("crossover", "awc", "auto")),
        (None, {"wire_dtype": "bfloat16"}, ("crossover", "auto", "bfloat16")),
        ("rounded_allreduce", {}, ("rounded_allreduce", "backward", None)),
        ("allreduce", {}, ("allreduce", "backward", None)),
    ],
)
def test_auto_chooses_what_the_program_leaves_open(method, beside, expected):
    assert resolved(method, recipe="auto", **beside) == expected


@pytest.mark.parametrize("name", sorted(METHODS))
def test_auto_fits_every_method_or_says_that_it_has_no_effect(name):
    method, options, start = choose(name, {"recipe": "auto"})
    assert not list(of_rounds(method, options, "blocks", ["float32"]))
    is_idle = "auto" not in (options.timing, options.wire_dtype)
    assert start.loud == (start.note == NOTHING_TO_CHOOSE) == is_idle


def test_the_environment_gives_the_recipe_of_a_program_that_names_none(monkeypatch):
    monkeypatch.setenv("GOSSIP_HVD_RECIPE", "Auto")
    assert resolved() == ("crossover", "auto", "auto")
    assert resolved("gossip") == ("gossip", "auto", "auto")
    assert resolved(recipe="sparse") == ("sparse", "awc", None)
    monkeypatch.setenv("GOSSIP_HVD_RECIPE", "sparse")
    assert resolved() == ("sparse", "awc", None)
    assert resolved("gossip") == ("gossip", "backward", None)


def test_the_environment_may_name_a_method_beside_auto_only(monkeypatch):
    monkeypatch.setenv("GOSSIP_HVD_METHOD", "gossip")
    monkeypatch.setenv("GOSSIP_HVD_RECIPE", "auto")
    assert resolved() == ("gossip", "auto", "auto")
    monkeypatch.setenv("GOSSIP_HVD_RECIPE", "accurate")
    with pytest.raises(ConfigError, match="unset one of the two"):
        resolved()
    monkeypatch.setenv("GOSSIP_HVD_RECIPE", "atuo")
    with pytest.raises(ConfigError, match="did you mean 'auto'"):
        resolved()


@pytest.mark.parametrize(
    ("method", "options", "segments", "is_open"),
    [
        (None, {"recipe": "auto"}, BLOCKS, True),
        (None, {"recipe": "auto", "timing": "blocking", "wire_dtype": "int8"}, BLOCKS, True),
        (None, {"recipe": "auto"}, "blocks", False),
        (None, {"recipe": "auto"}, 4, False),
        (None, {"timing": "auto", "wire_dtype": "auto"}, BLOCKS, False),
        ("gossip", {"recipe": "auto"}, BLOCKS, False),
        ("allreduce", {"recipe": "auto"}, BLOCKS, False),
    ],
)
def test_only_the_recipe_may_change_segments_that_were_not_given(
    method, options, segments, is_open
):
    assert choose(method, dict(options), segments=segments)[1].auto_segments == is_open


def test_method_auto_implies_the_recipe_and_the_correction(monkeypatch):
    method, options, start = choose("auto", {})
    assert (start.method, start.loud) == ("auto", False)
    assert (options.timing, options.wire_dtype, options.lr_correction) == ("auto", "auto", True)
    assert not list(of_rounds(method, options, "blocks", ["float32"]))
    assert not choose("auto", {"lr_correction": False})[1].lr_correction
    assert not choose(None, {"recipe": "auto"})[1].is_auto_method
    monkeypatch.setenv("GOSSIP_HVD_METHOD", "Auto")
    assert choose(None, {})[1] == options
    assert not choose(None, {"recipe": "accurate"})[1].is_auto_method


@pytest.mark.parametrize(
    ("beside", "words"),
    [
        ({"bits": 4}, "with recipe='accurate' in place of method='auto'"),
        ({"period": 4}, "with a method that has it in place of method='auto'"),
        ({"timming": "delayed"}, "did you mean 'timing'"),
        ({"staleness": 1}, "staleness=1 does not fit"),
        ({"timing": "delayed", "staleness": 1}, "staleness=1 does not fit"),
        ({"recipe": "accurate"}, "goes in place of method='auto'"),
    ],
)
def test_method_auto_refuses_what_belongs_to_one_method(beside, words):
    with pytest.raises(ConfigError, match=words):
        choose("auto", beside)


@pytest.mark.parametrize(
    ("options", "gossips"),
    [
        ({}, False),
        ({"timing": "blocking", "seed": 3, "wire_dtype": None, "lr_correction": False}, False),
        ({"timing": "delayed"}, True),
        ({"timing": "delayed", "staleness": 1}, True),
        ({"wire_dtype": "int8"}, True),
        ({"lr_correction": True}, True),
        ({"recipe": "auto"}, True),
        ({"peers": 2}, True),
    ],
)
def test_an_option_that_only_gossip_has_implies_crossover(options, gossips):
    method, common, _ = choose(None, options)
    assert common.typed_name(method) == ("crossover" if gossips else "default")
