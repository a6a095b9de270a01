"""How do bytes travel between ranks that share no MPI job?

They travel over TCP sockets. ``links`` implements the ``Wire`` contract on them, ``connect`` makes
and repairs the connections, and ``communicator`` adds the collectives that ``world`` needs.
``server`` shares a machine's port, ``channel`` and ``secret`` authenticate and encrypt.
``exit_notifier`` and ``liveness`` tell a rank's peers that its process runs, or has ended.

A rank has one connection to each peer for heartbeats and small messages, so that these never queue
behind data, and up to eight for large messages. The first is replaced after 3 s without progress,
the others after 15 s; these times grow with ``GOSSIP_HVD_LOSS_PATIENCE``.
"""

from gossip_hvd.anywhere.sockets.links import HEADER, Links, SocketMessage, SocketPost, SocketWire

__all__ = ["HEADER", "Links", "SocketMessage", "SocketPost", "SocketWire"]
