"""The operations over all ranks that a script for TensorFlow begins itself are counted."""

from __future__ import annotations

from keras_models import on
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd
from gossip_hvd.collectives.script_calls import ScriptCalls
from gossip_hvd.job import session

TENSORFLOW = on(["tensorflow"], [Job(2)])


@on_ranks(TENSORFLOW)
def test_operations_are_counted_with_and_without_a_graph(me: Rank) -> None:
    import tensorflow as tf

    import gossip_hvd.tensorflow as hvd_tf

    calls = session.current().service(ScriptCalls)

    def allgather():
        hvd_tf.allgather(tf.ones(2))

    def allreduce():
        hvd.allreduce(tf.ones(2))

    def barrier():
        hvd_tf.barrier()

    operations = allgather, allreduce, barrier
    traced = [tf.function(one, autograph=on) for one in operations for on in (True, False)]
    of_objects = lambda: hvd.allgather_object(1), lambda: hvd.broadcast_object(1)
    for number, call in enumerate([*operations, *traced, *of_objects]):
        before = calls.begun
        call()
        assert calls.begun > before, number
