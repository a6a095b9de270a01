"""How does a message reach the user? Every warning and every line of the library passes here.

This module adds the prefix, decides which rank gives a message, and remembers what was said. The
texts stay beside the code that detects their cases. Nothing here raises or waits for another rank.

| function | goes to |
|---|---|
| ``warn`` | the logger ``gossip_hvd``, at level ``WARNING`` |
| ``fail`` | the logger at level ``ERROR``, and stderr in any case |
| ``inform`` | the logger if it records ``INFO``, and otherwise stderr |
| ``show`` | stderr, as a part of the display of a command |
| ``detail``, ``debug`` | the logger, at the levels ``INFO`` and ``DEBUG`` |

``logging.config`` disables every logger that its settings do not name, which is no wish for
silence. So a warning or an error enables our logger again. Its level, filters and handlers decide.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal
from weakref import WeakKeyDictionary

from gossip_hvd import output_streams as streams

PREFIX = "gossip_hvd: "

Where = Literal["rank", "machine", "rank_0", "job"]
"""Which rank gives a message.

- ``"rank"``: the rank that calls.
- ``"machine"``: one rank for each terminal. Machines that meet by address have a terminal each,
  and other jobs have one for all. Calls on the other ranks do nothing.
- ``"rank_0"``: rank 0. Calls on the other ranks do nothing, so this is for what all ranks find.
- ``"job"``: rank 0, once in a job, for what any rank may find. Other ranks send the warning there,
  from the time when the first optimizer is wrapped. Call it in the thread that trains.
"""


@dataclass
class Job:
    """This rank's place in the running job. The numbers may change when nodes are lost.

    Attributes:
        rank: returns this rank's number.
        reporting_rank: returns the number of the rank that writes to this rank's terminal.
        send_to_rank_0: sends the topic and the text of a warning to rank 0, without waiting.
    """

    rank: Callable[[], int]
    reporting_rank: Callable[[], int]
    send_to_rank_0: Callable[[str, str], None]


_log = logging.getLogger("gossip_hvd")
_job: Job | None = None
_said: set[str] = set()
_said_for: WeakKeyDictionary[object, set[str]] = WeakKeyDictionary()


def warn(
    topic: str, text: str, *, where: Where = "rank", once: bool = False, once_for: object = None
) -> None:
    """Log a warning.

    Args:
        topic: a few words that name the case. To tell its instances apart for ``once``, add a
            colon and the instance. The log record has it as its attribute ``topic``.
        text: the sentences, without the prefix.
        where: which rank gives the warning; see ``Where``.
        once: whether to drop later messages on this topic until the job ends. This always holds
            with ``where="job"``.
        once_for: instead of ``once``, a hashable object, such as the caller. Later messages on this
            topic are dropped only if they are for the same object.
    """
    if where == "job":
        once = True
        if _job is not None and _job.rank() != 0:
            if _is_new(topic):
                _job.send_to_rank_0(topic, text)
            return
    may_repeat = not once and once_for is None
    if speaks(where) and (may_repeat or _is_new(topic, once_for)):
        _log_without_blocking(_log.warning, topic, text)


def inform(topic: str, text: str, *, where: Where = "rank", once: bool = False) -> None:
    """Give a line that users should see: to the log if that records it, and otherwise to stderr.

    Many libraries give the root logger a handler and leave its level at ``WARNING``. That does not
    silence this line; only a setting of our own logger does. The arguments are as in ``warn``,
    except that no line is sent to another rank.
    """
    if not speaks(where) or (once and not _is_new(topic)):
        return
    if any(not isinstance(handler, logging.NullHandler) for handler in _handlers(logging.INFO)):
        _log_without_blocking(_log.info, topic, text)
    elif _log.level <= logging.INFO and _log.propagate and _passes_filters(topic, text):
        show(text)


def show(text: str, *, where: Where = "rank") -> None:
    """Print a line on stderr, whatever the settings of the log are."""
    if speaks(where):
        streams.say(f"{PREFIX}{text}\n")


def fail(text: str) -> None:
    """Say why the job ends: in the log, and on stderr in any case."""
    written: list[logging.LogRecord] = []

    def note(record: logging.LogRecord) -> bool:
        written.append(record)
        return True

    handlers = _stderr_handlers()
    for handler in handlers:
        handler.addFilter(note)  # As the last filter, it sees only what all others let pass.
    _log_without_blocking(_log.error, "failure", text)
    for handler in handlers:
        handler.removeFilter(note)
    if not any(getattr(record, "topic", "") == "failure" for record in written):
        streams.say_fatal(f"{PREFIX}{text}\n")


def detail(text: str) -> None:
    """Log a line that only users see who have asked for the level ``INFO``."""
    if _log.isEnabledFor(logging.INFO):
        _write_record(_log.info, "detail", text)


def debug(text: str) -> None:
    """Log a line that only users see who have asked for the level ``DEBUG``."""
    if _log.isEnabledFor(logging.DEBUG):
        _write_record(_log.debug, "debug", text)


def speaks(where: Where) -> bool:
    """Return whether this rank is the one that gives a message with this ``where``."""
    if where == "rank":
        return True
    if _job is None:
        return where != "machine" or os.environ.get("LOCAL_RANK", "0") in ("0", "-1")
    return _job.rank() == (_job.reporting_rank() if where == "machine" else 0)


def was_said(topic: str, once_for: object = None) -> bool:
    """Return whether this rank has given or sent its only message on a topic; see ``warn``."""
    return topic in _topics_said(once_for)


def forget(*topics: str) -> None:
    """Let these topics be said again, with all their instances; without arguments, all topics."""
    _said.difference_update([one for one in _said if not topics or one.split(":")[0] in topics])


def enter_job(job: Job) -> None:
    """Choose the ranks that give messages by this job from now on; ``init`` calls it."""
    global _job
    _job = job


def leave_job() -> None:
    """Forget the job and what was said in it; ``shutdown`` calls it."""
    global _job
    _job = None
    forget()


def set_level(level: str) -> None:
    """Set the logger's level, and print the log until the program sets up its own handlers."""
    _log.setLevel(level.upper())
    if _log.level < logging.WARNING and not _log.hasHandlers():  # Python shows only warnings.
        handler = logging.StreamHandler()
        handler.addFilter(lambda _: not logging.root.handlers)
        _log.addHandler(handler)


