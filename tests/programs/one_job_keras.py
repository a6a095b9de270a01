"""Keras's ``fit`` with the usual callbacks; see ``one_job.py``.

Further options: "requests a stop at" a step, and "elastic" for an elastic state.
"""

import math

import numpy as np
import one_job as job
import tensorflow as tf
from which_keras import KERAS

import gossip_hvd.keras as hvd
from benchmarks.gossiping import gossiping

keras = __import__(KERAS)
hvd.init()
rows = np.arange(job.ROWS)[hvd.rank() :: hvd.size()]
data = tf.data.Dataset.from_tensor_slices((job.POINTS[rows], job.TARGETS[rows], rows))
epochs = math.ceil(job.STEPS / (len(rows) // job.BATCH))
last_rows = tf.Variable(np.zeros(job.BATCH, rows.dtype))


class Net(keras.Sequential):
    def train_step(self, batch):
        last_rows.assign(batch[2])
        return super().train_step(batch[:2])


keras.utils.set_random_seed(job.OPTIONS["seed"])
model = Net([keras.Input((8,)), keras.layers.Dense(16), keras.layers.Dense(1)])
schedule = keras.optimizers.schedules.InverseTimeDecay(0.02, 10, 1)
adam = keras.optimizers.Adam(schedule)
model.compile(hvd.DistributedOptimizer(adam, **gossiping(job.OPTIONS["gossip"])), "mse")
checkpoint = hvd.callbacks.GossipCheckpoint("saved", every=10**6)


class Report(keras.callbacks.Callback):
    has_begun = False

    def on_epoch_begin(self, epoch, logs=None):
        self.epoch = epoch

    def on_train_batch_begin(self, batch, logs=None):
        self.step = int(model.optimizer.iterations.numpy())
        if not self.has_begun:
            self.has_begun = True
            job.begins(model(job.POINTS))

    def on_train_batch_end(self, batch, logs=None):
        step = self.step
        job.say("position", step=step, epoch=self.epoch, batch=int(batch))
        job.stepped(step, last_rows.numpy(), schedule(step))
        if hvd.is_main_process():
            job.logs(step)
        if (step + 1) % job.SAVE_EVERY == 0 and not is_elastic:
            checkpoint.save(self.epoch - 1)
        if step == job.OPTIONS.get("requests a stop at"):
            hvd.request_stop("the test asks for it")
        wanted = step + 1 == job.STEPS or job.wants_to_stop()
        if is_elastic:  # There the script decides for all ranks itself.
            wanted = any(hvd.allgather_object(wanted))
        model.stop_training = wanted


def fit(epochs, *callbacks):
    merging = hvd.callbacks.GossipCallback()
    batches = data.batch(job.BATCH, drop_remainder=True)
    model.fit(batches, epochs=epochs, callbacks=[merging, report, *callbacks], verbose=0)


@hvd.elastic.run
def train(state):
    counting = hvd.elastic.UpdateEpochStateCallback(state)
    fit(epochs - state.epoch, counting, hvd.elastic.CommitStateCallback(state, 5))
    assert state.epoch == report.epoch + 1


report, is_elastic = Report(), job.OPTIONS.get("elastic")
if is_elastic:
    train(hvd.elastic.KerasState(model, epoch=0))
else:
    fit(epochs, checkpoint, hvd.callbacks.BroadcastGlobalVariablesCallback(0))
job.ends(model.get_weights())
