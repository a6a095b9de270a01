"""A rank whose timeouts are so short that a test can outlast them."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from gossip_hvd.failures.watch import Patience
from gossip_hvd.job import session


@contextmanager
def short_timeouts() -> Iterator[None]:
    with (
        patch.object(session.current().watch, "patience", Patience(0.1, 0.2)),
        patch.dict(os.environ, GOSSIP_HVD_SHUTDOWN_TIMEOUT="0.2"),
    ):
        yield


def outlast_them() -> None:
    time.sleep(2.5)
