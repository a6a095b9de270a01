"""``load_model`` gives a loaded optimizer the arguments that it was saved with."""

from __future__ import annotations

import json
import tempfile
from dataclasses import replace
from zipfile import ZipFile

import numpy as np
import pytest
from any_keras import keras
from keras_models import compiled, lines, on, small
from rank import Rank
from ranks import Job, on_ranks
from which_keras import KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.methods import GossipPGA

TWO_NODES = on(["tensorflow"], [Job(2)])
README = {"recipe": "auto", "lr_correction": True}


def distributed(**arguments):
    return compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1), **arguments), small())


def settings(model):
    """What the arguments of the model's optimizer have become."""
    wrapping = model.optimizer._wrapping
    return replace(wrapping, texts={})


@on_ranks(TWO_NODES)
def test_every_format_keeps_the_arguments_and_loads_in_plain_keras(me: Rank) -> None:
    horovods = {"compression": hvd.Compression.fp16, "op": hvd.Sum, "backward_passes_per_step": 2}
    model = distributed(**README, **horovods, method=GossipPGA(period=7), segments=2)
    with tempfile.TemporaryDirectory() as folder, lines() as found:
        for name in ("a.keras", "a.h5", *(["saved_model"] if KERAS_2 else [])):
            keras.models.save_model(model, f"{folder}/{name}")
            loaded = hvd.load_model(f"{folder}/{name}")
            assert settings(loaded) == settings(model), name
            assert not hasattr(keras.models.load_model(f"{folder}/{name}").optimizer, "gossip")
            loaded.save(f"{folder}/again.keras")
            assert settings(hvd.load_model(f"{folder}/again.keras")) == settings(model), name
    assert not [line for line in found if "load_model" in line]


@on_ranks(TWO_NODES)
def test_given_arguments_win_over_saved_ones(me: Rank) -> None:
    periodic, late = {"method": "gossip_pga", "period": 4}, {"timing": "delayed", "staleness": 1}
    for saved, given, expected in (
        (README, {"lr_correction": False}, {"recipe": "auto", "lr_correction": False}),
        (README, {"recipe": None}, {"lr_correction": True}),
        ({"method": "auto"}, {}, {"method": "auto"}),
        (periodic, {"period": 8}, {**periodic, "period": 8}),
        ({**periodic, "seed": 3}, {"method": "gossip"}, {"method": "gossip", "seed": 3}),
        ({"recipe": "accurate", "bits": 5}, {"method": "gossip"}, {"method": "gossip"}),
        (late, {"timing": "blocking", "name": "sgd"}, {"timing": "blocking"}),
    ):
        with tempfile.TemporaryDirectory() as folder:
            distributed(**saved).save(path := f"{folder}/a.keras")
            assert settings(hvd.load_model(path, **given)) == settings(distributed(**expected))
            with pytest.raises(hvd.ConfigError, match="perid"):
                hvd.load_model(path, perid=2)


@on_ranks(TWO_NODES)
def test_a_file_of_the_delayed_accurate_recipe_gets_four_bits(me: Rank) -> None:
    as_it_was = {"recipe": "'accurate'", "timing": "'delayed'", "warm_up": "2"}
    with tempfile.TemporaryDirectory() as folder:
        model = distributed(recipe="accurate")
        model.optimizer._wrapping = replace(model.optimizer._wrapping, texts=as_it_was)
        model.save(path := f"{folder}/a.keras")
        assert settings(hvd.load_model(path)) == settings(distributed(recipe="accurate", bits=4))


@on_ranks(TWO_NODES)
def test_an_argument_that_a_file_cannot_hold_is_named(me: Rank) -> None:
    with tempfile.TemporaryDirectory() as folder:
        distributed(segments=str.upper, seed=3).save(path := f"{folder}/a.keras")
        with lines() as found:
            hvd.load_model(path, segments=str.upper)
            assert not found
            assert settings(hvd.load_model(path)) == settings(distributed(seed=3))
    assert ["was given segments" in line for line in found] == [True] * (me.rank == 0)


@on_ranks(TWO_NODES)
def test_rank_0_alone_may_load_and_is_told_what_an_older_file_lacks(me: Rank) -> None:
    def resumed(path, **given):
        return distributed(**README) if me.rank else hvd.load_model(path, **given)

    with tempfile.TemporaryDirectory() as folder:
        model = distributed(**README)
        model.save(f"{folder}/new.keras")
        assert settings(resumed(f"{folder}/new.keras")) == settings(model)
        compiled(keras.optimizers.SGD(0.1), small()).save(older := f"{folder}/older.keras")
        with pytest.raises(hvd.ConfigError, match=r"rank 1 has recipe='auto'.* hvd\.load_model"):
            resumed(older)
        with pytest.raises(hvd.ConfigError, match="rank 0 has lr_correction=None"):
            resumed(older, recipe="auto")
        assert settings(resumed(older, **README)) == settings(model)


class OwnCompileConfig(keras.Model):
    """Saves how it was compiled in a way of its own, as Keras's guide to saving shows."""

    def __init__(self, **options):
        super().__init__(**options)
        self.dense = keras.layers.Dense(2)

    def call(self, inputs):
        return self.dense(inputs)

    def get_compile_config(self):
        return {"own_optimizer": self.optimizer}

    def compile_from_config(self, config):
        self.compile(keras.saving.deserialize_keras_object(config["own_optimizer"]), "mse")
        self.optimizer.build(self.trainable_variables)


@on_ranks(TWO_NODES)
def test_a_model_with_its_own_compile_config_keeps_the_arguments(me: Rank) -> None:
    model, objects = OwnCompileConfig(), {"OwnCompileConfig": OwnCompileConfig}
    model(np.ones((1, 4), np.float32))
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1), method="auto"), "mse")
    model.optimizer.build(model.trainable_variables)
    with tempfile.TemporaryDirectory() as folder:
        model.save(path := f"{folder}/own.keras")
        assert settings(hvd.load_model(path, custom_objects=objects)) == settings(model)
        assert not hasattr(keras.models.load_model(path, objects).optimizer, "gossip")


@on_ranks(TWO_NODES)
def test_the_arguments_are_found_where_0_10_0_has_stored_them(me: Rank) -> None:
    model = distributed(**README)
    with tempfile.TemporaryDirectory() as folder:
        model.save(new := f"{folder}/new.keras")
        with ZipFile(new) as source, ZipFile(old := f"{folder}/old.keras", "w") as target:
            files = {name: source.read(name) for name in source.namelist()}
            config, entry = json.loads(files["config.json"]), "gossip_hvd_arguments"
            config["compile_config"]["optimizer"][entry] = config.pop(entry)
            for name, content in (files | {"config.json": json.dumps(config)}).items():
                target.writestr(name, content)
        assert settings(hvd.load_model(old)) == settings(model)
