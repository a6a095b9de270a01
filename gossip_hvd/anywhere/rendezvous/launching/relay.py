"""Passes the launcher's requests to the ranks of a node, from the node's own host.

It is started through ssh, so a firewall that blocks the ranks' port does not block the launcher.
Its program is the text of ``channel.py`` followed by that of this file, which therefore needs the
standard library only. It ends when its input closes.
"""

import json
import sys
from typing import Any

if __name__ != "__main__":
    from gossip_hvd.anywhere.sockets.channel import Tls, ask

REPLY = "gossip_hvd relay: "
"""Precedes each reply, since a login may print other lines."""


def ask_all(endpoints: list[Any], job: int, request: Any, tls: Tls | None) -> list[Any]:
    """Return the answer of each rank; None for one that does not answer."""
    found = (ask(endpoint, job, request, tls=tls) for endpoint in endpoints)
    return [one and one[0] for one in found]


def _main() -> None:
    endpoints, job, credentials = json.loads(sys.stdin.readline())
    tls = credentials and Tls(*credentials)
    for line in sys.stdin:
        print(REPLY + json.dumps(ask_all(endpoints, job, json.loads(line), tls)), flush=True)


if __name__ == "__main__":
    _main()
