"""Calls of Horovod by its own name are named, and the Keras module can do what they were for."""

from __future__ import annotations

import re
from contextlib import contextmanager
from unittest.mock import patch

import horovod.tensorflow as horovod
import horovod.tensorflow.keras as horovod_keras
import numpy as np
import pytest
import tensorflow as tf
from horovod.tensorflow import allreduce  # bound before init
from keras_models import lines, on, sgd, small, trained
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd
import gossip_hvd.tensorflow as adapter
from gossip_hvd.job import direct_calls

TWO, THREE = (on(["tensorflow"], [job]) for job in (Job(2, "node"), Job(3, "node", 2)))


@contextmanager
def named(me: Rank, *names: str):
    """Rank 0 warns of exactly these calls, each once."""
    with lines() as said:
        yield
    found = [re.search(r"\.py(?::\d+)? calls Horovod's own (\w+)", line) for line in said]
    assert [one[1] for one in found if one] == ([] if me.rank else list(names)), said


@pytest.mark.extended
@on_ranks(TWO)
def test_each_call_is_named_once(me: Rank) -> None:
    one = tf.ones([1])

    @tf.function
    def graph():
        return horovod.allgather(tf.ones([1])), horovod.size_op()

    with named(me, "allreduce"):
        for _ in range(2):
            assert allreduce(one, op=horovod.Sum) == 1
    with named(me, "allgather", "size_op"):
        graph()
    with named(me, "broadcast_variables", "rank"):
        horovod.broadcast_variables([tf.Variable(1.0)], 0)
        horovod.rank()
    with named(me, "DistributedGradientTape"):
        weight = tf.Variable(1.0)
        with tf.GradientTape() as tape:
            loss = weight**2
        horovod.DistributedGradientTape(tape).gradient(loss, [weight])
    with named(me, "MetricAverageCallback"):
        callback = horovod_keras.callbacks.MetricAverageCallback()
        callback.backend = tf  # Keras 3 has no ``backend.constant``.
        trained(me, sgd(), small(), callbacks=[callback], run_eagerly=True)


@pytest.mark.extended
@on_ranks(THREE)
def test_our_calls_and_those_for_the_node_reach_no_hook(me: Rank) -> None:
    node, everyone = hvd.node_process_set(), hvd.global_process_set
    with patch.object(direct_calls._Watcher, "_notice") as notice:
        trained(me, sgd(), small())
        assert (everyone.size(), everyone.rank(), everyone.ranks) == (3, me.rank, [0, 1, 2])
        assert adapter.allreduce(1, op=hvd.Sum, process_set=everyone) == 3
        if me.node == 0:
            assert allreduce(tf.constant(1), op=hvd.Sum, process_set=node) == 2
            assert adapter.allreduce(1, op=hvd.Sum, process_set=node) == 2
            assert adapter.broadcast(me.rank, 1, process_set=node) == 1
    assert not notice.called


@on_ranks(TWO)
def test_the_keras_module_spans_the_job_in_graphs_and_under_tapes(me: Rank) -> None:
    @tf.function
    def graph(x):
        results = hvd.allreduce(x, op=hvd.Sum), hvd.allgather(x), hvd.broadcast(x, 1)
        return *results, hvd.reducescatter(x), hvd.grouped_allreduce([x])[0], hvd.size_op()

    for offset in (0.0, 1.0):
        x = tf.fill([2], me.rank + offset)
        wanted = [1, 1], [0, 0, 1, 1], [1, 1], [0.5], [0.5, 0.5], 2
        for found, base, slope in zip(graph(x), wanted, (2, 1, 1, 1, 1, 0), strict=True):
            np.testing.assert_array_equal(found, np.add(base, slope * offset))
    with tf.GradientTape() as tape:
        tape.watch(x)
        total = tf.reduce_sum(hvd.allgather(x))
    np.testing.assert_array_equal(tape.gradient(total, x), [1, 1])
