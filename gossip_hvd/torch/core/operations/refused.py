"""The error of an operation that is refused, as scripts for Horovod catch it."""

from horovod.common.exceptions import HorovodInternalError


class RefusedError(HorovodInternalError, ValueError):  # type: ignore[misc]
    """An operation that cannot be started, or wrong ``splits`` of ``alltoall``.

    Horovod raises ``ValueError`` for these, and ``HorovodInternalError`` if ranks disagree. Here
    such an error reaches every rank, so it is both.
    """
