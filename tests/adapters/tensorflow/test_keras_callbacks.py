"""Callbacks of Horovod and of this library under ``fit``, on real ranks."""

from __future__ import annotations

import json
import shutil
import signal
from pathlib import Path

import numpy as np
import pytest
from any_keras import MODEL, keras
from keras_models import (
    BOTH,
    CLASSES,
    FEATURES,
    LAYERS,
    assert_nodes_agree,
    compiled,
    data,
    differ,
    lines,
    network,
    on,
    sgd,
    small,
    traced_on,
    trained,
    values,
)
from rank import Rank
from ranks import FEW_RANKS, Job, on_ranks
from which_keras import KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.errors import CheckpointError, ConfigError

PAIRS = on(BOTH, FEW_RANKS)
UNEVEN, TWO = FEW_RANKS
THREE = traced_on(UNEVEN, [Job(3), UNEVEN])
SHARED = Path("/tmp/gossip_hvd_keras_tests")


class Record(keras.callbacks.Callback):
    """Stores the logs and learning rates that callbacks at this place see."""

    def __init__(self) -> None:
        super().__init__()
        self.logs: list[dict] = []
        self.rates: list[float] = []
        self.batches: list[float] = []

    def on_train_batch_begin(self, batch, logs=None) -> None:
        self.batches.append(rate(self.model))

    def on_epoch_end(self, epoch, logs=None) -> None:
        self.logs.append(dict(logs))
        self.rates.append(rate(self.model))


def rate(model) -> float:
    return float(keras.ops.convert_to_numpy(model.optimizer.learning_rate))


def shared(me: Rank, name: str) -> Path:
    """An empty folder that all ranks share."""
    folder = SHARED / f"{name}-{me.job}"
    if me.rank == 0:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
    me.settle()
    return folder


@pytest.mark.extended(except_rows="3x2-auto-keras-torch")
@pytest.mark.release(except_rows="3x2-auto")
@on_ranks(PAIRS)
def test_broadcast_gives_every_rank_the_roots_weights_before_the_first_step(me: Rank) -> None:
    model = compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.0)))
    model.set_weights([w + me.rank for w in model.get_weights()])
    root = me.size // 2
    wanted = me.gather(values(model))[root]
    x, y = data(me.rank)
    model.fit(x, y, verbose=0, callbacks=[hvd.callbacks.BroadcastGlobalVariablesCallback(root)])
    for mine in me.gather(values(model)):
        np.testing.assert_allclose(mine, wanted, rtol=1e-6)


@pytest.mark.extended(except_rows="3x2-auto-keras-torch")
@pytest.mark.release(except_rows="3x2-auto")
@on_ranks(PAIRS)
def test_broadcast_does_not_change_local_variables(me: Rank) -> None:
    model = network()
    local = model.layers[0].bias
    model.set_weights([w + me.rank for w in model.get_weights()])
    compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.0), method="allreduce"), model)
    callback = hvd.callbacks.BroadcastGlobalVariablesCallback(0, local_variables=local)
    model.fit(*data(me.rank), verbose=0, callbacks=[callback])
    np.testing.assert_array_equal(local.numpy(), np.full(8, me.rank))
    assert (
        me.gather(model.layers[0].kernel.numpy().tobytes()).count(
            model.layers[0].kernel.numpy().tobytes()
        )
        == me.size
    )


@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(THREE)
def test_metrics_are_means_over_ranks_with_the_same_bits_on_all_ranks(me: Rank) -> None:
    alone, together = Record(), Record()
    model = compiled(sgd(), metrics=["accuracy"])
    x, y = data(me.rank)
    callbacks = [alone, hvd.callbacks.MetricAverageCallback(), together]
    model.fit(x, y, batch_size=8, epochs=2, verbose=0, callbacks=callbacks)
    for own, averaged in zip(alone.logs, together.logs, strict=True):
        every = me.gather(own)
        for name, value in averaged.items():
            assert value == pytest.approx(np.mean([logs[name] for logs in every]))
        assert len(set(me.gather(json.dumps(averaged, sort_keys=True)))) == 1
    assert len({logs["loss"] for logs in me.gather(alone.logs[-1])}) == me.size


