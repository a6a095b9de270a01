"""Keeps a check that cannot read the program's objects from ending the job."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from gossip_hvd.errors import GossipError

log = logging.getLogger("gossip_hvd")

_skipped: set[str] = set()


@contextmanager
def diagnosing(what: str) -> Iterator[None]:
    """Skip the rest of a check if it fails, and say so once; what it refuses is still raised.

    Subclasses of models, layers and optimizers may lack whatever a check reads. Only one rank may
    fail, so the check must not communicate.

    Args:
        what: is checked.
    """
    try:
        yield
    except GossipError:
        raise
    except Exception as error:
        if what not in _skipped:
            _skipped.add(what)
            log.warning("gossip_hvd: could not check %s, and goes on: %r", what, error)
