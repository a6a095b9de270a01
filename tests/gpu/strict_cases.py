"""Run on two ranks: training on the strict device gives the weights that it gives on the CPU."""

from __future__ import annotations

import tempfile
import threading

import predict_tiny_models  # noqa: F401
import pytest
import torch
from torch import nn

import gossip_hvd.torch as hvd
from gpu import strict_device
from gpu.settings import gossiping
from gpu.stand_in import device_runs

CPU = torch.device("cpu")
HOOKS = {"timing": "awc", "progress": "hooks"}
OVERLAPS = ({"timing": "atc"}, {"timing": "awc"}, HOOKS)
EVENTS = ("skipped", "failed", "closure", "accumulated", "restored", "merged", "averaged", "joined")
METHODS = ("allreduce", "rotated_allreduce", "sgp", "ceca", "decentlam")
CASES = [
    *((event, overlap) for overlap in OVERLAPS for event in ("", *EVENTS)),
    *(("", {"method": method}) for method in METHODS),
    *(("", {**HOOKS, "wire_dtype": wire}) for wire in ("bfloat16", "float16", "int8")),
    ("split", HOOKS),
    ("skipped", {**HOOKS, "method": "gossip"}),
]


def fail(*_):
    raise MemoryError


def made(device, options, *, split=False):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(24, 300), nn.Tanh(), nn.Linear(300, 70), nn.Linear(70, 2))
    model.to(device)
    if split:  # Its hooks run on two threads.
        model[0].cpu().register_forward_pre_hook(lambda _, given: given[0].cpu())
        model[0].register_forward_hook(lambda _, __, result: result.to(device))
    plain = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    return model, hvd.DistributedOptimizer(
        plain, model.named_parameters(), chunk_bytes=1 << 15, **gossiping(options)
    )


def trained(device, event, options):
    """This rank's weights after a few steps, with this event in the third."""
    model, optimizer = made(device, options, split=event == "split")
    data = torch.Generator().manual_seed(hvd.rank())

    def backward():
        (model(torch.randn(6, 24, generator=data).to(device)) - 1).square().mean().backward()

    for step in range(5 - 2 * hvd.rank() if event == "joined" else 5):
        now = event if step == 2 else ""
        if now in ("restored", "merged"):
            with tempfile.TemporaryDirectory() as mine:
                folder = hvd.broadcast_object(mine)
                hvd.save_checkpoint(folder, model=model, optimizer=optimizer)
                optimizer.gossip.drain()
                model, optimizer = made(device, options)
                hvd.restore(folder, model=model, optimizer=optimizer, merge=now == "merged")
                hvd.barrier()
        elif now == "averaged":
            hvd.average_parameters(model)
            hvd.broadcast_optimizer_state(optimizer, 0)
        model.zero_grad()  # Not the optimizer's: a pending round then runs inside backward.
        for _ in range({"closure": 0, "accumulated": 2}.get(now, 1)):
            backward()
        if now == "failed" and hvd.rank() == 0:
            with optimizer.register_step_pre_hook(fail), pytest.raises(MemoryError):
                optimizer.step()
        elif now != "skipped" or hvd.rank():
            optimizer.step(backward if now == "closure" else None)
    if event == "joined":
        hvd.join()
    optimizer.gossip.drain()
    return torch.cat([p.detach().cpu().flatten() for p in model.parameters()])


WITHOUT_FLOAT64 = ({}, {"method": "gossip_aga"}, {"recipe": "sparse"})
"""The first predicts steps, the second reads the loss, and the third has a shared model."""


class Classifier(nn.Module):
    """Has what merges and checks look at: batch norm, a table, and rows of length 1."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.BatchNorm1d(24), nn.Linear(24, 300), nn.Tanh())
        self.table = nn.Parameter(torch.randn(2000, 4))
        self.classes = nn.Parameter(nn.functional.normalize(torch.randn(8, 300)))

    def forward(self, inputs):
        return self.body(inputs) @ self.classes.t() + self.table[:3].sum()


def merged_and_restored(device, options):
    """The state after training, a checkpoint, a merge, and the recalibration of batch norm."""

    def start():
        torch.manual_seed(0)
        model = Classifier().to(device)
        plain = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
        return model, hvd.DistributedOptimizer(
            plain, model.named_parameters(), **gossiping(options)
        )

    def train(steps):
        for _ in range(steps):
            optimizer.zero_grad()
            loss = (model(batch()) - 1).square().mean()
            optimizer.gossip.report_loss(loss)
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5, foreach=False)
            optimizer.step()
            model.classes.data.copy_(nn.functional.normalize(model.classes.data))
        assert not optimizer.gossip._training.sampler.errors, "an error has ended the checks"

    def batch():
        return (5 + hvd.rank() + 2 * torch.randn(16, 24, generator=data)).to(device)

    def state():
        return torch.cat([one.cpu().flatten().float() for one in model.state_dict().values()])

    data, (model, optimizer), states = torch.Generator().manual_seed(hvd.rank()), start(), []
    train(6)
    with tempfile.TemporaryDirectory() as mine:
        folder = hvd.broadcast_object(mine)
        hvd.save_checkpoint(folder, model=model, optimizer=optimizer)
        for merge in (True, False):
            optimizer.gossip.drain()
            model, optimizer = start()
            hvd.restore(folder, model=model, optimizer=optimizer, merge=merge)
            states.append(state())
        hvd.barrier()
    train(2)
    hvd.average_parameters(model)
    states.append(state())
    hvd.recalibrate_batch_norm(model, [batch() for _ in range(8)])
    assert abs(float(model.body[0].running_mean.mean()) - 5.5) < 0.2
    return torch.stack([*states, state()])


def main_without_float64():
    hvd.init(node_size=1)
    with strict_device.installed() as device, strict_device.without_float64():
        values = torch.ones(3).to(device)
        for widen in (values.double, lambda: values.to("cpu", torch.float64)):
            with pytest.raises(TypeError, match="float64"):
                widen()
        strict_device.refused.clear()
        for options in WITHOUT_FLOAT64:
            expected, found = (merged_and_restored(one, options) for one in (CPU, device))
            assert not strict_device.refused, (options, strict_device.refused)
            error = (found - expected).abs().max()
            assert error < 1e-4, (options, error)
        if hvd.rank() == 0:
            print(f"{len(WITHOUT_FLOAT64)} cases are right")
        hvd.shutdown()


def main():
    hvd.init(node_size=1)
    with strict_device.installed() as device:
        values = torch.ones(3).to(device)
        with pytest.raises((TypeError, RuntimeError), match="numpy"):
            values.numpy()
        with pytest.raises(RuntimeError, match="both"):
            values + torch.ones(3)
        alone = trained(CPU, "", {"method": "none"})
        for event, options in CASES:
            expected = trained(CPU, event, options)
            may_stay_on_host = event == "split" or "method" in options
            with device_runs(*() if may_stay_on_host else ("fetch",)):
                found = trained(device, event, options)
            # A last bit may tip a coarser rounding.
            coarse = "wire_dtype" in options or "_allreduce" in options.get("method", "")
            error, effect = ((found - other).norm() / other.norm() for other in (expected, alone))
            assert error < (1e-3 if coarse else 1e-6) < effect, (event, options, error, effect)
        assert len(strict_device.backward_threads - {threading.get_ident()}) == 1
        if hvd.rank() == 0:
            print(f"{len(CASES)} cases are right")
        hvd.shutdown()


if __name__ == "__main__":
    main()
