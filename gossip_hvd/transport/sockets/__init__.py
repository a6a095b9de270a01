"""How do bytes travel between ranks that share no MPI job?

They travel over TCP sockets. ``links`` implements the ``Wire`` contract on them, ``connect`` makes
and repairs the connections, and ``communicator`` adds the collectives that ``world`` needs.
``server`` shares a machine's port, ``channel`` and ``secret`` authenticate and encrypt.

A rank has up to nine connections to each peer. One is for heartbeats and small messages, so that
these never queue behind data. A connection that drops all packets is replaced after 3 s, a bulk one
after 15 s; these times grow with ``GOSSIP_HVD_LOSS_PATIENCE``.
"""

from gossip_hvd.transport.sockets.links import HEADER, Links, SocketMessage, SocketPost, SocketWire

__all__ = ["HEADER", "Links", "SocketMessage", "SocketPost", "SocketWire"]