@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(THREE)
def test_ranks_stop_and_slow_down_together(me: Rank) -> None:
    """With its own metric, each rank would decide in a different epoch."""

    class Own(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs=None) -> None:
            logs["val_loss"] = 1.0 / (epoch + 1) if epoch < 2 + me.rank else 10.0

    record = Record()
    model = compiled(sgd())
    callbacks = [
        Own(),
        hvd.callbacks.MetricAverageCallback(),
        keras.callbacks.ReduceLROnPlateau(monitor="val_loss", factor=0.5, patience=1, min_delta=0),
        keras.callbacks.EarlyStopping(monitor="val_loss", patience=3, min_delta=0),
        record,
    ]
    x, y = data(me.rank)
    model.fit(x, y, batch_size=8, epochs=20, verbose=0, callbacks=callbacks)
    assert len(record.rates) < 20
    assert min(record.rates) < 0.1
    assert all(rates == record.rates for rates in me.gather(record.rates))
    assert_nodes_agree(me, model)


@pytest.mark.extended
@pytest.mark.release(except_rows="2x1-world-keras-torch")
@on_ranks(traced_on(TWO, [TWO]))
def test_early_stopping_after_the_merge_ends_with_one_model(me: Rank) -> None:
    stop_early_after_the_merge(me, method="local_sgd")
    stop_early_after_the_merge(me, recipe="sparse")


def stop_early_after_the_merge(me: Rank, **options) -> None:
    seen = []

    class Score(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs=None) -> None:
            logs["val_loss"] = float(epoch)
            seen.append(values(self.model))

    model = compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1), **options))
    callbacks = [
        hvd.callbacks.BroadcastGlobalVariablesCallback(0),
        Score(),
        hvd.callbacks.GossipCallback(),
        keras.callbacks.EarlyStopping(patience=2, restore_best_weights=True),
    ]
    model.fit(*data(me.rank), batch_size=8, epochs=9, verbose=0, callbacks=callbacks)
    assert all(np.array_equal(one, values(model)) for one in me.gather(values(model)))
    best, last = (np.mean(me.gather(seen[epoch]), axis=0) for epoch in (0, -1))
    assert np.abs(values(model) - best).max() < np.abs(values(model) - last).max()


@pytest.mark.extended
@pytest.mark.release(except_rows="2x1-world-keras-torch|3x2-auto-keras-torch")
@on_ranks(traced_on(TWO, FEW_RANKS))
def test_warm_up_ends_at_the_full_rate(me: Rank) -> None:
    record = Record()
    model = compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.8, momentum=0.9)))
    callback = hvd.callbacks.LearningRateWarmupCallback(0.8, warmup_epochs=2)
    x, y = data(me.rank)
    model.fit(x, y, batch_size=8, epochs=3, verbose=0, shuffle=False, callbacks=[callback, record])
    size, steps = me.size, 8
    wanted = [0.8 / size * ((step + 1) / 4 * (size - 1) / 2 + 1) for step in range(steps)]
    np.testing.assert_allclose(record.batches[:steps], wanted, rtol=1e-5)
    np.testing.assert_allclose(record.batches[steps:], 0.8, rtol=1e-5)
    assert record.logs[0]["lr"] == pytest.approx(wanted[3], rel=1e-5)
    assert_nodes_agree(me, model)


@pytest.mark.extended
@pytest.mark.release(except_rows="2x1-world-keras-torch|3x2-auto-keras-torch")
@on_ranks(traced_on(TWO, FEW_RANKS))
def test_a_schedule_by_epochs(me: Rank) -> None:
    record = Record()
    callbacks = [
        hvd.callbacks.LearningRateScheduleCallback(0.1, lambda epoch: 1.0, end_epoch=1),
        hvd.callbacks.LearningRateScheduleCallback(0.1, 0.5, start_epoch=1, end_epoch=3),
        record,
    ]
    model = compiled(sgd())
    x, y = data(me.rank)
    model.fit(x, y, batch_size=8, epochs=4, verbose=0, callbacks=callbacks)
    np.testing.assert_allclose(record.rates, [0.1, 0.1, 0.05, 0.05], rtol=1e-6)
    with pytest.raises(ValueError, match="initial_lr"):
        hvd.callbacks.LearningRateScheduleCallback(None, 0.5)


