"""Counts what this library asks of a GPU in a step, on the stand-in; start it by torchrun.

    counts.py SHRINK CASE...      a case is NODE_SIZE:TIMES:OPTION, as in 2:1:sparse

NODE_SIZE is 0 for machines that meet by address. After OPTION, "+bf16" gives the weights that
dtype. With "+skip" node 0 skips its third step, and all ranks all-reduce their loss in every step.
OPTION may name one of
``PAPERS``. "+backward" and "+delayed" set that timing, "+int4" that wire, and "+int8" then that of
the optimizer's state. With "+mean" the counted step has a global mean, and with "+uneven" the
masses of SGP differ. "+cpu" uses no GPU.
"+resnet50" and "+bert" take the tensors of ResNet-50 and BERT-large
in place of GPT-2, with noise as gradients. "+checks" turns on the occasional checks of the script,
which sample the counted step. OPTION may also name an all-reduce among which the default chooses;
with "+nccl" the default has chosen it, and gloo stands in for NCCL.

GPT-2 is made SHRINK² times smaller, and with it every limit in bytes. So it has about as many
tensors, chunks and batches as the real one, which SHRINK = 1 counts. The limits are TIMES times
smaller again, as for a model that is so much larger. Each rank prints what its fourth step has
needed, in 8 bits or fewer its eighth, and with "+nccl" one in which the default times nothing.

    kernels      operations of PyTorch that are neither views nor allocations, copies included,
                 and launches of the library's kernels; the all-reduce's are counted and not run
    waits        calls that block the host until the GPU has caught up; a poll is none
    down, up     bytes from the GPU to the host, and back
    collective   bytes that the rank gives to the host library's collectives, in so many ``calls``
    scattered    bytes that it gives to reduce-scatters instead
    in_node      bytes that it sends to the ranks of its node by this library's own transport
    on_host      calls of the all-reduce's C loops
    messages     bytes of one message for each part of the all-reduce; ``terms``, for its own parts
    kept         bytes that the all-reduce has allocated on the GPU, in all steps
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
import zlib
from collections import Counter
from contextlib import ExitStack, contextmanager, nullcontext
from importlib import import_module
from importlib.util import find_spec
from unittest import mock

import torch
import torch.distributed as dist
from pretended_nccl import pretended_nccl
from scripted import scripted
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

import gossip_hvd
from gossip_hvd.allreduce import buckets, host, slices
from gossip_hvd.anywhere.ddp import torchrun
from gossip_hvd.anywhere.ddp.torchrun import Ranks
from gossip_hvd.auto.candidates import ALL_REDUCES
from gossip_hvd.buffer import device, layout
from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.engine import progress
from gossip_hvd.job import batching
from gossip_hvd.torch import ddp
from gossip_hvd.torch.core.device import kernel_check
from gossip_hvd.torch.core.device.device_memory import DeviceMemory
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.reduction import bundles
from gossip_hvd.torch.core.step import events
from gossip_hvd.transport.exchange import Exchange
from gpu.gpt2 import Gpt2
from gpu.settings import gossiping
from gpu.shapes import SHAPES, Noisy
from gpu.stand_in import LazyStream, a_card
from gpu.values import OPTIONS, UNEVEN

LIMITS = [
    (device, "BATCH"),
    (batching, "MAX_BATCH"),
    (slices, "SMALLEST_SLICE"),
    *((layout, name) for name in ("LARGE", "CLUSTER", "MIN_BUCKET", "MAX_BUCKET")),
    *((bundles, name) for name in ("BUCKET", "MAX_BUCKET", "SMALLEST_BUCKET")),
    *((buckets, name) for name in ("SMALLEST_PART", "LARGE_IF_QUANTIZED", "BUCKET")),
]

NAMES = "crossover", "gossip_pga", "gossip_aga", "gossipgrad", "sgp", "gossip", "local_sgd"
PAPERS = {name: {"method": name} for name in NAMES}
PERIODS = {"gossip_pga": "period", "gossip_aga": "initial", "local_sgd": "period"}

PACKAGE = os.path.dirname(gossip_hvd.__file__)
NO_KERNEL = (
    *("empty", "_record_function", "_unsafe_view", "_local_scalar", "lift_fresh", "_reshape"),
    "promote_types",
)
READS = {"item", "tolist", "cpu", "numpy", "equal", "nonzero", "__bool__", "__float__", "__int__"}

ENGINE = torch.autograd.Variable._execution_engine

counts = Counter()
counting, counting_now = threading.Lock(), threading.Event()


def count(**more):
    with counting:
        counts.update(more)


def is_ours(*, directly=False):
    """Whether the package has made the operation that is being counted."""
    frame = sys._getframe(2)
    while frame and not directly and not frame.f_code.co_filename.startswith(PACKAGE):
        frame = frame.f_back
    return bool(frame) and frame.f_code.co_filename.startswith(PACKAGE)


def on_host(tensor):
    """Memory that NumPy shares cannot be resized; that marks the host's tensors."""
    return not tensor.untyped_storage().resizable()


