"""Looks for the job that this machine has lost, before its program is started again.

It is the check with which ``run`` begins. So a machine that waits for its link holds no GPU, and a
program is not loaded for a job that has ended. A thread does it, while ``run`` handles signals.
"""

from __future__ import annotations

from concurrent.futures import Future

from gossip_hvd.anywhere.rendezvous.preflight import Checked, check_machines
from gossip_hvd.errors import PeerLostError
from gossip_hvd.failures.threads import start_thread


def search_for_job() -> Future[Checked]:
    """Start ``check_machines``, and return its future result."""
    found: Future[Checked] = Future()

    def search() -> None:
        while not found.done():
            try:
                found.set_result(check_machines())
            except PeerLostError:
                continue  # These machines have been connected before, so it is another outage.
            except Exception as error:
                found.set_exception(error)

    start_thread("search", search)
    return found