@pytest.mark.release(except_rows="2x2-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2, "auto", 2)]))
def test_momentum_is_corrected_when_the_rate_changes(me: Rank) -> None:
    """The expected result is computed here: v ← μ (γ'/γ) v − γ' g."""
    results = []
    for corrected in (True, False):
        model = network()
        start = values(model)
        compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1, momentum=0.9)), model)
        callback = hvd.callbacks.LearningRateScheduleCallback(
            0.1, lambda epoch: 1.0 if epoch < 1 else 0.5, momentum_correction=corrected
        )
        x, y = data(0)
        model.fit(x[:8], y[:8], batch_size=8, epochs=1, verbose=0, callbacks=[callback])
        velocity = np.concatenate([v.numpy().ravel() for v in model.optimizer.momentums])
        np.testing.assert_allclose(velocity, values(model) - start, atol=1e-6)
        model.fit(
            x[:8], y[:8], batch_size=8, initial_epoch=1, epochs=2, verbose=0, callbacks=[callback]
        )
        results.append((values(model), velocity))
    (with_it, velocity), (without, _) = results
    np.testing.assert_allclose(without - with_it, 0.9 * 0.5 * velocity, atol=1e-6)


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(THREE)
def test_validation_uses_the_merged_model_and_then_restores_the_replicas(me: Rank) -> None:
    seen = []

    class Look(keras.callbacks.Callback):
        def on_test_begin(self, logs=None) -> None:
            seen.append(values(self.model))

    record, observation = Record(), hvd.observe()
    # Two nodes agree on what a round has mixed, so each round leaves half of the model out.
    model = compiled(sgd(timing="awc", segments=2, stream=2), metrics=["accuracy"])
    x, y = data(me.rank)
    callbacks = [hvd.callbacks.GossipCallback(merge=2, restore=True), Look(), record]
    model.fit(
        x, y, batch_size=8, epochs=2, verbose=0, validation_data=data(77), callbacks=callbacks
    )
    first, second = (me.gather(s) for s in seen)
    assert differ(first)
    assert not differ(second)
    logs = me.gather(record.logs)
    assert len({each[1]["val_loss"] for each in logs}) == 1
    assert len({each[0]["val_loss"] for each in logs}) > 1
    for each in record.logs:
        assert each["consensus_distance"] > 1e-4
        assert each["gossip_rounds"] == 4
        assert each["gossip_megabytes"] > 0
        assert each["gossip_seconds"] > 0
    told = observation.values()
    assert told["gossip/steps"] == 8
    assert "gossip/gossip_rounds" not in told, "it is there by another name"
    assert told["gossip/accuracy"] == pytest.approx(np.mean([e["accuracy"] for e in record.logs]))
    # The callback merges the replicas again at the end of training.
    assert not differ(me.gather(values(model)))


@pytest.mark.extended(except_rows="3x2-auto-keras-torch")
@pytest.mark.release(except_rows="3x2-auto")
@on_ranks(THREE)
def test_batch_normalisation_is_merged_too_and_every_node_counts_once(me: Rank) -> None:
    keras.utils.set_random_seed(1)
    model = keras.Sequential(
        [LAYERS.Input((FEATURES,)), LAYERS.BatchNormalization(), LAYERS.Dense(CLASSES)]
    )
    before = []

    class Look(keras.callbacks.Callback):
        def on_train_end(self, logs=None) -> None:
            before.append(model.layers[0].moving_mean.numpy())

    x, y = data(me.rank)
    callbacks = [Look(), hvd.callbacks.GossipCallback("end")]
    compiled(sgd(), model).fit(x, y, batch_size=8, verbose=0, callbacks=callbacks)
    assert not differ(me.gather(values(model)))
    every = me.gather(before[0])
    assert differ(every)
    wanted = np.mean([np.mean([every[r] for r in ranks], axis=0) for ranks in me.nodes], axis=0)
    np.testing.assert_allclose(model.layers[0].moving_mean.numpy(), wanted, rtol=1e-5)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2)]))
def test_the_best_model_is_saved_by_rank_0_alone(me: Rank) -> None:
    folder = shared(me, "best")
    path = folder / f"best.{MODEL}"
    x, y = data(me.rank)
    callbacks = [
        hvd.callbacks.MetricAverageCallback(),
        hvd.callbacks.BestModelCheckpoint(monitor="loss", filepath=path),
        weights := hvd.callbacks.BestModelCheckpoint("loss", save_weights_only=True),
    ]
    weights.filepath = folder / "best.weights.h5"
    model = compiled(sgd())
    model.fit(x, y, batch_size=8, epochs=2, verbose=0, callbacks=callbacks)
    me.settle()
    assert {p.name for p in folder.iterdir()} == {f"best.{MODEL}", "best.weights.h5"}
    assert keras.saving.load_model(path).optimizer is not None
    with pytest.raises(ConfigError, match="filepath"):
        model.fit(x, y, verbose=0, callbacks=[hvd.callbacks.BestModelCheckpoint()])


