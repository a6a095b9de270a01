"""Encodes the messages of named operations: numbers, names and values as bytes, the rest as JSON.

Training asks for the same things again and again, so each JSON text is written and read once, and
then kept. It is checked when it is read: a message that ``encode`` cannot have made is refused with
the sender's rank, before any memory is taken for what it claims.

    8 bytes      n, the number of items; all numbers are little endian
    24 n bytes   of each item: order, length of its name, length of its values
    then         of each item: its name and its values, without gaps
    the rest     n lines of JSON, each a list that begins with its item's kind
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from functools import cache, lru_cache
from struct import Struct
from typing import Any, NamedTuple, TypeVar, get_args, get_type_hints

from gossip_hvd import json_values
from gossip_hvd.collectives.inline import is_small, nbytes
from gossip_hvd.collectives.joining import ClearCache, Follow, Joined, Notice, Report, StepReport
from gossip_hvd.collectives.request import KINDS, OPS, REDUCTIONS, Request, Response
from gossip_hvd.errors import ProtocolError

DTYPES = frozenset(
    ["bool", "bfloat16", "float16", "float32", "float64", "complex64", "complex128"]
    + [f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64)]
)
"""The dtypes of tensors."""

LARGEST = 1 << 48
"""Limit of the whole numbers in a text."""

COUNT, HEAD = Struct("<q"), Struct("<3q")

KEPT = 1024
"""The lines of JSON that a rank remembers, so that it need not write or check them again."""

APART = ("name", "order", "values")
"""Fields that are not part of the text."""

T = TypeVar("T")


def encode(items: Sequence[Request | Report | Response | Notice]) -> bytes:
    """One message with all these items."""
    heads, bodies, texts = [COUNT.pack(len(items))], [], []
    for one in items:
        order, name, values, text = _parts(one)
        label = name.encode("utf-8", "surrogatepass")
        heads.append(HEAD.pack(order, len(label), len(values)))
        bodies += [label, values]
        texts.append(_text(text))
    return b"".join([*heads, *bodies, b"\n".join(texts)])


def decode_requests(sender: int, data: bytes) -> list[Request | Report]:
    """The requests and reports in a message to rank 0.

    Args:
        sender: the rank that sent it.
        data: the message.

    Raises:
        ProtocolError: for anything that ``encode`` cannot have made; names the sender.
    """
    found: list[Request | Report] = []
    for (one, size), _, name, values in _items(sender, data, _read_request):
        if isinstance(one, Request):
            # In a broadcast only the root has values.
            if len(values) != size and (values or one.kind != "broadcast" or one.root == sender):
                raise _refused(sender, data, _wrong_size(one, values, size))
            one = Request(one.kind, name, *one[2:-1], values)
        found.append(one)
    return found


def decode_responses(sender: int, data: bytes) -> list[Response | Notice]:
    """The responses and notices in a message from rank 0; see ``decode_requests``."""
    found: list[Response | Notice] = []
    for (one, size), order, name, values in _items(sender, data, _read_response):
        if isinstance(one, Response):
            request = one.request
            if len(values) != size:
                raise _refused(sender, data, _wrong_size(request, values, size))
            one = Response(Request(request.kind, name, *request[2:]), *one[1:4], order, values)
        found.append(one)
    return found


def _parts(
    one: Request | Report | Response | Notice,
) -> tuple[int, str, bytes, tuple[Any, ...]]:
    """Order, name and values of an item, and the rest, which is often the same."""
    if isinstance(one, Request):
        return 0, one.name, one.values, (one.kind, *one[2:-1])
    if isinstance(one, Response):
        request = one.request
        text = ("Response", (request.kind, *request[2:-1]), *one[1:4])
        return one.order, request.name, one.values, text
    return 0, "", b"", (type(one).__name__, *one)


@lru_cache(maxsize=KEPT)
def _text(item: tuple[Any, ...]) -> bytes:
    return json.dumps(item, separators=(",", ":")).encode()


def _items(
    sender: int, data: bytes, read: Callable[[bytes], T]
) -> Iterator[tuple[T, int, str, bytes]]:
    """Every item as ``read`` gives it, its order, its name and its values."""
    try:
        if len(data) < COUNT.size:
            raise ValueError("too short")
        (count,) = COUNT.unpack_from(data)
        at = COUNT.size + HEAD.size * count
        if not 0 < at <= len(data):
            raise ValueError(f"a head of {count} items")
        orders, names, values = [], [], []
        for order, name, size in HEAD.iter_unpack(data[COUNT.size : at]):
            middle, end = at + name, at + name + size
            if not at <= middle <= end <= len(data):
                raise ValueError("a name or values of impossible length")
            orders.append(order)
            names.append(data[at:middle].decode("utf-8", "surrogatepass"))
            values.append(data[middle:end])
            at = end
        lines = data[at:].splitlines()
        if len(lines) != count:
            raise ValueError(f"{len(lines)} items, and the head says {count}")
        return zip([*map(read, lines)], orders, names, values, strict=True)
    except ValueError as error:
        raise _refused(sender, data, str(error)) from None


def _refused(sender: int, data: bytes, why: str) -> ProtocolError:
    return ProtocolError(
        f"rank {sender} sent {len(data)} bytes that are no message of named operations: "
        f"{why:.200}. Give every rank the same gossip_hvd; if they have it, memory or a link is "
        "damaged."
    )


def _wrong_size(request: Request, values: bytes, size: int) -> str:
    return f"{request.kind} with {len(values)} bytes in place of {size}"


@lru_cache(maxsize=KEPT)
def _read_request(line: bytes) -> tuple[Request | Report, int]:
    """An item of a message to rank 0 without its name and values, and the size of its values."""
    item = json_values.items(json_values.parsed(line))
    if item[:1] in (["StepReport"], ["ClearCache"]):
        report = StepReport if item[0] == "StepReport" else ClearCache
        return report(**_fields(report, item[1:])), 0
    request = _request(item)
    if request.kind == "alltoall" and len(request.shapes) != 1:
        raise ValueError(f"alltoall of {len(request.shapes)} tensors")
    if request.kind in REDUCTIONS:
        json_values.one_of(request.op, OPS)
    return request, _size(request)


@lru_cache(maxsize=KEPT)
def _read_response(line: bytes) -> tuple[Response | Notice, int]:
    """The same for a message from rank 0."""
    item = json_values.items(json_values.parsed(line))
    if item[:1] == ["Response"]:
        response = Response(**_fields(Response, item[1:]))
        return response, 0 if response.error else _size(response.request)
    kind = next((one for one in (Joined, ClearCache) if item[:1] == [one.__name__]), Follow)
    return kind(**_fields(kind, item[1:])), 0


def _size(request: Request) -> int:
    """Number of bytes of the values that travel with a request."""
    return sum(nbytes(request)) if is_small(request) else 0


def _request(fields: Any) -> Request:
    """A request without its name and values."""
    request = Request(name="", **_fields(Request, fields))
    kind, shapes, dtypes = request.kind, request.shapes, request.dtypes
    json_values.one_of(kind, KINDS)
    json_values.one_of(request.op, ("", *OPS))
    if (
        len(shapes) != len(dtypes)
        or not DTYPES.issuperset(dtypes)
        or min((n for shape in shapes for n in shape), default=0) < 0
    ):
        raise ValueError(f"{kind} of tensors with shapes {shapes} and dtypes {dtypes}")
    return request


def _fields(kind: type[NamedTuple], values: Sequence[Any]) -> dict[str, Any]:
    """Fields of a named tuple from a text, checked by their types."""
    types = _types_of(kind)
    values = json_values.items(values, len(types))
    return {n: _typed(t, v) for (n, t), v in zip(types.items(), values, strict=True)}


@cache
def _types_of(kind: type) -> dict[str, Any]:
    return {name: type_ for name, type_ in get_type_hints(kind).items() if name not in APART}


def _typed(kind: Any, value: Any) -> Any:
    """A value from a text, if it is of this type: a number, a text, a request or a tuple."""
    if kind is int:
        return json_values.whole(value, -LARGEST, LARGEST)
    if kind is float:
        return json_values.number(value)
    if kind is str:
        return json_values.text(value)
    if kind is Request:
        return _request(value)
    return tuple([_typed(get_args(kind)[0], one) for one in json_values.items(value)])
