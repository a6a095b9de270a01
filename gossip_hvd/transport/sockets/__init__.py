"""How do bytes travel between ranks that share no MPI job?

They travel over TCP sockets. ``links`` implements the ``Wire`` contract on them, ``connect`` makes
and repairs the connections, and ``communicator`` adds the collectives that ``world`` needs.
"""

from gossip_hvd.transport.sockets.links import HEADER, Links, SocketMessage, SocketPost, SocketWire

__all__ = ["HEADER", "Links", "SocketMessage", "SocketPost", "SocketWire"]