def _topics_said(once_for: object) -> set[str]:
    return _said if once_for is None else _said_for.setdefault(once_for, set())


def _is_new(topic: str, once_for: object = None) -> bool:
    """Record a topic as said, and return whether it had not been said before."""
    said = _topics_said(once_for)
    is_new = topic not in said
    said.add(topic)
    return is_new


def _log_without_blocking(log: Callable[..., None], topic: str, text: str) -> None:
    _log.disabled = False
    streams.call_with_timeout(lambda: _write_record(log, topic, text))


def _write_record(log: Callable[..., None], topic: str, text: str) -> None:
    with suppress(Exception), streams.own_line():
        log(f"{PREFIX}{text}", extra={"topic": topic})


def _passes_filters(topic: str, text: str) -> bool:
    """Return whether the program's filters on our logger let an informative line pass."""
    with suppress(Exception):
        record = _log.makeRecord(_log.name, logging.INFO, __file__, 0, PREFIX + text, (), None)
        record.topic = topic
        return bool(_log.filter(record))
    return True


def _stderr_handlers() -> list[logging.Handler]:
    """Return the handlers that would write an error to the process's stderr."""
    _log.disabled = False
    handlers = _handlers(logging.ERROR) if _log.hasHandlers() else [logging.lastResort]
    return [one for one in handlers if one and streams.is_real_stderr(getattr(one, "stream", None))]


def _handlers(level: int) -> Iterator[logging.Handler]:
    """Yield the handlers that get a record of this level."""
    logger = _log if _log.isEnabledFor(level) else None
    while logger is not None:
        yield from (handler for handler in logger.handlers if handler.level <= level)
        logger = logger.parent if logger.propagate else None
