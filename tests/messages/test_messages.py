"""Which rank gives a message, how often, and whatever other code has done to the log."""

from __future__ import annotations

import logging
import sys
import threading
from types import SimpleNamespace

import pytest

from gossip_hvd import messages

PRINTED, LOGGED = "gossip_hvd: a choice\n", "INFO gossip_hvd: a choice\n"


@pytest.mark.parametrize(
    ("root_level", "handler_level", "ours", "expected"),
    [
        (logging.WARNING, logging.NOTSET, {}, PRINTED),  # as after any logging.warning(...)
        (logging.INFO, logging.NOTSET, {}, LOGGED),
        (logging.DEBUG, logging.WARNING, {}, PRINTED),
        (logging.INFO, None, {}, PRINTED),  # a NullHandler
        (logging.INFO, logging.NOTSET, {"disabled": True}, PRINTED),  # as after dictConfig
        (logging.WARNING, logging.NOTSET, {"level": logging.INFO}, LOGGED),
        (logging.INFO, logging.NOTSET, {"level": logging.WARNING}, ""),
        (logging.WARNING, logging.NOTSET, {"propagate": False}, ""),
    ],
)
def test_only_a_setting_of_our_logger_hides_a_line(
    root_level, handler_level, ours, expected, monkeypatch, capsys
):
    handler = logging.NullHandler()
    if handler_level is not None:
        handler = logging.StreamHandler(sys.stderr)
        handler.setLevel(handler_level)
        handler.setFormatter(logging.Formatter("%(levelname)s %(message)s"))
    log = logging.getLogger("gossip_hvd")
    monkeypatch.setattr(logging.root, "handlers", [handler])
    monkeypatch.setattr(logging.root, "level", root_level)
    for name, value in {"level": logging.NOTSET, "handlers": [], "_cache": {}, **ours}.items():
        monkeypatch.setattr(log, name, value)
    messages.inform("choice", "a choice")
    assert capsys.readouterr().err == expected


@pytest.fixture
def job():
    """A job in which this rank has the number ``rank``, and rank 2 writes to its terminal."""
    place = SimpleNamespace(rank=0, sent=[])
    messages.enter_job(messages.Job(lambda: place.rank, lambda: 2, lambda *m: place.sent.append(m)))
    yield place
    messages.leave_job()


@pytest.mark.parametrize(
    ("where", "ranks"), [("rank", [0, 1, 2]), ("machine", [2]), ("rank_0", [0]), ("job", [0])]
)
def test_where_chooses_the_ranks_that_warn(job, caplog, where, ranks):
    for job.rank in range(3):
        messages.forget()
        messages.warn("topic", f"rank {job.rank}", where=where)
    assert caplog.messages == [f"gossip_hvd: rank {rank}" for rank in ranks]
    assert job.sent == ([("topic", "rank 1"), ("topic", "rank 2")] if where == "job" else [])


def test_another_rank_sends_a_warning_for_the_job_once(job):
    job.rank = 1
    messages.warn("topic", "first", where="job")
    messages.warn("topic", "second", where="job")
    assert job.sent == [("topic", "first")]


def test_once_means_once_for_each_topic_and_job(job, caplog):
    for topic, text in [("a", "100% first"), ("a", "dropped"), ("b", "second")]:
        messages.warn(topic, text, once=True)
    messages.leave_job()
    messages.warn("a", "next job", once=True)
    found = [
        (record.topic, record.message.removeprefix("gossip_hvd: ")) for record in caplog.records
    ]
    assert found == [("a", "100% first"), ("b", "second"), ("a", "next job")]


def test_a_rank_that_becomes_rank_0_has_not_used_up_its_warning(job, caplog):
    for job.rank in (1, 0):
        messages.warn("topic", "text", where="rank_0", once=True)
    assert caplog.messages == ["gossip_hvd: text"]


def test_a_warning_outlives_a_disabled_logger_but_not_its_level(caplog, monkeypatch):
    logger = logging.getLogger("gossip_hvd")
    monkeypatch.setattr(logger, "disabled", True)  # as after dictConfig
    messages.warn("topic", "shown")
    logger.setLevel(logging.ERROR)
    try:
        messages.warn("topic", "hidden")
    finally:
        logger.setLevel(logging.NOTSET)
    assert caplog.messages == ["gossip_hvd: shown"]


def test_each_object_has_its_own_warning(caplog):
    first, second = threading.Event(), threading.Event()
    for owner in (first, first, second):
        messages.warn("topic", "text", once_for=owner)
    assert caplog.messages == ["gossip_hvd: text"] * 2


@pytest.mark.parametrize("filtered", ["handler", "logger", "nothing"])
def test_no_filter_hides_or_doubles_why_the_job_ends(filtered, monkeypatch, capfd):
    log = logging.getLogger("gossip_hvd")
    with open(2, "w", closefd=False) as stderr:
        handler = logging.StreamHandler(stderr)
        monkeypatch.setattr(sys, "stderr", stderr)
        monkeypatch.setattr(logging.root, "handlers", [handler])
        if filtered != "nothing":
            monkeypatch.setattr(log if filtered == "logger" else handler, "filters", [lambda _: 0])
        messages.fail("the end")
        messages.inform("choice", "a choice")
        monkeypatch.undo()
    expected = "gossip_hvd: the end\n" + PRINTED * (filtered != "logger")
    assert capfd.readouterr().err == expected
