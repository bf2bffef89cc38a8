"""Tells which errors differ only in their values, such as the id of an order, so that they are counted together."""

from __future__ import annotations

import re
from typing import Final

__all__ = ["STATUS_CODE", "kind_of_error", "merge_errors"]

STATUS_CODE: Final = (
    r"\b(?:HTTP|[Ss]tatus|[Cc]ode|Errno|Error)[ :=]+\d{1,3}\b"
    r"|\b\d{3} (?:Client|Server) Error|\berror '\d{3}\b[\w ]*'?"  # as requests and httpx write a status
)
"""Matches a number that says what has failed. Errors with different codes have different causes."""
_PARTS: Final = re.compile(
    rf"""{STATUS_CODE}|\b\w+(?:Error|Exception)(?=:)|(?P<value>'[^']*'|"[^"]*"|\b[\w-]*\d[\w-]*|\*)"""
)


def kind_of_error(error: str) -> str:
    """Return an error with a star in place of each quoted value, and of each word that has digits.

    >>> kind_of_error("S3Error: HTTP 503 for 'anna' in order-17")
    'S3Error: HTTP 503 for * in *'
    """
    return _PARTS.sub(lambda part: "*" if part["value"] else part[0], error)


def merge_errors(first: str, second: str) -> str:
    """Return a text that is true of two errors of one kind. It has a star wherever they differ.

    >>> merge_errors("no order 17 in 'shop'", "no order 4 in 'shop'")
    "no order * in 'shop'"
    """
    others = (part[0] for part in _PARTS.finditer(second))
    return _PARTS.sub(lambda part: part[0] if part[0] == next(others, None) else "*", first)
