"""The GPUs as PyTorch sees them, for the self-test."""

from __future__ import annotations

import torch


class TorchGpus:
    """``info.gpu_check.Gpus`` for PyTorch; the methods are described there."""

    def count(self) -> int:
        """Return how many GPUs PyTorch can use."""
        return torch.cuda.device_count() if torch.cuda.is_available() else 0

    def select(self, index: int) -> None:
        """Make this GPU the current one."""
        torch.cuda.set_device(index)

    def is_built_for_cuda(self) -> bool:
        """Return whether this is a CUDA build of PyTorch."""
        return bool(torch.version.cuda)

    def advice(self) -> str:
        """Say why PyTorch uses no GPU."""
        if self.is_built_for_cuda():
            return f"PyTorch for CUDA {torch.version.cuda} cannot use it: is the driver too old?"
        return f"PyTorch {torch.__version__} is built for the CPU: install its CUDA build"
