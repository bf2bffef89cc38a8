"""The stored format of a replicated object, as docs/internals/formats.md describes it. Pure.

Every later release has to read what this file writes.
"""

from __future__ import annotations

import dataclasses
import itertools
import json
import struct
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

FORMAT: Final = 1

# The keys of an object. Their order matters: a loader has to read SNAPSHOT after the log.
DATA: Final = b"data/"
LIVE: Final = b"live/"  # what replicas watch; a node indexes the watches of a prefix, but not those of other ranges
LOG: Final = LIVE + b"log/"
OBJECT: Final = LIVE + b"object"
SNAPSHOT: Final = LIVE + b"snapshot"
TAIL: Final = LIVE + b"tail"
WRITER: Final = LIVE + b"writer"

ENTRY_OVERHEAD: Final = 128
"""The bytes that an entry counts beyond its value, for its key and for the time to replay it."""

_COMMANDS: Final = 1
_UPGRADE: Final = 2
_HEAD: Final = struct.Struct("<BI")

FieldNames: TypeAlias = dict[str, list[str]]
"""The stored names of the fields of some classes, by the name of the class."""


class Upgrade(NamedTuple):
    """An entry that raises the object's version. ``fields`` are those of that version's code, if they are known."""

    version: int
    fields: FieldNames


class Record(NamedTuple):
    """A write of one key, named without the object's prefix. Records sort in the order in which they are applied."""

    revision: int
    key: bytes
    value: bytes
    version: int


@dataclass(frozen=True)
class Identity:
    """The value of OBJECT. ``id`` tells the object from a deleted one of the same name."""

    format: int
    id: str = ""
    encoding: str = ""


@dataclass
class Position:
    """A place in the log. All counts begin at the creation of the object."""

    revision: int = 0
    entries: int = 0
    last_entry: str = ""
    log_bytes: int = 0
    index: int = 0
    version: int = 1


@dataclass
class Snapshot(Position):
    """The value of SNAPSHOT: a place in the log, and a description of the state there."""

    size: int = 0
    checksum: str = ""
    code: str = ""
    shape: str = ""
    commands: list[str] = field(default_factory=list)
    fields: FieldNames = field(default_factory=dict)  # of the last upgrade
    changes_form: bool = False  # decoding changes types or an order, so all replicas have to load it


@dataclass(frozen=True)
class Claim:
    """The value of WRITER: one replica's right to store a snapshot of the state at the revision of this write."""

    token: str
    log_bytes: int


def to_json(value: Identity | Snapshot | Claim) -> bytes:
    """Encode the value of a key."""
    return json.dumps(vars(value), separators=(",", ":")).encode()


def from_json[J: (Identity, Snapshot, Claim)](cls: type[J], data: bytes) -> J:
    """Decode the value of a key, and ignore members that a later release has added."""
    known = {member.name for member in dataclasses.fields(cls)}
    return cls(**{name: value for name, value in json.loads(data).items() if name in known})


def chunk_prefix(revision: int) -> bytes:
    """Return the beginning of the keys that hold the state at a revision."""
    return b"%s%016x/" % (DATA, revision)


def encode_commands(commands: list[bytes]) -> bytes:
    """Return an entry of the log with these commands."""
    return struct.pack(f"<BI{len(commands)}I", _COMMANDS, len(commands), *map(len, commands)) + b"".join(commands)


def encode_upgrade(version: int, fields: FieldNames) -> bytes:
    """Return an entry of the log that raises the object's version."""
    return _HEAD.pack(_UPGRADE, version) + json.dumps(fields, separators=(",", ":")).encode()


def decode_entry(entry: bytes) -> list[bytes] | Upgrade:
    """Return the commands of an entry, or its upgrade.

    >>> decode_entry(encode_commands([b"a", b"", b"bc"])), decode_entry(encode_upgrade(2, {"Stock": ["counts"]}))
    ([b'a', b'', b'bc'], Upgrade(version=2, fields={'Stock': ['counts']}))
    """
    kind, number = _HEAD.unpack_from(entry)
    if kind == _UPGRADE:
        return Upgrade(number, json.loads(entry[_HEAD.size :] or b"{}"))
    if kind == _COMMANDS:
        lengths = struct.unpack_from(f"<{number}I", entry, _HEAD.size)
        offsets = list(itertools.accumulate(lengths, initial=_HEAD.size + 4 * number))
        if offsets[-1] == len(entry):
            return [entry[start:end] for start, end in itertools.pairwise(offsets)]
    raise ValueError(f"invalid log entry of kind {kind} and {len(entry)} bytes")
