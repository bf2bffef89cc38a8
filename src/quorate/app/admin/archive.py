"""The file of ``quorate app export``: JSON Lines with a header, one line for each row, and a checksum at the end.

That checksum covers only the rows, so the header has one of its own. A header without a checksum, as in old files,
is validated against the rows instead.
"""

from __future__ import annotations

import contextlib
import gzip
import zlib
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path
from typing import IO, Final, Literal, cast

import msgspec
import xxhash

from quorate.app.admin.removal import REMOVING
from quorate.app.core._core import slot_of
from quorate.app.core.records.format import unmarked
from quorate.app.core.records.slots import Declaration
from quorate.app.state.store import Row
from quorate.app.stores.binding import OLD_VERSION, StoreRecord
from quorate.errors import InvalidArgument, Unsupported
from quorate.limits import SLOTS_MAX

__all__ = ["Archive", "Checksum", "write_archive"]

VERSION: Final = 7
UNCONVERTED_VERSION: Final = 6
"""The version of the file of an app that this release has not changed yet, so that the last release can import it."""
PAGE_BYTES: Final = 1 << 19
"""About how many bytes of an archive are read at a time."""
_KINDS_WITHOUT_KEYS: Final = ("singleton", "daemon per node", "daemon per worker")


class Checksum:
    """Counts and hashes rows, regardless of their order and of the numbers of their slots."""

    def __init__(self) -> None:
        self.rows = 0
        self._sum = 0

    def add(self, rows: Iterable[Row]) -> None:
        """Add rows to the checksum."""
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


class _Header(_Format, omit_defaults=True):
    app: str
    components: dict[str, Declaration]
    checksum: str | None = None
    releases_receipts: bool = False
    """Only old files have this, and only their checksum needs it."""
    needs_conversion: bool = False
    epoch: int = 0
    """See ``StoppedApp.highest_epoch``."""


class _StrictDeclaration(Declaration, frozen=True, forbid_unknown_fields=True):
    """A misspelled ``slots`` must not mean one slot."""


class _StrictHeader(msgspec.Struct):
    components: dict[str, _StrictDeclaration]


def _header_checksum(header: _Header) -> str:
    declarations = sorted((name, value.kind, value.slots) for name, value in header.components.items())
    more = () if header.version == 1 and not header.releases_receipts else (header.version, header.releases_receipts)
    flags = filter(None, (header.needs_conversion, header.epoch))
    return xxhash.xxh3_128_hexdigest(msgspec.msgpack.encode((header.app, declarations, *more, *flags)))


_line_decoder: Final[msgspec.json.Decoder[Row | dict[str, str]]] = msgspec.json.Decoder(Row | dict[str, str])


async def write_archive(
    path: Path,
    app: str,
    components: dict[str, Declaration],
    pages: AsyncIterator[list[Row]],
    record: StoreRecord,
    epoch: int = 0,
) -> None:
    """Write a file, compressed if its name ends with ``.gz``."""
    encoder, checksum = msgspec.json.Encoder(), Checksum()
    version = UNCONVERTED_VERSION if record.version == OLD_VERSION else VERSION
    header = _Header("quorate-state", version, app, components, needs_conversion=record.needs_conversion, epoch=epoch)
    header.checksum = _header_checksum(header)
    with gzip.open(path, "wb", compresslevel=3) if path.suffix.lower() == ".gz" else path.open("wb") as file:
        file.write(encoder.encode_lines([header]))
        async for rows in pages:
            checksum.add(rows)
            file.write(encoder.encode_lines(rows))
        file.write(encoder.encode_lines([{"checksum": str(checksum)}]))


class Archive:
    """An exported file. Raises InvalidArgument for any other kind of file, and Unsupported for a later version."""

    def __init__(self, path: Path) -> None:
        self._path = path
        with self._open() as file:
            line = file.readline(PAGE_BYTES).removeprefix(b"\xef\xbb\xbf")
            version = msgspec.json.decode(line, type=_Format).version
            if not 1 <= version <= VERSION:
                raise Unsupported(f"{path} has version {version}, and this release reads {VERSION}: upgrade Quorate")
            header = msgspec.json.decode(line, type=_Header)
            msgspec.json.decode(line, type=_StrictHeader)
        self.components: Final = {name: unmarked(stored) for name, stored in header.components.items()}
        self.has_old_data: Final = version < VERSION or header.needs_conversion
        self.epoch: Final = header.epoch
        self._is_header_verified = header.checksum is not None
        if header.checksum is None:
            self._check_declarations()
        elif header.checksum != _header_checksum(header):
            raise self._wrong_header("does not match its checksum")

    @contextlib.contextmanager
    def _open(self) -> Iterator[IO[bytes]]:
        with self._path.open("rb") as raw, gzip.open(raw) if raw.peek(2).startswith(b"\x1f\x8b") else raw as file:
            try:
                yield cast("IO[bytes]", file)
            except (msgspec.DecodeError, UnicodeError, EOFError, gzip.BadGzipFile, zlib.error) as error:
                raise self._damaged(str(error)) from None

    def _damaged(self, reason: str) -> InvalidArgument:
        return InvalidArgument(f"{self._path} is damaged, or was not written by `quorate app export`: {reason}")

    def _wrong_header(self, problem: str) -> InvalidArgument:
        return self._damaged(
            f"its first line {problem}. Import the file as it was exported; --slots changes a number of slots, and "
            "name= in the program keeps the stored name of a renamed component"
        )

    def _check_declarations(self) -> None:
        for name, declaration in self.components.items():
            kind = declaration.kind.removesuffix(REMOVING)
            slots_max = SLOTS_MAX if kind == "sharded" else 1 if kind in _KINDS_WITHOUT_KEYS else 0
            if not 1 <= declaration.slots <= slots_max:
                raise self._wrong_header(f"has the invalid kind {kind!r} with slots={declaration.slots} for {name!r}")

    def _check_declared(self, row: Row) -> None:
        """Raise InvalidArgument unless a component of the header can have stored this row."""
        declaration = self.components.get(row.component)
        if declaration is None:
            raise self._wrong_header(f"lacks the component {row.component!r}, which has rows in the file")
        kind = declaration.kind.removesuffix(REMOVING)
        if kind.startswith("daemon"):
            fits = not row.key and not isinstance(row.slot, int)
        else:
            fits = (kind == "sharded" or not row.key) and row.slot in (None, slot_of(row.key, declaration.slots))
        if not fits:
            raise self._wrong_header(
                f"has the kind {kind!r} with slots={declaration.slots} for {row.component!r}, which does not fit the "
                f"row of the key {row.key!r}"
            )

    async def dump(self) -> AsyncIterator[list[Row]]:
        """Yield all rows in pages. Raises InvalidArgument for a damaged file, possibly only after the last page."""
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
                for row in () if self._is_header_verified else rows:
                    self._check_declared(row)
                checksum.add(rows)
                yield rows
        if str(checksum) != expected:
            raise self._damaged("its checksum does not match" if expected else "its end is missing")
