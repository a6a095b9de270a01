"""Sockets with a secret: who is accepted, what an observer sees, and which of two ranks calls."""

from __future__ import annotations

import socket
import ssl
import time
from contextlib import closing, suppress

import numpy as np
import pytest
from test_reconnecting import JOB, listener, stack, until  # noqa: F401

from gossip_hvd.anywhere.sockets import channel, connect
from gossip_hvd.anywhere.sockets.channel import CallError, Endpoint, WrongSecretError, call
from gossip_hvd.anywhere.sockets.connect import BULK_STREAMS, Mesh
from gossip_hvd.anywhere.sockets.secret import new_secret, tls_of
from gossip_hvd.anywhere.sockets.server import Server

SECRET = new_secret()


@pytest.fixture
def served(stack):  # noqa: F811
    """The endpoint of a server, and the requests that it has read."""
    own, heard = listener(), []
    server = Server(own, JOB, lambda request: heard.append(request) or {}, tls=tls_of(SECRET))
    stack.callback(server.close)
    return Endpoint(*own.getsockname()), heard


def test_the_same_secret_gives_the_same_certificate_and_no_file_holds_the_key() -> None:
    certificate, key, _ = tls_of(SECRET).arguments
    assert (
        tls_of.__wrapped__(SECRET).arguments[0] == certificate != tls_of(SECRET + "x").arguments[0]
    )
    assert key.startswith("-----BEGIN ENCRYPTED PRIVATE KEY")


def test_a_rank_that_closes_leaves_no_thread_in_a_handshake(stack, monkeypatch) -> None:  # noqa: F811
    """Such a thread crashes the process if OpenSSL frees its memory at exit meanwhile."""
    under_way = []

    def slow_call(*_):
        under_way.append(1)
        time.sleep(0.2)
        under_way.pop()
        raise CallError("no answer")

    monkeypatch.setattr(connect, "call", slow_call)
    own, peers = listener(), stack.enter_context(listener())
    with closing(Mesh(1, {0: peers.getsockname(), 1: own.getsockname()}, JOB, own)) as rank:
        until([rank], lambda: under_way)
    assert not under_way


def test_another_secret_is_named_on_both_sides(served, caplog) -> None:
    endpoint, heard = served
    for _ in range(3):
        with pytest.raises(WrongSecretError):
            call(endpoint, JOB, {"what": "wrong"}, tls=tls_of(SECRET + "x"))
    _, opened = call(endpoint, JOB, {"what": "right"}, tls=tls_of(SECRET))
    assert opened._tls.version() == "TLSv1.3"
    assert [request["what"] for request in heard] == ["right"]
    until([], lambda: caplog.text)
    assert caplog.text.count("refused 127.0.0.1, which has another GOSSIP_HVD_SECRET") == 1
    assert SECRET not in caplog.text


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_no_request_is_read_without_the_certificate(served, version) -> None:
    endpoint, heard = served
    anonymous = tls_of.__wrapped__(SECRET)
    anonymous.client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.client.check_hostname, anonymous.client.verify_mode = False, ssl.CERT_NONE
    anonymous.client.maximum_version = version
    for tls in (anonymous, None):
        with pytest.raises(CallError):
            call(endpoint, JOB, {"what": "anything"}, tls=tls)
    assert not heard


def test_silent_slow_and_garbled_callers_delay_nobody(served, stack) -> None:  # noqa: F811
    endpoint, heard = served
    start = channel.preamble(0, tls_of(SECRET))
    plain = channel.encode(JOB, {"what": "plain"})
    for sent in (
        b"",
        start[:4],
        start,
        start + b"\x16\x03\x01",
        start + plain,
        b"GET / HTTP/1.1\r\n",
    ):
        with suppress(OSError):
            stack.enter_context(socket.create_connection(endpoint[:2])).sendall(sent)
    call(endpoint, JOB, {"what": "right"}, 30.0, tls_of(SECRET))
    assert [request["what"] for request in heard] == ["right"]


@pytest.mark.extended
@pytest.mark.parametrize("hidden", [0, 1])
def test_either_rank_may_be_unreachable_and_learns_of_the_others_end(
    stack,  # noqa: F811
    monkeypatch,
    hidden,
) -> None:
    monkeypatch.setattr(connect, "REVERSE_DELAY", 0.05)
    listeners, nowhere = [listener(), listener()], stack.enter_context(socket.socket())
    nowhere.bind(("127.0.0.1", 0))
    addresses = dict(enumerate(one.getsockname() for one in listeners))
    addresses[hidden] = nowhere.getsockname()
    ranks = [
        stack.enter_context(closing(Mesh(r, addresses, JOB, Server(one, JOB, tls=tls_of(SECRET)))))
        for r, one in enumerate(listeners)
    ]
    until(ranks, lambda: all(len(one.streams(1 - one.rank)) > BULK_STREAMS for one in ranks))
    data, buffer = np.arange(1 << 20).view(np.uint8), np.zeros(8 << 20, np.uint8)
    ranks[0].send(4, 1, 0, data)
    received = ranks[1].receive(4, 0, 0, buffer)
    until(ranks, lambda: received.done)
    assert np.array_equal(data, buffer)
    # As after SIGKILL, the port is not shut down: the exit notifier answers there.
    public = ranks[1 - hidden]
    public.server._closed.set()
    public.server._thread.join()
    public.server.close_sockets()
    public.close()
    until([ranks[hidden]], lambda: ranks[hidden].ended(4) == {public.rank})
