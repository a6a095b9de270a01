"""``SyncedLayers``: lets batch norm layers use the statistics of a node while a model trains."""

from __future__ import annotations

from typing import Any

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.horovod_api.sync_batch_norm import SyncBatchNorm

PLAIN = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)


class SyncedLayers:
    """Turns batch norm layers into ``SyncBatchNorm``, and back.

    The layers stay the same objects, so references to them and their hooks stay valid.
    """

    def __init__(self) -> None:
        self._changed: list[tuple[Any, type]] = []

    def apply(self, model: nn.Module) -> nn.Module:
        """Turn the batch norm layers of a model into ``SyncBatchNorm``.

        Raises:
            ConfigError: for a subclass of batch norm, whose forward pass may do something else.
        """
        layers = [(n, m) for n, m in model.named_modules() if isinstance(m, _BatchNorm)]
        layers = [(n, m) for n, m in layers if not isinstance(m, SyncBatchNorm)]
        for name, layer in layers:
            if type(layer) not in PLAIN:
                raise ConfigError(
                    f"sync_batchnorm: layer {name!r} is a {type(layer).__name__}, whose forward "
                    "pass may not be batch norm's. Use gossip_hvd.torch.SyncBatchNorm in the model "
                    "itself, and leave sync_batchnorm out."
                )
        for _, layer in layers:
            self._changed.append((layer, type(layer)))
            layer.__class__ = SyncBatchNorm
        return model

    def revert(self, model: nn.Module) -> nn.Module:
        """Turn them back."""
        while self._changed:
            layer, kind = self._changed.pop()
            layer.__class__ = kind
        return model
