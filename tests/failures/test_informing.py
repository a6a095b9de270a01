"""Lines that name a choice of the job are shown, however other code has configured logging."""

from __future__ import annotations

import logging
import sys

import pytest

from gossip_hvd.job.notices import Notices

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
    Notices(rank=0, nodes=2).tells("a choice")
    assert capsys.readouterr().err == expected
