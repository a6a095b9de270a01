"""A script for Keras or TensorFlow that waits for all ranks in every step is told the line."""

from __future__ import annotations

import numpy as np
import pytest
from any_keras import keras
from keras_models import BOTH, compiled, data, on, sgd, small
from late_calls import STEPS, late_calls, line_with
from rank import Rank
from ranks import Job, on_ranks
from warned import warned

import gossip_hvd.keras as hvd
from gossip_hvd.collectives.script_calls import ScriptCalls
from gossip_hvd.job import session

TENSORFLOW = on(["tensorflow"], [Job(2)])
DELAYED = {"method": "crossover", "timing": "delayed"}


@pytest.mark.extended
@on_ranks(on(BOTH, [Job(2)]))
def test_a_callback_that_averages_after_every_batch_is_named(me: Rank) -> None:
    class Averaging(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            compute(batch)
            hvd.allreduce(np.float32(logs["loss"]))  # in a callback

    with warned(me, line_with(__file__, "in a callback"), "40%"), late_calls(me) as compute:
        model = compiled(sgd(**DELAYED), small())
        callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(0), Averaging()]
        model.fit(*data(me.rank, STEPS), batch_size=1, callbacks=callbacks, verbose=0)
    hvd.average_variables(model.variables)


@pytest.mark.extended
@on_ranks([Job(2, "node", adapter="tensorflow")])
def test_a_tape_in_a_graph_is_told_the_line_from_before_autograph(me: Rank) -> None:
    import tensorflow as tf

    import gossip_hvd.tensorflow as hvd_tf

    weight = tf.Variable([1.0, 2.0])

    @tf.function
    def step():
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(weight**2)
        mean = hvd_tf.allreduce(loss)  # in a graph
        tape = hvd_tf.DistributedGradientTape(tape, **DELAYED)
        weight.assign_sub(0.01 * tape.gradient(loss, [weight])[0])
        return mean

    with warned(me, line_with(__file__, "in a graph"), "40%"), late_calls(me) as compute:
        for number in range(STEPS):
            compute(number)
            step()
    hvd.average_variables([weight])


@on_ranks(TENSORFLOW)
def test_operations_are_counted_at_their_lines_with_and_without_a_graph(me: Rank) -> None:
    import tensorflow as tf

    import gossip_hvd.tensorflow as hvd_tf

    def step():
        hvd_tf.allgather(tf.ones(2))  # allgather
        hvd.allreduce(tf.ones(2))  # allreduce
        hvd_tf.barrier()  # barrier

    for call in (step, tf.function(step), tf.function(step, autograph=False)):
        call()
    hvd.allgather_object(1)  # allgather_object
    hvd.broadcast_object(1)  # broadcast_object
    counts = {"allgather": 3, "allreduce": 3, "barrier": 3}
    counts |= {"allgather_object": 1, "broadcast_object": 1}
    found = {line: one.calls for line, one in session.current().service(ScriptCalls).totals.items()}
    assert found == {f"{line_with(__file__, name)}({name})": n for name, n in counts.items()}
