"""From a checkpoint of every release, ``fit`` ends with the weights that it gave then."""

from __future__ import annotations

import keras
import numpy as np
import pytest
from rank import Rank
from ranks import Job, on_ranks
from released import RELEASES, stored_by
from released.keras_sample import CASES, fit
from safetensors.numpy import load_file

import gossip_hvd.keras as hvd


@pytest.mark.extended
@pytest.mark.slow
@on_ranks([Job(2, adapter="tensorflow")])
def test_checkpoints_of_the_last_release_keep_their_meaning(me: Rank) -> None:
    check_next_epochs(me, RELEASES[-1:])


@pytest.mark.release
@pytest.mark.slow
@on_ranks([Job(2, adapter="tensorflow")])
def test_checkpoints_of_earlier_releases_keep_their_meaning(me: Rank) -> None:
    check_next_epochs(me, RELEASES[:-1])


def check_next_epochs(me: Rank, releases) -> None:
    for release in releases:
        with stored_by(release) as folder:
            for case in (folder / "keras" / name for name in CASES):
                error = np.abs(fit(case, "zeros") - np.load(case / f"next{me.rank}.npy")).max()
                assert max(me.gather(error)) < 1e-6, (release, case.name, error)


@on_ranks([Job(2, "auto", 2, "tensorflow")])
def test_one_node_goes_on_from_the_mean_of_two(me: Rank) -> None:
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(2)])
    model.compile(hvd.DistributedOptimizer(keras.optimizers.Adam()), "mse")
    with stored_by(RELEASES[-1]) as folder:
        saving = hvd.callbacks.GossipCheckpoint(folder / "keras/bfloat16")
        saving.set_model(model)
        first, second = map(load_file, saving.restore().glob("node*"))
    for i, variable in enumerate([*model.variables, *model.optimizer.variables]):
        mean = (first[f"variables/{i}"] + second[f"variables/{i}"]) / 2
        np.testing.assert_allclose(variable.numpy(), mean, rtol=1e-6)