@pytest.mark.extended(except_rows="3x2-auto-keras-torch")
@pytest.mark.release(except_rows="3x2")
@on_ranks(traced_on(UNEVEN, FEW_RANKS))
def test_resuming_from_a_checkpoint_is_exact(me: Rank) -> None:
    check_resuming(me, timing="awc", seed=3)


@pytest.mark.extended
@pytest.mark.release(except_rows="3x1-auto-keras-torch")
@on_ranks(traced_on(TWO, [Job(3)]))
def test_resuming_is_exact_for_methods_with_their_own_arrays(me: Rank) -> None:
    check_resuming(me, method="slowmo")


def check_resuming(me: Rank, **options) -> None:
    folder = shared(me, "checkpoint")

    def run(epochs: int, into: Path) -> np.ndarray:
        keras.utils.set_random_seed(5)
        model = keras.Sequential(
            [
                LAYERS.Input((FEATURES,)),
                LAYERS.Dense(8),
                LAYERS.BatchNormalization(),
                LAYERS.Dropout(0.0 if KERAS_2 else 0.3, seed=me.rank),  # no variable in Keras 2
                LAYERS.Dense(CLASSES),
            ]
        )
        optimizer = hvd.DistributedOptimizer(keras.optimizers.Adam(0.01), **options)
        checkpoint = hvd.callbacks.GossipCheckpoint(into, keep=5)
        trained(me, optimizer, model, epochs=epochs, callbacks=[checkpoint])
        assert optimizer.gossip.round == 4 * epochs
        assert not model._initial_epoch  # the next `fit` starts from its first epoch
        return values(model)

    whole = run(4, folder / "whole")
    run(2, folder / "parts")
    np.testing.assert_array_equal(run(4, folder / "parts"), whole)
    assert len(list((folder / "parts").iterdir())) == 4


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2)]))
def test_a_checkpoint_of_another_model_is_refused(me: Rank) -> None:
    folder = shared(me, "other")
    trained(me, sgd(), callbacks=[hvd.callbacks.GossipCheckpoint(folder)])
    with pytest.raises(CheckpointError, match="other shapes"):
        trained(me, sgd(), small(), epochs=2, callbacks=[hvd.callbacks.GossipCheckpoint(folder)])


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2)]), bare=True)
def test_a_job_with_other_nodes_continues_from_the_mean(me: Rank) -> None:
    folder = shared(me, "nodes")
    hvd.init(node_size=1)
    callbacks = [hvd.callbacks.GossipCheckpoint(folder), hvd.callbacks.GossipCallback(merge=None)]
    model = trained(me, sgd(timing="awc"), callbacks=callbacks)
    replicas = me.gather(values(model))
    assert differ(replicas)
    hvd.shutdown()
    hvd.init(node_size=2)
    checkpoint = hvd.callbacks.GossipCheckpoint(folder)
    again = compiled(sgd())
    checkpoint.set_model(again)
    with lines() as said:
        assert checkpoint.restore() is not None
    assert any("this job has 1: every node starts from" in line for line in said) == (not me.rank)
    np.testing.assert_allclose(values(again), np.mean(replicas, axis=0), atol=1e-7)
    assert again._initial_epoch == 1


@pytest.mark.release(except_rows="2x1-auto-keras-torch")
@pytest.mark.slow
@on_ranks(on(BOTH, [Job(2)]), bare=True)
def test_a_signal_saves_and_the_interrupted_epoch_is_repeated(me: Rank) -> None:
    folder = shared(me, "signal")

    class Term(keras.callbacks.Callback):
        def on_epoch_begin(self, epoch, logs=None) -> None:
            if epoch == 1 and me.rank == 1:
                signal.raise_signal(signal.SIGTERM)

    hvd.init(node_size=1)
    model = compiled(sgd())
    x, y = data(me.rank)
    leaving = hvd.callbacks.GossipCheckpoint(folder, every=10**6, on_terminate=True)
    with pytest.raises(SystemExit) as left:
        model.fit(x, y, batch_size=8, epochs=10**5, verbose=0, callbacks=[Term(), leaving])
    assert left.value.code == 143
    steps = me.gather(int(keras.ops.convert_to_numpy(model.optimizer.iterations)))
    assert len(set(steps)) == 1
    held = values(model)
    hvd.shutdown()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)

    hvd.init(node_size=1)
    checkpoint = hvd.callbacks.GossipCheckpoint(folder, on_terminate=True)
    again = compiled(sgd())
    checkpoint.set_model(again)
    assert checkpoint.restore() is not None
    np.testing.assert_array_equal(values(again), held)
    assert again._initial_epoch == (steps[0] - 1) // 4
    # After training, the previous handler of the signal is restored.
    before = signal.getsignal(signal.SIGTERM)
    last = again._initial_epoch + 2
    again.fit(x, y, batch_size=8, epochs=last, verbose=0, callbacks=[checkpoint])
    assert signal.getsignal(signal.SIGTERM) == before


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(traced_on(TWO, [UNEVEN]))
def test_validation_of_the_merged_model_does_not_change_training(me: Rank) -> None:
    class Look(keras.callbacks.Callback):
        def on_train_end(self, logs=None) -> None:
            self.seen = values(self.model)

    def run(*callbacks, **options) -> np.ndarray:
        look = Look()
        model = compiled(sgd(**options), small())
        x, y = data(me.rank)
        some = {"validation_data": data(77), "callbacks": [look, *callbacks], "shuffle": False}
        model.fit(x, y, batch_size=8, epochs=3, verbose=0, **some)
        return look.seen

    for method in ("crossover", "sgp"):
        keras.utils.set_random_seed(3)
        plain = run(method=method)
        keras.utils.set_random_seed(3)
        merging = hvd.callbacks.GossipCallback(merge=1, restore=True)
        np.testing.assert_array_equal(run(merging, method=method), plain)


