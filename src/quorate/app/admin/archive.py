"""The file of ``quorate app export``: JSON Lines with a header, one line for each row, and a checksum at the end."""

from __future__ import annotations

import contextlib
import gzip
import zlib
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path
from typing import IO, Final, Literal, cast

import msgspec
import xxhash

from quorate.app.model.slots import Declaration
from quorate.app.state.store import Row
from quorate.errors import InvalidArgument, Unsupported

__all__ = ["Archive", "Checksum", "write_archive"]

VERSION: Final = 1
PAGE_BYTES: Final = 1 << 19


class Checksum:
    """Counts and hashes rows, regardless of their order and of the numbers of their slots."""

    def __init__(self) -> None:
        self.rows = 0
        self._sum = 0

    def add(self, rows: Iterable[Row]) -> None:
        """Include further rows."""
        for row in rows:
            place = row.slot if isinstance(row.slot, str) else None
            fields = (row.component, row.key, row.kind, place, row.name, row.value, row.due)
            self._sum += xxhash.xxh3_128_intdigest(msgspec.msgpack.encode(fields))
            self.rows += 1

    def __str__(self) -> str:
        return f"{self.rows}:{self._sum % (1 << 128):032x}"


class _Format(msgspec.Struct):
    format: Literal["quorate-state"]
    version: int


class _Header(_Format):
    app: str
    components: dict[str, Declaration]


_line_decoder: Final[msgspec.json.Decoder[Row | dict[str, str]]] = msgspec.json.Decoder(Row | dict[str, str])


async def write_archive(
    path: Path, app: str, components: dict[str, Declaration], pages: AsyncIterator[list[Row]]
) -> None:
    """Write a file, compressed if its name ends with ``.gz``."""
    encoder, checksum = msgspec.json.Encoder(), Checksum()
    with gzip.open(path, "wb", compresslevel=3) if path.suffix.lower() == ".gz" else path.open("wb") as file:
        file.write(encoder.encode_lines([_Header("quorate-state", VERSION, app, components)]))
        async for rows in pages:
            checksum.add(rows)
            file.write(encoder.encode_lines(rows))
        file.write(encoder.encode_lines([{"checksum": str(checksum)}]))


class Archive:
    """An exported file. Raises InvalidArgument if it is something else, and Unsupported for a later version."""

    def __init__(self, path: Path) -> None:
        self._path = path
        with self._open() as file:
            line = file.readline(PAGE_BYTES).removeprefix(b"\xef\xbb\xbf")
            version = msgspec.json.decode(line, type=_Format).version
            if version != VERSION:
                raise Unsupported(f"{path} has version {version}, and this release reads {VERSION}: upgrade Quorate")
            self.components: Final = msgspec.json.decode(line, type=_Header).components

    @contextlib.contextmanager
    def _open(self) -> Iterator[IO[bytes]]:
        with self._path.open("rb") as raw, gzip.open(raw) if raw.peek(2).startswith(b"\x1f\x8b") else raw as file:
            try:
                yield cast("IO[bytes]", file)
            except (msgspec.DecodeError, UnicodeError, EOFError, gzip.BadGzipFile, zlib.error) as error:
                raise self._damaged(str(error)) from None

    def _damaged(self, reason: str) -> InvalidArgument:
        return InvalidArgument(f"{self._path} is damaged, or was not written by `quorate app export`: {reason}")

    async def dump(self) -> AsyncIterator[list[Row]]:
        """Yield all rows in pages. Raises InvalidArgument, at the latest after the last, if the file is damaged."""
        checksum, expected = Checksum(), ""
        with self._open() as file:
            file.readline()
            while lines := file.readlines(PAGE_BYTES):
                rows = []
                for line in _line_decoder.decode_lines(b"".join(lines)):
                    if isinstance(line, Row):
                        rows.append(line)
                    else:
                        expected = line.get("checksum", "")
                checksum.add(rows)
                yield rows
        if str(checksum) != expected:
            raise self._damaged("its checksum does not match" if expected else "its end is missing")
