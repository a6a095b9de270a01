"""Makes the secret that ``launch`` gives the nodes of a job if the user has set none."""

from __future__ import annotations

import hmac
import os
from contextlib import suppress
from pathlib import Path
from tempfile import NamedTemporaryFile

from gossip_hvd.anywhere.sockets.secret import new_secret
from gossip_hvd.settings import SHORTEST_SECRET


def launch_secret(job: int) -> str:
    """Return the secret of the job with this number; it tells a host nothing of other jobs'."""
    return hmac.new(_key_of_user().encode(), f"{job}".encode(), "sha256").hexdigest()


def _key_of_user() -> str:
    """Return the key from which the secrets are derived; it never leaves this machine.

    It is kept in a private file, so that a later ``launch --join`` needs no secret in its command
    line. Without such a file, the key is that of this launch alone.
    """
    with suppress(OSError, RuntimeError, UnicodeError):
        cache = Path(os.environ.get("XDG_CACHE_HOME", ""))  # Its standard ignores a relative one.
        path = (cache if cache.is_absolute() else Path.home() / ".cache") / "gossip_hvd/launch-key"
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with NamedTemporaryFile("w", dir=path.parent) as draft, suppress(FileExistsError):
            print(new_secret(), file=draft, flush=True)
            os.link(draft.name, path)
        with path.open() as file:
            found, key = os.fstat(file.fileno()), file.read(1024).strip()
        is_private = found.st_uid == os.geteuid() and not found.st_mode & 0o077
        if is_private and len(key) >= SHORTEST_SECRET:
            return key
    return new_secret()