@pytest.mark.extended
@pytest.mark.slow
@on_ranks(on(("tensorflow",), [Job(2)]))
def test_tensorboard_after_the_callback_writes_the_metrics_of_gossip(me: Rank) -> None:
    tf = pytest.importorskip("tensorflow")
    folder = shared(me, "board") / f"{me.rank}"
    board = keras.callbacks.TensorBoard(folder, write_graph=False)
    trained(me, sgd(), epochs=2, callbacks=[hvd.callbacks.GossipCallback(), board])
    written: dict[str, list[int]] = {}
    for file in (folder / "train").glob("events.*"):
        for event in tf.compat.v1.train.summary_iterator(str(file)):
            for value in event.summary.value:
                written.setdefault(value.tag, []).append(event.step)
    for name in ("consensus_distance", "gossip_rounds", "gossip_megabytes", "gossip_seconds"):
        assert written[f"epoch_{name}"] == [0, 1]


@on_ranks(on(BOTH[1:], [Job(3)]))
def test_a_later_callback_sees_one_model_when_fit_ends(me: Rank) -> None:
    """It may save or upload the model there."""
    seen = []
    later = keras.callbacks.LambdaCallback(on_train_end=lambda _: seen.append(values(model)))
    model = small()
    trained(me, sgd(), model, callbacks=[hvd.callbacks.GossipCallback(), later])
    assert not differ(me.gather(seen[0]))


@on_ranks(on(["keras-torch"], [UNEVEN]))
def test_the_logged_distance_is_an_estimate_that_waits_for_no_round(me: Rank) -> None:
    found = []
    for distance in False, True:
        record, callback = Record(), hvd.callbacks.GossipCallback(None, distance=distance)
        model = trained(me, sgd(timing="delayed"), epochs=2, callbacks=[callback, record])
        found.append(values(model))
    np.testing.assert_array_equal(*found, "it has applied the round in flight")
    nodes = np.array(assert_nodes_agree(me, model))
    exact = np.sqrt(np.square(nodes - nodes.mean(axis=0)).sum() / len(nodes))
    assert record.logs[-1]["consensus_distance"] == pytest.approx(exact, rel=0.1)


@on_ranks(on(BOTH[:1], [Job(2)]))
def test_a_second_training_neither_takes_nor_deletes_the_files_of_the_first(me: Rank) -> None:
    folder = shared(me, "folds")
    best = folder / "best.weights.h5"

    def callbacks(**options):
        return [
            hvd.callbacks.GossipCheckpoint(folder, keep=1, **options),
            hvd.callbacks.BestModelCheckpoint("loss", save_weights_only=True, filepath=best),
        ]

    model = trained(me, sgd(), epochs=2, callbacks=callbacks())
    me.settle()
    first = best.read_bytes()
    with pytest.raises(ConfigError, match="a directory of its own"):
        trained(me, sgd(), epochs=2, callbacks=callbacks())
    assert model.fit(*data(me.rank), verbose=0, callbacks=callbacks()[:1]).epoch == [0]
    trained(me, sgd(), epochs=3, callbacks=callbacks(resume=False))
    me.settle()
    assert sorted(one.name[-1] for one in folder.glob("checkpoint-*")) == ["2", "5"]
    assert (folder / f"earlier-1-{best.name}").read_bytes() == first != best.read_bytes()