class Kernels(TorchDispatchMode):
    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        free = operation.is_view or any(word in operation.__name__ for word in NO_KERNEL)
        count(kernels=not free and is_ours())
        return operation(*args, **kwargs or {})


class Copies(TorchFunctionMode):
    def __torch_function__(self, function, types, args=(), kwargs=None):
        name, kwargs = getattr(function, "__name__", ""), kwargs or {}
        result = function(*args, **kwargs)
        if not is_ours(directly=True):
            return result
        blocks = not kwargs.get("non_blocking")
        if name == "copy_" and on_host(args[0]) != on_host(args[1]):
            count(**{"down" if on_host(args[0]) else "up": args[0].nbytes}, waits=blocks)
        elif name == "to" and args[1:2] == ("cpu",):
            count(down=result.nbytes, waits=blocks)
            result = result.clone()  # which counts as the copy's kernel
            result.view(-1).view(torch.uint8).numpy()
        elif name == "to" and isinstance(args[-1], torch.device) and on_host(args[0]):
            count(up=result.nbytes, waits=blocks)
            result = result.clone()
        elif name in READS and not on_host(args[0]) and args[0].dtype != torch.uint8:
            count(waits=1)
        return result


@contextmanager
def modes():
    with Copies(), Kernels():
        yield


def counted(owner, name, around):
    """Patches a function with ``around(function, *args, **kwargs)``."""
    function = getattr(owner, name)
    return mock.patch.object(owner, name, lambda *a, **k: around(function, *a, **k))


def between_nodes(function, ranks, received, *args):
    count(collective=received.nbytes, calls=1)
    return function(ranks, received, *args)


def in_node(function, own, whole, group):
    count(scattered=whole.nbytes, calls=1)
    return function(own, whole, group)


def kernel(function, *args):
    count(kernels=1)
    function(*args)


def verdict(function, table):
    """It is on the host also if it was copied before the counted step."""
    found = function(table)
    if not on_host(found):
        (found := found.clone()).view(torch.uint8).numpy()
    return found


def patches(siblings, kept):
    def poll(function, self):
        with modes() if counting_now.is_set() else nullcontext():
            function(self)

    def queue(function, self, work):
        synchronize = function(self, work)

        def wait():
            count(waits=1)
            synchronize()

        return wait

    def post(function, self, what, piece):
        if "send" in what and piece.message.peer in siblings:
            count(in_node=piece.data.nbytes)
        function(self, what, piece)

    def collective(function, tensor, *args, **kwargs):
        count(collective=tensor.nbytes, calls=1)
        return function(tensor, *args, **kwargs)

    def loop(function, *args):
        count(on_host=1)
        return function(*args)

    def keep(function, self, what):
        kept.append((tensor := function(self, what)).nbytes)
        return tensor

    yield from (counted(host, name, loop) for name in ("find_peaks", "encode", "average", "decode"))
    yield from (counted(DeviceMemory, name, keep) for name in ("allocate", "to_device"))
    if find_spec("triton"):
        launch = "gossip_hvd.allreduce.launches._Launcher._launch"
        yield mock.patch(launch, side_effect=lambda *_: count(kernels=1))
        yield mock.patch.object(kernel_check, "_fault", return_value="")
        yield counted(import_module("gossip_hvd.torch.core.device.kernels"), "launch", kernel)
        yield counted(import_module("gossip_hvd.torch.core.device.mixing"), "_verdict", verdict)
    yield mock.patch.object(torchrun, "_divides_each", return_value=False)
    yield counted(progress.ThreadProgress, "_poll", poll)
    yield counted(LazyStream, "__call__", queue)
    yield counted(compat, "reduce_scatter_flat", in_node)
    yield counted(Exchange, "_post", post)
    yield from (counted(dist, name, collective) for name in ("all_reduce", "broadcast"))
    yield from (counted(Ranks, name, between_nodes) for name in ("all_to_all", "all_gather"))


