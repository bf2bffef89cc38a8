"""Rewrites numbers, times and paths from everyday notation into the one that msgspec reads.

A value is rewritten only if it has one meaning for its type. Otherwise the error shows what to write. This file does
not import msgspec, which still checks every value.
"""

from __future__ import annotations

import ipaddress
import os
import re
import typing
from collections.abc import Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from types import NoneType
from typing import Any, Final, Literal
from uuid import UUID

from quorate._durations import parse_duration
from quorate._switches import parse_boolean
from quorate.mapping.text import THOUSANDS, number_advice

__all__ = ["advice", "construct", "rewritten"]

_FORMS: Final[dict[Any, str]] = {
    bool: "write true or false",
    int: "write a whole number without a unit or leading zeros, as 1000",
    float: "write a number without a unit, as 0.5",
    Decimal: "write a number without a unit, as 0.5",
    timedelta: "write it with units, as 500ms, 30s, 1h30m or 2d",
    time: "write it on the 24-hour clock, as 03:00 or 15:30:10",
    date: "write year, month and day, as 2027-01-02",
    datetime: "write it as 2027-01-02 03:00 or 2027-01-02T03:00:00+01:00",
    UUID: "write its 32 hexadecimal digits",
    bytes: "write it in base64",
}
_ADDRESSES: Final = (ipaddress.IPv4Address, ipaddress.IPv6Address, ipaddress.IPv4Network, ipaddress.IPv6Network)


def rewritten(text: str, kinds: Sequence[Any]) -> Any:
    """Return a value for a field that has one of these types. Raises ValueError if msgspec would misread the text.

    >>> rewritten("+.5", [float]), rewritten("3:00", [time]), rewritten("1m30s", [timedelta])
    ('0.5', '03:00:00', datetime.timedelta(seconds=90))
    """
    others = [kind for kind in kinds if kind is not NoneType]
    if others == [int] and THOUSANDS.fullmatch(text):
        raise ValueError("expected int")  # 1.000 would be 1
    if Decimal in others and str not in others and "snan" in text.lower():
        raise ValueError("expected a number")  # a signaling NaN raises in every comparison
    if others in ([float], [Decimal], [int], [int, float], [float, int]):
        return _number(text)
    if others == [bool]:
        return text if (truth := parse_boolean(text)) is None else truth
    if others == [timedelta]:
        return _duration(text)
    if others == [time]:
        return _time(text)
    if others == [date]:
        return _date(text)
    return _datetime(text) if others == [datetime] else text


def _number(text: str) -> str:
    match = re.fullmatch(r"(?:\+|([-\u2212]))?(?=\.?\d)(\d+(?:_\d+)*)?(?:(\.\d+)|\.)?([eE][+-]?\d+)?", text)
    if match is None:
        return text
    minus, whole, fraction, exponent = match.groups("")
    return f"{minus and '-'}{whole.replace('_', '') or '0'}{fraction}{exponent}"


def _duration(text: str) -> timedelta | str:
    try:
        return parse_duration(text)
    except ValueError:
        return _number(text)  # msgspec reads seconds and ISO 8601


def _time(text: str) -> str:
    match = re.fullmatch(r"(\d\d?):(\d\d)(:\d\d(?:\.\d+)?)? ?(Z|UTC|[+-]\d\d:?\d\d)?", text)
    if match is None:
        return text
    hour, minute, second, zone = match.groups("")
    return f"{hour:0>2}:{minute}{second or ':00'}{zone.replace('UTC', 'Z')}"


def _date(text: str) -> str:
    match = re.fullmatch(r"((?:19|2\d)\d\d)(\d\d)(\d\d)", text) or re.fullmatch(
        r"(\d{4})[-/.](\d\d?)[-/.](\d\d?)", text
    )
    return text if match is None else f"{match[1]}-{match[2]:0>2}-{match[3]:0>2}"


def _datetime(text: str) -> str:
    day, _, clock = re.sub(r"(?<=\d)T", " ", text).partition(" ")
    if re.fullmatch(r"\d{4}-\d\d-\d\d", _date(day)):
        return f"{_date(day)}T{_time(clock or '00:00')}"
    if text.isdecimal() and len(text) in (4, 6, 8, 12):
        raise ValueError("this may be a date or a Unix time")
    return text


def construct(kind: Any, value: Any) -> Any:
    """Make a path or an IP address, which msgspec does not know. This is its ``dec_hook``."""
    if isinstance(kind, type) and isinstance(value, str):
        if issubclass(kind, PurePath):
            if not value:
                raise ValueError("the path is empty; write . for the current directory")
            return kind(os.path.expanduser(value))
        if issubclass(kind, _ADDRESSES):
            return kind(value)
    return value


def advice(text: str, kind: Any) -> str | None:
    """Return advice on how to write a value of this type instead of ``text``, or None."""
    if kind in (int, float, Decimal) and (numbers := number_advice(text, is_integer=kind is int)):
        return f"write {numbers}"
    if typing.get_origin(kind) is Literal:
        return f"write one of {', '.join(map(str, typing.get_args(kind)))}"
    if isinstance(kind, type(Enum)):
        return f"write one of {', '.join(str(member.value) for member in typing.cast(Any, kind))}"
    return _FORMS.get(kind) if isinstance(kind, type) else None
