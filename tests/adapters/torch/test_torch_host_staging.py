"""Tensors of a device that Horovod was not built for are averaged in host memory."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from gpu import strict_device
from launch import launch

from gossip_hvd.anywhere.ddp.torchrun import Backend
from gossip_hvd.torch.core.operations import backend


@pytest.mark.parametrize(
    ("cuda", "rocm", "devices"),
    [(False, False, ["cpu"]), (True, False, ["cpu", "cuda"]), (False, True, ["cpu", "cuda"])],
)
def test_horovod_takes_the_devices_that_it_was_built_for(cuda, rocm, devices, monkeypatch):
    built = SimpleNamespace(cuda_built=lambda: cuda, rocm_built=lambda: rocm)
    monkeypatch.setattr(backend, "horovod", built)
    kinds = ("cpu", "cuda", "mps")
    assert [kind for kind in kinds if backend.supports_device(torch.device(kind))] == devices


def test_torch_distributed_takes_every_device(monkeypatch):
    monkeypatch.setattr(backend, "horovod", Backend())
    assert backend.supports_device(torch.device("cuda"))


PROGRAM = """
import torch
import gossip_hvd.torch as hvd
from gossip_hvd.adapter.variables.framework import NodeAverage
from gossip_hvd.job import session
from gossip_hvd.torch.keras_backend.average import PendingAverage
from gossip_hvd.tools.info.selftests import with_horovod
from gpu import strict_device
from gpu.strict_cases import CPU, trained

with strict_device.installed() as device:
    hvd.init(node_size=2, horovod_scope="world")
    for options in ({}, {"method": "allreduce"}, {"compression": hvd.Compression.fp16}):
        found, expected = (trained(one, "", options) for one in (device, CPU))
        torch.testing.assert_close(found, expected)

    own = torch.full((3,), float(hvd.rank())).to(device)
    results = {
        "allreduce": (hvd.allreduce(own), [1.0] * 3),
        "in place": (hvd.allreduce_(own.clone()), [1.0] * 3),
        "broadcast": (hvd.broadcast(own, 2), [2.0] * 3),
        "allgather": (hvd.allgather(own[:1]), [0.0, 1.0, 2.0]),
    }
    splits = torch.ones(3, dtype=torch.int32).to(device)
    rows, received = hvd.alltoall(own, splits)
    results |= {"alltoall": (rows, [0.0, 1.0, 2.0]), "splits": (received, [1, 1, 1])}
    if hvd.rank() < 2:
        node = session.current().process_sets["torch"]
        how = NodeAverage(prefix="keras", process_set=node, op=hvd.Average,
                          compression=hvd.Compression.none)
        results["Keras"] = PendingAverage([own], how).wait()[0], [0.5] * 3
    for name, (found, expected) in results.items():
        assert (found.device, found.tolist()) == (device, expected), name
    hvd.shutdown()
    assert with_horovod.steps_on(device, node_size=3) == ""
print("all are right", flush=True)
"""


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.skipif(not strict_device.is_supported(), reason="this PyTorch has no Python devices")
def test_steps_and_collectives_on_a_device_that_horovod_cannot_use():
    outcome = launch(PROGRAM, 3, limit=120)
    assert outcome.code == 0, outcome.text
    assert outcome.out.count("all are right") == 3
