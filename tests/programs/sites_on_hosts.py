"""Measures what crosses an uplink in each operation; rank 0 prints copies of the model as JSON.

Arguments: the name of the testbed, a folder, and whether to use ``torch`` or ``keras``.
"""

import importlib
import json
import socket
import sys
import time

import numpy as np

from benchmarks.testbed import Testbed

name, folder, adapter = sys.argv[1:]
hvd = importlib.import_module(f"gossip_hvd.{adapter}")
hvd.init()
SIZE = 1000
copies = {"nodes": hvd.nodes()}


def counters():
    hvd.barrier()
    time.sleep(0.1)
    found = None if hvd.rank() else np.array(Testbed(name=name).uplink_bytes())
    hvd.barrier()
    return found


def measure(what, action, times=1):
    before = counters()
    for _ in range(times):
        action()
    after = counters()
    if not hvd.rank():
        copies[what] = round(float((after - before).max()) / (4 * SIZE**2 * times), 3)


def with_torch():
    import torch

    model = torch.nn.Linear(SIZE, SIZE, bias=False)
    measure("average of what is not gossiped", lambda: hvd.average_parameters(model))
    model.weight.data += 1e-3 * hvd.rank()  # Equal weights are not sent.
    measure("broadcast", lambda: hvd.broadcast_parameters(model.state_dict(), hvd.size() - 1))
    measure("allreduce", lambda: hvd.allreduce(model.weight.detach()))
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), method="crossover")

    def step():
        optimizer.zero_grad()
        model(torch.randn(2, SIZE)).square().mean().backward()
        optimizer.step()

    step()
    measure("step", step, 2)
    measure("optimizer state", lambda: hvd.broadcast_optimizer_state(optimizer, 0))
    measure("merge", lambda: hvd.average_parameters(model))
    own, state = f"{folder}/{socket.gethostname()}", {"model": model, "optimizer": optimizer}
    measure("save", lambda: hvd.save_checkpoint(own, **state))
    measure("restore", lambda: hvd.restore(own, **state))
    measure("merging restore", lambda: hvd.restore(own, merge=True, **state))


def with_keras():
    import keras

    weights = [keras.Variable(np.full((SIZE, SIZE), hvd.rank(), np.float32))]
    measure("average of what is not gossiped", lambda: hvd.average_variables(weights))
    weights[0].assign(weights[0] + 1e-3 * hvd.rank())  # Equal weights are not sent.
    measure("broadcast", lambda: hvd.broadcast_variables(weights, hvd.size() - 1))


measure("object", lambda: hvd.broadcast_object(bytes(4 * SIZE**2), 1))
with_torch() if adapter == "torch" else with_keras()
if not hvd.rank():
    print(json.dumps(copies), flush=True)
