"""Reads a text in UTF-8. Any other file ends the program with its name."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

PIECE = 1 << 20
"""About so many bytes are decoded and tokenized at once."""

HEAD = 4096
"""Bytes that are read to find the end of a word."""


class Piece(NamedTuple):
    """Whole words of a file."""

    file: Path
    data: bytes

    def text(self) -> str:
        """Decode it, without a byte order mark; all line endings become line feeds."""
        try:
            return re.sub("\r\n?", "\n", self.data.decode("utf-8-sig"))
        except UnicodeDecodeError:
            raise SystemExit(
                f"{self.file} is not a text in UTF-8. Unpack it, or convert it with iconv."
            ) from None


def read_text(file: Path) -> str:
    """Return the whole text, without a byte order mark."""
    return "".join(piece.text() for piece in pieces(file))


def count_pieces(file: Path, ranks: int = 1) -> int:
    """Return the number of pieces of each rank."""
    return 1 + file.stat().st_size // ranks // PIECE


def pieces(file: Path, rank: int = 0, ranks: int = 1) -> Iterator[Piece]:
    """Yield one rank's stretch of the file; all ranks get equally many pieces, and every byte."""
    if not file.is_file():
        raise SystemExit(f"{file} is not a file")
    count, size = count_pieces(file, ranks), file.stat().st_size
    with file.open("rb") as stream:

        def cut(number: int) -> int:
            return _next_word(stream, size * number // (count * ranks)) if number else 0

        for number in range(rank * count, (rank + 1) * count):
            start, stop = cut(number), cut(number + 1)
            stream.seek(start)
            yield Piece(file, stream.read(max(0, stop - start)))


def _next_word(stream: BinaryIO, offset: int) -> int:
    """Return where the next word begins; in a script without spaces, the next character."""
    stream.seek(offset)
    ahead = stream.read(HEAD)
    if space := re.search(rb"[ \n]", ahead):
        return offset + space.end()
    if len(ahead) < HEAD:
        return offset + len(ahead)
    return offset + len(re.match(rb"[\x80-\xbf]{0,3}", ahead)[0])
