"""Gossip for Lightning, as far as its two packages share it.

``callback.py`` has the hooks that Lightning calls, and ``fit.py`` leads through one call of
``fit``. ``strategy.py`` adds what a job under ``horovodrun`` needs besides. The other files have
one topic each: ``data``, ``resuming``, ``decisions``, ``metrics``, ``checkpoints``, ``loggers``,
``replicas``, ``searches``, ``settings``, ``same_batch``, ``logged_means``, ``skipping`` and
``returns_none``.
"""

from gossip_hvd.anywhere.trainers.lightning.callback import Attaching
from gossip_hvd.anywhere.trainers.lightning.strategy import Gossiping

__all__ = ["Attaching", "Gossiping"]
