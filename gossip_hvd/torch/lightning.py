"""Gossip for Lightning; needs the extra ``lightning``.

    trainer = Trainer(strategy="ddp", callbacks=[GossipCallback(method="crossover")])

``GossipCallback`` works with Lightning's own strategies. ``GossipStrategy`` is for scripts under
``horovodrun`` or ``launch`` that have no DDP, and adds the callback itself. If a program has
imported ``pytorch_lightning`` and not ``lightning.pytorch``, both are for that package.
"""

from __future__ import annotations

import sys

from gossip_hvd.anywhere.trainers.lightning import Attaching, Gossiping

if "pytorch_lightning" in sys.modules and "lightning.pytorch" not in sys.modules:
    from gossip_hvd.torch.pytorch_lightning import GossipCallback, GossipStrategy
else:
    from lightning.pytorch import Callback
    from lightning.pytorch.strategies.parallel import ParallelStrategy

    class GossipCallback(Attaching, Callback):  # type: ignore[misc,no-redef] # noqa: D101
        __doc__ = Attaching.__doc__

    class GossipStrategy(Gossiping, ParallelStrategy):  # type: ignore[misc,no-redef] # noqa: D101
        __doc__ = Gossiping.__doc__
        package = "lightning.pytorch"
        callback_class = GossipCallback


__all__ = ["GossipCallback", "GossipStrategy"]