def smaller_limits(factor):
    for module, name in LIMITS:
        yield mock.patch.object(module, name, getattr(module, name) // factor)


def await_flights(gossip, *, flushes):
    """If it ``flushes``, the side stream also computes the change of a delayed round."""
    while not all(
        map(gossip._model.engine.rounds.progress.arrived, gossip._model.engine.rounds.flying)
    ):
        time.sleep(0.005)
    if flushes:
        with modes():
            gossip._model.engine.device.streams.side.flush()


def end_queued_work(gossip, *, is_paper):
    """A sample of the weights is read later, and is to count for the step that has taken it."""
    if is_paper:
        with modes():
            gossip._model.engine.device.streams.compute.flush()


def mixing_on_the_host():
    """For work that is not counted: the same results, much faster than in Triton's interpreter."""
    return mock.patch.object(DeviceMemory, "can_mix", return_value=False)


def numbered(steps, early, memory, widths):
    """Yields the number of each step; in the first ``early`` the host mixes."""
    if early:
        for name in widths:  # A quantizer uploads its constants at its first use.
            memory.quantizer(WIDTHS[name], memory.layout.fields[0].dtype)
        with mixing_on_the_host():
            yield from range(early)
    yield from range(early, steps)


def measure(shrink, node_size, times, option):
    torch.manual_seed(0)
    option, *variants = option.split("+")
    dtype = torch.bfloat16 if "bf16" in variants else torch.float32
    skips, steps = "skip" in variants, 8 if option.startswith("int") or "int4" in variants else 4
    shapes = [SHAPES[name](shrink) for name in variants if name in SHAPES]
    net = (Noisy(*shapes) if shapes else Gpt2(shrink, 1 if skips else 12)).to(dtype)
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, foreach=True)
    named = {name: {"method": row.method} for name, row in ALL_REDUCES.items()}
    how = (named | PAPERS | OPTIONS).get(option, {}) | (
        {"timing": "backward"} if "backward" in variants else {}
    )
    widths = [name for name in variants if name in WIDTHS]
    how |= {"wire_dtype": "+".join(widths)} if widths else {}
    how |= {"topology": UNEVEN} if "uneven" in variants else {}
    how |= {PERIODS[option]: steps + ("mean" not in variants)} if option in PERIODS else {}
    how |= {"timing": "delayed"} if "delayed" in variants else {}
    if (option in PAPERS or not how.keys() & {"recipe", "method"}) and shrink > 1:
        how = {**how, "chunk_bytes": (1 << 22) // shrink**2 // times}
    how, steps = ({}, 14) if "nccl" in variants else (gossiping(how), steps)
    with nullcontext() if "cpu" in variants else a_card():
        gossip = ddp.attach(model, optimizer, node_size=node_size or None, **how)
    flushes = "delayed" in variants and "cpu" not in variants
    data = torch.Generator().manual_seed(ddp.rank())
    with ExitStack() as stack:
        for patch in patches(gossip._model.engine.ctx.siblings, kept := []):
            stack.enter_context(patch)
        is_paper = option in PAPERS and "cpu" not in variants
        # A delayed round that the counted step applies is sent in the step before it.
        early = is_paper * (steps - 1 - ("delayed" in variants))
        for step in numbered(steps, early, gossip._model.engine.device, widths):
            optimizer.zero_grad()
            loss = model(torch.randint(8, (1, 3), generator=data))
            if step == steps - 1:
                # The last round's thread is done, so none of its work counts for this step.
                await_flights(gossip, flushes=flushes)
                with modes():  # The first sample copies its indices to the GPU.
                    gossip._model.engine.edited  # noqa: B018
                    gossip._model.engine._changes._sample_for_loads()
                if "nccl" in variants:  # The steps of a trial wait once more, to be timed.
                    gossip._model.tuner._rounds_to_review = 100
                end_queued_work(gossip, is_paper=is_paper)
                counts.clear()
                counting_now.set()
            with modes() if counting_now.is_set() else nullcontext():
                if option == "gossip_aga":
                    gossip.report_loss(loss)
                # Within ``loss.backward()`` PyTorch would turn ``Copies`` off.
                ENGINE.run_backward((loss,), (torch.ones_like(loss),), False, False, (), True, True)
                if (skips, step, gossip._model.engine.ctx.node) != (True, 2, 0):
                    optimizer.step()
            if skips:
                dist.all_reduce(loss.detach())
        await_flights(gossip, flushes=flushes)
        end_queued_work(gossip, is_paper=is_paper)
        counting_now.clear()
        most = dict(counts)
    gossip.drain()
    weights = torch.cat([p.detach().flatten() for p in model.parameters()]).view(torch.uint8)
    facts = {"model": len(weights), "checksum": zlib.crc32(weights.numpy())}
    facts |= {"node": gossip._model.engine.ctx.node, "node_size": gossip._model.engine.ctx.ranks}
    if stages := gossip._model.engine.ctx.all_reducer.stages:
        sizes, owned = [part.nbytes for part in stages._buckets.means], stages._buckets.owned
        facts |= {"messages": sum(sizes), "terms": sum(sizes[i] for i in owned), "kept": sum(kept)}
    with mixing_on_the_host():
        gossip.average_parameters()
    return {**most, **facts}


def main():
    shrink, nodes = int(sys.argv[1]), None
    dist.init_process_group("gloo")
    for case in sys.argv[2:]:
        node_size, times, option = case.split(":")
        os.environ["GOSSIP_HVD_CHECKS"] = "on" if "+checks" in option else "0"
        if nodes == "0" or nodes not in (None, node_size):  # Fault tolerance takes one model.
            ddp.shutdown()
        nodes = node_size
        with ExitStack() as stack:
            for patch in smaller_limits(shrink**2 * int(times)):
                stack.enter_context(patch)
            if option.endswith("+nccl"):
                ddp.init(node_size=int(node_size))
                stack.enter_context(pretended_nccl())
                # Kernels that are only counted leave the replicas apart.
                stack.enter_context(mock.patch.object(events, "repair_replicas"))
                stack.enter_context(scripted({0: option.split("+")[0]}))
            found = measure(shrink, int(node_size), int(times), option)
        sys.stdout.write(json.dumps({"case": case, "rank": ddp.rank(), **found}) + "\n")
    ddp.shutdown()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
