"""Keras on machines that meet by address, of which one dies inside each mean.

python tolerant_keras.py [case_NAME ...]
"""

import random
import signal

import numpy as np
import tensorflow as tf
from any_keras import keras
from forked_machines import die_inside, main, require, run_job, say
from repeats import SOAK

import gossip_hvd.tensorflow as hvd_tf
import gossip_hvd.tensorflow.keras as hvd


def killed_inside_means(seed):
    names = ["variables", "metrics", "recalibrate", "sparse"]
    random.Random(seed).shuffle(names)
    victims = random.Random(seed).sample(range(len(names) + 1), len(names))

    def machine(number):
        hvd.init()
        norm, value = keras.layers.BatchNormalization(), 2.0**number
        model = keras.Sequential([keras.Input((2,)), norm])

        def prepare():
            for variable in (norm.beta, norm.moving_mean):
                variable.assign(np.full(2, value, np.float32))
            return hvd.allgather_object(value)

        def variables():
            hvd_tf.average_variables(model.variables)
            return [norm.beta.numpy()[0], norm.moving_mean.numpy()[0]]

        def metrics():
            hvd.callbacks.MetricAverageCallback().on_epoch_end(0, logs := {"loss": value})
            return [logs["loss"]]

        def recalibrate():
            hvd.recalibrate_batch_norm(model, [np.full((4, 2), value, np.float32)])
            return [norm.moving_mean.numpy()[0]]

        def sparse():
            row = tf.IndexedSlices(tf.constant([[value]]), tf.constant([0]), tf.constant([1, 1]))
            return [hvd_tf.allreduce(row).values.numpy().sum()]

        operations = {one.__name__: one for one in (variables, metrics, recalibrate, sparse)}
        for name, victim in zip(names, victims, strict=True):
            every, found = die_inside(operations[name], prepare, f"{seed} {name}", number == victim)
            right = np.mean(every), np.mean([one for one in every if one != 2.0**victim])
            assert all(np.isclose(one, right).any() for one in found), (name, found, right)
        say("done", True)

    ends = run_job(machine, len(names) + 1, limit=60, ON_NODE_LOSS="continue")
    require(ends, [-signal.SIGKILL if number in victims else 0 for number in range(len(ends))])
    assert any(end.said("done") for end in ends)


def case_a_machine_dies_inside_each_mean():
    for seed in range(20 if SOAK else 1):
        killed_inside_means(seed)


main(globals())
