"""A loop with TensorFlow's tape that loses node 0; graphs go on with the new number of ranks.

python -m gossip_hvd launch --hosts localhost,localhost,localhost python tensorflow_losing_job.py
"""

import os
import signal

import numpy as np
import tensorflow as tf

import gossip_hvd.tensorflow as hvd

STEPS, LAST = 10, 4
"""All steps, and the last one of node 0."""

hvd.init()
node = hvd.node()
weight = tf.Variable(tf.random.stateless_normal([4, 2], seed=[0, hvd.rank()]))
statistic = tf.Variable(0.0, trainable=False)
hvd.broadcast_variables([weight], root_rank=0)


@tf.function
def step(x: tf.Tensor) -> tuple[tf.Tensor, ...]:
    with tf.GradientTape() as tape:
        loss = tf.reduce_mean(tf.square(x @ weight))
    tape = hvd.DistributedGradientTape(tape, method="crossover")
    weight.assign_sub(0.1 * tape.gradient(loss, weight))
    total = hvd.allreduce(tf.ones([]), op=hvd.Sum)
    rows = tf.IndexedSlices(tf.ones([1, 2]), tf.constant([0]), tf.constant([3, 2]))
    mean = hvd.allreduce(rows, op=hvd.Average)
    return total, hvd.size_op(), hvd.rank_op(), tf.reduce_sum(mean.values)


for number in range(STEPS):
    if node == 0 and number == LAST:
        os.kill(os.getpid(), signal.SIGKILL)
    x = np.random.default_rng([number, node]).standard_normal((8, 4)).astype(np.float32)
    total, size, rank, mean = (float(value) for value in step(x))
    # Each rank adds 1, and the mean over all ranks of two ones is 2.
    assert total == size == hvd.size(), (total, size, hvd.size())
    assert rank == hvd.rank()
    assert mean == 2, (mean, size)
    if number == LAST + 2:
        assert hvd.size() == 2
statistic.assign(float(node))
hvd.average_variables([weight, statistic])
every = hvd.allgather_object(weight.numpy().tolist())
assert all(one == every[0] for one in every), "weights differ after they were merged"
rounds = hvd.gossip_of([weight]).round
print(f"rank {hvd.rank()} of {hvd.size()}: {rounds} rounds, {float(statistic)}", flush=True)
