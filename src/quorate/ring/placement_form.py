"""The canonical byte form of the placements other than the ring.

All numbers are little-endian::

    4  magic b"QPLC"       8  seed                   then for each node, in the placement's own order:
    2  version, 1          8  epoch                      1  length of the name, the name in UTF-8
    1  kind                8  parameter of the kind      8  weight, IEEE 754 double
    1  flags, 0            4  number of nodes            1  length of the zone (0: none), the zone in UTF-8
                           4  length of the payload  then the payload, and at the end 8: XXH3-64 of all bytes before

The parameter of a Ketama is its dialect: 1 libketama, 2 libmemcached with names hashed as they are written,
3 uhashring, 4 libmemcached with at least one name that pylibmc rewrites.

The bytes are untrusted, so every length is checked before it is used. A decoded placement must encode to the same
bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Any, NamedTuple

from quorate.errors import InvalidArgument
from quorate.limits import RING_NODES_MAX
from quorate.ring._hash import hash64
from quorate.ring._member import Member, stored_member

__all__ = ["KINDS", "Form", "check_canonical", "decode", "encode", "fingerprint", "invalid_form"]

MAGIC = b"QPLC"
VERSION = 1
KINDS = {"Jump": 1, "JumpBack": 2, "Rendezvous": 3, "Maglev": 4, "Ketama": 5, "SlotMap": 6}
HEAD = struct.Struct("<4sHBBQQQII")
WEIGHT = struct.Struct("<d")
CHECKSUM = struct.Struct("<Q")


class Form(NamedTuple):
    """The fields of a byte form."""

    seed: int
    epoch: int
    parameter: int
    members: list[Member]
    payload: bytes


def encode(kind: str, seed: int, epoch: int, parameter: int, members: Iterable[Member], payload: bytes) -> bytes:
    """Return the byte form of a placement of this kind."""
    parts = []
    for member in members:
        name, zone = member.name.encode(), (member.zone or "").encode()
        parts += [bytes([len(name)]), name, WEIGHT.pack(member.weight), bytes([len(zone)]), zone]
    head = HEAD.pack(MAGIC, VERSION, KINDS[kind], 0, seed, epoch, parameter, len(parts) // 5, len(payload))
    content = b"".join([head, *parts, payload])
    return content + CHECKSUM.pack(hash64(content))


def fingerprint(form: bytes) -> int:
    """Return the checksum of a byte form, which serves as its 64-bit fingerprint."""
    (check,) = CHECKSUM.unpack(form[-CHECKSUM.size :])
    return int(check)


def invalid_form(kind: str, reason: str) -> InvalidArgument:
    return InvalidArgument(f"not the byte form of a {kind}: {reason}")


def decode(kind: str, data: Any) -> Form:
    """Return the fields of a byte form. Raises InvalidArgument if it is invalid, TypeError if it is not bytes-like."""
    form = bytes(memoryview(data))
    if len(form) < HEAD.size + CHECKSUM.size:
        raise invalid_form(kind, f"{len(form)} bytes are fewer than the {HEAD.size + CHECKSUM.size} of an empty one")
    magic, version, number, flags, seed, epoch, parameter, count, payload_length = HEAD.unpack_from(form)
    if magic != MAGIC:
        raise invalid_form(kind, f"it begins with {magic!r} and not with {MAGIC!r}")
    if version != VERSION:
        # The version comes before the checksum, because another version may use another checksum.
        raise invalid_form(
            kind, f"it has version {version}, and this release reads version {VERSION}; upgrade the reader first"
        )
    if CHECKSUM.unpack_from(form, len(form) - CHECKSUM.size)[0] != hash64(form[: -CHECKSUM.size]):
        raise invalid_form(kind, "its check does not agree: bytes were altered or lost")
    if number != KINDS[kind]:
        actual = next((name for name, code in KINDS.items() if code == number), f"kind {number}")
        raise invalid_form(kind, f"it is one of {actual}")
    if flags:
        raise invalid_form(kind, f"its flags are {flags:#x}, and version {VERSION} has none")
    if count > RING_NODES_MAX:
        raise invalid_form(kind, f"it claims {count} nodes, and at most {RING_NODES_MAX} are allowed")
    offset, end = HEAD.size, len(form) - CHECKSUM.size
    members: list[Member] = []
    for _ in range(count):
        name_at = offset + 1
        weight_at = name_at + form[offset]  # the checksum follows, so this byte exists
        zone_at = weight_at + WEIGHT.size + 1
        if zone_at > end or (offset := zone_at + form[zone_at - 1]) > end:
            raise invalid_form(kind, f"it ends inside node {len(members)} of {count}")
        name, zone = form[name_at:weight_at], form[zone_at:offset]
        (weight,) = WEIGHT.unpack_from(form, weight_at)
        try:
            members.append(stored_member(name.decode(), weight, zone.decode() if zone else None))
        except UnicodeDecodeError:
            raise invalid_form(kind, f"a name or zone of node {len(members)} is not UTF-8") from None
    if end - offset != payload_length:
        raise invalid_form(kind, f"{end - offset} bytes follow its nodes, and it says {payload_length}")
    return Form(seed, epoch, parameter, members, form[offset:end])


def check_canonical(kind: str, data: Any, placement: Any) -> None:
    """Raise InvalidArgument for a form that is valid but not canonical, such as one with unsorted nodes."""
    if placement.to_bytes() != bytes(data):
        raise invalid_form(kind, "it is not canonical")
