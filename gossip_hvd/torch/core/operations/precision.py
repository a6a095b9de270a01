"""Widens tensors to float64 in a way that is right on every device."""

from __future__ import annotations

import torch


def host_float64(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy of a real tensor in float64 on the CPU; the caller may change it.

    The tensor is moved first and converted afterwards. Apple's GPUs (MPS) and some of Intel's have
    no float64, and on MPS ``tensor.to("cpu", torch.float64)`` gives zeros in PyTorch 2.14
    (pytorch/pytorch#197715). ``tensors.overwrite`` is the way back to the device.
    """
    return tensor.detach().cpu().to(torch.float64, copy=True)
