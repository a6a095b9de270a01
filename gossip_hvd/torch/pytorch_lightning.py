"""``GossipCallback`` and ``GossipStrategy`` for ``pytorch_lightning``, Lightning's older package.

    from gossip_hvd.torch.pytorch_lightning import GossipCallback

Those for ``lightning.pytorch`` are in ``gossip_hvd.torch.lightning``.
"""

from __future__ import annotations

from pytorch_lightning import Callback
from pytorch_lightning.strategies.parallel import ParallelStrategy

from gossip_hvd.anywhere.trainers.lightning import Attaching, Gossiping


class GossipCallback(Attaching, Callback):  # type: ignore[misc] # noqa: D101
    __doc__ = Attaching.__doc__


class GossipStrategy(Gossiping, ParallelStrategy):  # type: ignore[misc] # noqa: D101
    __doc__ = Gossiping.__doc__
    package = "pytorch_lightning"
    callback_class = GossipCallback
