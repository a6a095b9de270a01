"""Trains Keras on TensorFlow on the host and on a second logical CPU, which stands in for a GPU.

For each case, rank 0 prints whether both give the same weights, and the sizes of the tensors that
the graphs of one step have copied between the two devices.
"""

import json
import sys

import numpy as np
import tensorflow as tf
from any_keras import keras
from tensorflow.python.eager import context

import gossip_hvd.keras as hvd

CASES = {
    "blocking": {"method": "crossover", "timing": "blocking"},
    "backward": {"method": "crossover"},
    "predicted": {"method": "crossover"},
    "delayed": {"method": "gossip_pga", "timing": "delayed", "wire_dtype": "int4"},
    "gossipgrad": {"method": "gossipgrad"},
    "allreduce": {"method": "allreduce"},
}
WIDTH, LAYERS = 184, 3


def copies_in(metadata):
    """Return how many tensors of weights or gradients go to the host, and how many come back."""
    step = max(metadata.function_graphs, key=lambda one: one.ByteSize())
    nodes = [node for graph in step.partition_graphs for node in graph.node]
    sent = [n for n in nodes if n.op == "_Send" and n.attr["T"].type == tf.float32]
    # An edge that only keeps two operations in order carries an empty constant.
    constants = {n.name for n in nodes if n.op == "Const"}
    sources = [n.attr["send_device"].s for n in sent if n.input[0] not in constants]
    down = sum(source.endswith(b"CPU:1") for source in sources)
    return {"down": down, "up": len(sources) - down}


def trained(device, case):
    first, data = np.random.default_rng(0), np.random.default_rng(1 + hvd.rank())
    with tf.device(device):
        shapes = [(WIDTH, WIDTH), (WIDTH,), ()] * LAYERS
        values = [0.1 * first.standard_normal(shape, np.float32) for shape in shapes]
        weights = [tf.Variable(one, name=f"w{i}") for i, one in enumerate(values)]
        clipping = {"global_clipnorm": 1e3} if case == "predicted" else {}
        optimizer = keras.optimizers.SGD(0.1, momentum=0.9, **clipping)
        optimizer = hvd.DistributedOptimizer(optimizer, **CASES[case])
        optimizer.build(weights)

        @tf.function(autograph=False)
        def step(x):
            with tf.GradientTape() as tape:
                for kernel, bias, scale in zip(*[iter(weights)] * 3, strict=True):
                    x = tf.tanh(x @ kernel + bias) * (1 + scale)
                loss = tf.reduce_mean(x * x)
            optimizer.apply_gradients(zip(tape.gradient(loss, weights), weights, strict=True))

        batches = [tf.identity(one) for one in data.random((4, 4, WIDTH), np.float32)]
        traced = step.get_concrete_function(batches[0])
        context.enable_graph_collection()
        traced(batches[0])
        copies = copies_in(context.export_run_metadata())
        context.disable_graph_collection()
        for x in batches[1:]:
            traced(x)
    assert all(one.device.endswith(device) for one in weights)
    optimizer.gossip.average_parameters()
    overlap = optimizer._gossip_adapter.overlap
    copies["buckets"] = len(overlap.source.buckets) if overlap else 0
    return b"".join(one.numpy().tobytes() for one in weights), copies


(cpu,) = tf.config.list_physical_devices("CPU")
tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 2)
hvd.init(node_size=1)
for case in sys.argv[1:]:
    weights, copies = trained("CPU:1", case)
    copies["is_equal"] = weights == trained("CPU:0", case)[0]
    if hvd.rank() == 0:
        print(json.dumps({"case": case, **copies}), flush=True)
hvd.shutdown()
