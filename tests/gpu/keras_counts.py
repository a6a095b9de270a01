"""Run on ranks of Horovod: counts what this library adds to a step of Keras on PyTorch on a GPU.

The arguments are the size of a node, and cases as ``counts.py`` names them: "crossover+int4".
"+clip" clips the global norm, and "+spike" makes the third step's gradients too large to predict.

The variables have GPT-2's shapes, as much smaller as there. They are on the strict device, whose
streams work only when something waits for them, so a missing wait gives other weights than the CPU.
The counts of the same step without this library are subtracted.

    kernels    operations that are neither views nor allocations, and the library's launches
    waits      blocking copies between host and device, values that the host reads, and waits for
               a stream
    predicted  weights that the optimizer has stepped during backward
    crossing   bytes between the device and the host, in both directions
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from contextlib import ExitStack, nullcontext
from unittest import mock

import keras
import numpy as np
import torch
from keras.src.backend.torch import core
from torch.overrides import handle_torch_function, has_torch_function_unary

import gossip_hvd.keras as hvd
from gossip_hvd.adapter.variables import overlap
from gossip_hvd.tensorflow.keras import prediction
from gpu import interpreter, strict_device
from gpu.counts import NO_KERNEL, await_flights, count, counted, counts, smaller_limits
from gpu.gpt2 import Gpt2
from gpu.stand_in import LazyStream

aten = torch.ops.aten
READS = (aten._local_scalar_dense.default, aten.equal.default, aten.allclose.default)
SHRINK, STEPS = 16, 4
VARIANTS = {
    "int4": {"wire_dtype": "int4"},
    **{timing: {"timing": timing} for timing in ("blocking", "delayed")},
}


def on_device(function, operation, args, kwargs):
    result = function(operation, args, kwargs)
    count(kernels=not (operation.is_view or any(word in operation.__name__ for word in NO_KERNEL)))
    if operation is aten.copy_.default and args[0].device != args[1].device:
        count(crossing=result.nbytes, waits=not (args[2:] and args[2]))
    elif operation is aten._to_copy.default and result.device != args[0].device:
        count(crossing=result.nbytes, waits=not kwargs.get("non_blocking"))
    count(waits=operation in READS)
    return result


def queue(function, stream, work):
    synchronize = function(stream, work)
    return lambda: (count(waits=1), synchronize())


def launch(function, *args, **kwargs):
    count(kernels=1)
    function(*args, **kwargs)


def predict(function, optimizer, factor, gradients, variables):
    count(predicted=sum(one.numel() for one in gradients))
    return function(optimizer, factor, gradients, variables)


def options_of(case):
    method, *variants = case.split("+")
    options = {"method": method}
    if method != "allreduce":
        options["chunk_bytes"] = (1 << 22) // SHRINK**2
    return options | {k: v for one in variants for k, v in VARIANTS.get(one, {}).items()}


def gpt2_variables():
    random, variables = np.random.default_rng(0), []
    for name, parameter in Gpt2(SHRINK, 12).named_parameters():
        scope, _, name = name.replace(".", "_", 1).rpartition(".")
        with keras.name_scope(scope) if scope else nullcontext():
            values = 0.02 * random.standard_normal(parameter.shape, np.float32)
            variables.append(keras.Variable(values, name=name))
    return variables


def trained(device, case, *, is_plain=False):
    """Return the weights, and the counts of the last step."""
    data, gossip = np.random.default_rng(1 + hvd.rank()), None
    # The scope of ``keras.device`` would not reach the thread that runs backward.
    with mock.patch.object(core, "DEFAULT_DEVICE", f"{device}"):
        weights = gpt2_variables()
        optimizer = keras.optimizers.Adam(1e-3, global_clipnorm=1e3 if "+clip" in case else None)
        if not is_plain:
            optimizer = hvd.DistributedOptimizer(optimizer, **options_of(case))
            gossip = optimizer.gossip
        for step in range(2 if is_plain else STEPS):
            scale = 10.0 if "+spike" in case and step == 2 else 1.0
            squares = torch._foreach_sub([one.value for one in weights], float(1 + data.random()))
            loss = scale * torch.cat([one.flatten() for one in squares]).square().mean()
            counts.clear()
            optimizer.scale_loss(loss).backward()
            with torch.no_grad():
                optimizer.apply([one.value.grad for one in weights], weights)
            for one in weights:
                one.value.grad = None
            if gossip and "+delayed" in case:
                await_flights(gossip, flushes=f"{device}" != "cpu")
        found = Counter(counts)
        if gossip:
            gossip.drain()
        return torch.cat([one.value.detach().cpu().flatten() for one in weights]), found


def as_tensor(data, dtype=None, device=None, *, original=torch.as_tensor):
    """PyTorch's own cannot copy to a device that Python defines."""
    if has_torch_function_unary(data):
        return handle_torch_function(as_tensor, (data,), data, dtype=dtype, device=device)
    return original(data, dtype=dtype).to(device)


def main():
    hvd.init(node_size=int(sys.argv[1]))
    with ExitStack() as stack:
        device = stack.enter_context(strict_device.installed())
        for patch in (
            *smaller_limits(SHRINK**2),
            mock.patch.object(overlap, "LARGEST_BUCKET", overlap.LARGEST_BUCKET // SHRINK**2),
            mock.patch.object(torch, "as_tensor", as_tensor),
            counted(strict_device, "_on_the_host", on_device),
            counted(LazyStream, "__call__", queue),
            counted(prediction, "_predict", predict),
            counted(interpreter, "_run", launch),
            interpreter.interpreted(),
        ):
            stack.enter_context(patch)
        plain = {}
        for case in sys.argv[2:]:
            if (kind := "+clip" * ("+clip" in case)) not in plain:
                plain[kind] = trained(device, kind, is_plain=True)[1]
            values, found = trained(device, case)
            found.subtract(plain[kind])
            facts = {"case": case, "weights": len(values)}
            facts["is_equal"] = torch.equal(values, trained("cpu", case)[0])
            sys.stdout.write(json.dumps({**facts, **found}) + "\n")
    hvd.shutdown()
