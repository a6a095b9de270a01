"""Reads a text in UTF-8. Any other file ends the program with its name, the cause and a remedy."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple, NoReturn

PIECE = 1 << 20
"""About so many bytes are decoded and tokenized at once."""

HEAD = 4096
"""Bytes that are read to recognize a format, or to find the end of a word."""

FORMATS = {
    rb"\x1f\x8b": "it is compressed. Unpack it with gunzip",
    rb"BZh\d1AY&SY": "it is compressed. Unpack it with bunzip2",
    rb"\xfd7zXZ": "it is compressed. Unpack it with unxz",
    rb"\x28\xb5\x2f\xfd": "it is compressed. Unpack it with unzstd",
    rb"PK\x03\x04": "it is a zip archive or an office document. Extract its text",
    rb"(?s).{257}ustar[\0 ]": "it is a tar archive. Extract its text",
    rb"%PDF-|PAR1\x15": "it is a PDF or Parquet file. Extract its text",
    rb"\xff\xfe\0\0|\0\0\xfe\xff": "it is in UTF-32. Convert it with iconv -f UTF-32 -t UTF-8",
    rb"\xff\xfe|\xfe\xff": "it is in UTF-16. Convert it with iconv -f UTF-16 -t UTF-8",
}
"""By the first bytes of a file, why it cannot be read."""


class Piece(NamedTuple):
    """Whole words of a file, from the byte ``offset`` on."""

    file: Path
    offset: int
    data: bytes

    def text(self) -> str:
        """Decode it; all line endings become line feeds."""
        try:
            return re.sub("\r\n?", "\n", self.data.decode("utf-8"))
        except UnicodeDecodeError as error:
            _refuse(
                self.file,
                f"byte {self.offset + error.start:,} is {self.data[error.start]:#x}. Convert it, "
                "from Latin-1 or Windows-1252 with iconv -f CP1252 -t UTF-8, or drop damaged "
                "characters with iconv -c -f UTF-8 -t UTF-8",
            )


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
        head = stream.read(HEAD)
        _require_text(file, head)
        first = len(codecs.BOM_UTF8) * head.startswith(codecs.BOM_UTF8)

        def cut(number: int) -> int:
            return _next_word(stream, size * number // (count * ranks)) if number else 0

        for number in range(rank * count, (rank + 1) * count):
            start, stop = max(first, cut(number)), max(first, cut(number + 1))
            stream.seek(start)
            yield Piece(file, start, stream.read(max(0, stop - start)))


def _next_word(stream: BinaryIO, offset: int) -> int:
    """Return where the next word begins; in a script without spaces, the next character."""
    stream.seek(offset)
    ahead = stream.read(HEAD)
    if space := re.search(rb"[ \n]", ahead):
        return offset + space.end()
    if len(ahead) < HEAD:
        return offset + len(ahead)
    return offset + len(re.match(rb"[\x80-\xbf]{0,3}", ahead)[0])


def _require_text(file: Path, head: bytes) -> None:
    for signature, cause in FORMATS.items():
        if re.match(signature, head):
            _refuse(file, cause)
    # In UTF-16, every other byte of Latin, Greek, Cyrillic and Arabic letters is below 9.
    if len(re.findall(rb"[\0-\x08]", head)) > len(head) / 20:
        _refuse(file, "it is binary, or in UTF-16. Convert that with iconv -f UTF-16LE -t UTF-8")


def _refuse(file: Path, cause: str) -> NoReturn:
    raise SystemExit(f"{file} is not a text in UTF-8: {cause}.")
