"""The lower bound of backward timing on this machine: its arithmetic and its bytes, nothing else.

Each tensor is predicted and sent over plain sockets when its gradient is ready, and mixed after the
step. There is no MPI, Horovod, flow control or check, and a rank always has the same peers.
"""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import torch

from benchmarks.race.streams import Streams
from gossip_hvd.buffer.mixing import combine_predicted
from gossip_hvd.torch.core.step.predicted_step import PredictedStep, Run, Trained


class BareGossip:
    """Takes the place of an optimizer whose one group is in float32 on the CPU."""

    def __init__(self, optimizer: torch.optim.Optimizer, streams: Streams) -> None:
        self._optimizer, self._streams = optimizer, streams
        (self._group,) = optimizer.param_groups
        self._step, self._thread = PredictedStep(type(optimizer)), ThreadPoolExecutor(1)
        self._buffers = {p: torch.zeros(2, p.numel()) for p in self._group["params"]}
        self._started: dict[torch.Tensor, Future[list[Future[None]]]] = {}
        self.zero_grad = optimizer.zero_grad
        for parameter in self._buffers:
            parameter.register_post_accumulate_grad_hook(self._ready)

    def _ready(self, parameter: torch.Tensor) -> None:
        self._started[parameter] = self._thread.submit(self._send, parameter)

    def _send(self, parameter: Any) -> list[Future[None]]:
        sent, received = self._buffers[parameter]
        trained = Trained(parameter.data, self._optimizer.state[parameter], self._group)
        self._step.write([Run({0: (0, len(sent), 0)}, [trained])], {0: parameter.grad}, 1.0, sent)
        return self._streams.start(sent.numpy().data.cast("B"), received.numpy().data.cast("B"))

    def step(self) -> None:
        """x ← W ŷ + (y − ŷ)."""
        transfers = {parameter: started.result() for parameter, started in self._started.items()}
        self._optimizer.step()
        for parameter, parts in transfers.items():
            for part in parts:
                part.result()
            sent, received = self._buffers[parameter].numpy()
            combine_predicted(parameter.data.view(-1).numpy(), sent, [received], [0.5])
        self._started.clear()
