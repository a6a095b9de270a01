"""Horovod's optimizer under Keras 3 averages nothing, without any error; this script shows it.

    mpirun -np 2 python keras_silence.py horovod.tensorflow.keras
    mpirun -np 2 python keras_silence.py gossip_hvd.tensorflow.keras

The ranks start from the same weights and train on different halves of the digits. If gradients are
averaged, the weights remain equal, to the bit.
"""

import importlib
import sys

import keras
import numpy as np
import tensorflow as tf
from sklearn.datasets import load_digits


def main():
    hvd = importlib.import_module(sys.argv[1])
    hvd.init()
    tf.config.set_visible_devices([], "GPU")
    if hvd.rank() == 0:
        print("This small example trains on the CPU, and leaves any GPU unused.")
    images, labels = load_digits(return_X_y=True)
    mine = slice(hvd.rank(), None, hvd.size())
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.layers.Input((64,)), keras.layers.Dense(10)])
    # The node's ranks, or all of Horovod's, average their gradients in every step.
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1))
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(optimizer, loss, jit_compile=False)
    model.fit(images[mine] / 16, labels[mine], batch_size=32, epochs=3, verbose=0)

    norm = np.sqrt(sum(np.sum(weights.astype("float64") ** 2) for weights in model.get_weights()))
    norms = hvd.allgather(np.array([norm])).numpy()
    if hvd.rank() == 0:
        said = "equal" if np.ptp(norms) == 0 else "different: nothing was averaged"
        print(f"{sys.argv[1]}: norms of the ranks' weights {norms.round(6)}, {said}")


if __name__ == "__main__":
    main()
