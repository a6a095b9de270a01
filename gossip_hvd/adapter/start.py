"""Starts the session of an adapter: a plain one, or one that tolerates the loss of nodes."""

from __future__ import annotations

from functools import partial
from typing import Any

from gossip_hvd.failures.watch import Watch
from gossip_hvd.job import session
from gossip_hvd.job.context import Session


def _fault_tolerant_session(
    MPI: Any, comm: Any, watch: Watch, arguments: dict[str, Any]
) -> Session:
    from gossip_hvd.anywhere.elastic.session import lasting_session  # Other jobs do not load it.

    return lasting_session(MPI, comm, watch, arguments)


start_session = partial(session.init, fault_tolerant=_fault_tolerant_session)
"""``job.session.init`` with both kinds of session."""
