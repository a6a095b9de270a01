"""A Keras job in which a node is killed, is started again, and continues with the others.

python -m gossip_hvd launch --restart 1 --hosts a,b,c python keras_returning_job.py atc
"""

import os
import signal
import sys
import time

import keras
import numpy as np

import gossip_hvd.keras as hvd

EPOCHS = 200
"""A limit: the job ends two epochs after the node has joined again."""

hvd.init()
returned = "GOSSIP_HVD_JOIN" in os.environ
node = hvd.node()
keras.utils.set_random_seed(17 * returned + hvd.rank())
layers = keras.layers
model = keras.Sequential(
    [keras.Input((4,)), layers.Dense(40), layers.BatchNormalization(), layers.Dense(2)]
)
adam = keras.optimizers.Adam(0.01)
model.compile(hvd.DistributedOptimizer(adam, timing=sys.argv[1], method="crossover"), "mse")
# since: the epoch in which the node has joined again. sizes: each new number of nodes.
state = hvd.elastic.KerasState(model, epoch=0, since=None, sizes=[])
state.register_reset_callbacks([lambda: state.sizes.append(hvd.nodes())])


class Checks(keras.callbacks.Callback):
    """Kills node 1 in the second epoch, and compares all ranks."""

    def on_train_batch_end(self, batch: int, logs: object = None) -> None:
        if state.epoch == 1 and batch == 1 and node == 1 and not returned:
            os.kill(os.getpid(), signal.SIGKILL)

    def on_epoch_end(self, epoch: int, logs: object = None) -> None:
        adam_steps = int(adam.iterations.numpy())
        hvd.allgather_object(None)  # After it, all ranks know of the same losses.
        own = state.epoch, adam.gossip.round, adam_steps, hvd.size()
        positions = hvd.allgather_object(own)
        assert len(positions) == hvd.size(), positions
        assert all(one == positions[0] for one in positions), positions
        time.sleep(0.1)


@hvd.elastic.run
def train(state: hvd.elastic.KerasState) -> None:
    if hvd.nodes() == 3 and state.sizes:
        state.since = state.epoch
        weights = hvd.allgather_object([v.numpy().tolist() for v in model.trainable_variables])
        assert len(weights) == 3
        assert all(one == weights[0] for one in weights), "weights differ after a node joined"
    while state.epoch < EPOCHS and (state.since is None or state.epoch < state.since + 2):
        x = np.random.default_rng([state.epoch, hvd.rank()]).standard_normal((16, 4))
        callbacks = [
            hvd.callbacks.MetricAverageCallback(),
            hvd.elastic.UpdateEpochStateCallback(state),
            Checks(),
            hvd.elastic.CommitStateCallback(state, batches_per_commit=100),
        ]
        model.fit(x, x[:, :2], batch_size=4, callbacks=callbacks, verbose=0)
    assert state.sizes == [2, 3], state.sizes
    assert state.since is not None


train(state)
hvd.average_variables(model.weights)
every = hvd.allgather_object([v.numpy().tolist() for v in model.weights])
assert all(one == every[0] for one in every), "weights differ after they were merged"
print(f"rank {hvd.rank()} of {hvd.size()}: {state.epoch} epochs", flush=True)
