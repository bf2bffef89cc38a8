"""Reads the text of a setting as editors and shells write it, and untyped values."""

from __future__ import annotations

import json
import math
import re
from typing import Any, Final

from quorate._switches import parse_boolean
from quorate._text import decode_text

__all__ = ["number_advice", "plain", "text_of"]

DECIMAL_COMMA: Final = re.compile(r"[+-]?\d+,\d+")
THOUSANDS: Final = re.compile(r"[+-]?[1-9]\d{0,2}([,.'\s])\d{3}(?:\1\d{3})*")


def text_of(value: bytes, key: str) -> str:
    """Return the text of a setting, without surrounding whitespace.

    >>> text_of(b"\\xef\\xbb\\xbf42\\r\\n", "config/rate")
    '42'
    """
    return decode_text(value, key).replace("\r\n", "\n").strip()


def number_advice(text: str, *, is_integer: bool = False) -> str:
    """Return the unambiguous spellings of a number with separators, or an empty string for other text.

    >>> number_advice("1,500")
    '1500 without a separator, or 1.5 with a point'
    """
    forms = []
    if match := THOUSANDS.fullmatch(text):
        forms.append(f"{text.replace(match[1], '').lstrip('+')} without a separator")
    if DECIMAL_COMMA.fullmatch(text) and not is_integer:
        whole, _, fraction = text.lstrip("+").partition(",")
        forms.append(f"{whole}.{fraction.rstrip('0') or '0'} with a point")
    return ", or ".join(forms)


def plain(text: str) -> Any:
    """Parse an untyped value as JSON, or else return the text. Raises ValueError if the text is ambiguous.

    >>> plain("1.5"), plain("True"), plain("eu-west"), plain('"no"'), plain("[80, 443]")
    (1.5, True, 'eu-west', 'no', [80, 443])
    """
    if text.isalpha() and (truth := parse_boolean(text)) is not None:
        if text.lower() != json.dumps(truth):
            raise ValueError(f'write {json.dumps(truth)}, or "{text}" in quotation marks for the text')
        return truth
    if DECIMAL_COMMA.fullmatch(text):
        number = number_advice(text) if THOUSANDS.fullmatch(text) else text.lstrip("+").replace(",", ".")
        items = ",".join(str(int(item)) for item in text.split(","))
        raise ValueError(
            f'write {number} for a number, [{items}] for a list, or "{text}" in quotation marks for the text'
        )
    try:
        value = json.loads(text, parse_constant=lambda name: name)
    except (ValueError, RecursionError) as error:
        if text[:1] in ("{", "["):
            raise ValueError(f"it is not valid JSON: {error}") from None
        return text
    return text if isinstance(value, float) and math.isinf(value) else value
