"""Arrays as text, which the server casts. asyncpg takes longer, because it checks each element's class.

The arrays are not empty. Values that may be large stay with asyncpg, which does not double them. ``counts`` says how
often each value is repeated, so that it is encoded only once.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Sequence

__all__ = ["bigint_array", "bytea_array", "empty_bytea_array", "text_array"]


def text_array(values: Iterable[str], counts: Sequence[int] = ()) -> str:
    r"""Return a ``text[]``. PostgreSQL's text cannot contain a zero byte.

    >>> print(text_array(["", "NULL", 'a "b"']))
    {"","NULL","a \"b\""}
    """
    return '{"' + _join("\0", values, counts).replace("\\", "\\\\").replace('"', '\\"').replace("\0", '","') + '"}'


def bytea_array(values: Iterable[bytes], counts: Sequence[int] = ()) -> str:
    r"""Return a ``bytea[]``.

    >>> print(bytea_array([b"", b"a"]))
    {\\x,\\x61}
    """
    return r"{\\x" + _join(r",\\x", map(bytes.hex, values), counts) + "}"


def empty_bytea_array(values: Iterable[bytes | None]) -> str:
    """Return a ``bytea[]`` of values that are empty or None.

    >>> print(empty_bytea_array([b"", None]))
    {"",NULL}
    """
    return "{" + ",".join(["NULL" if value is None else '""' for value in values]) + "}"


def bigint_array(values: Iterable[int], counts: Sequence[int] = ()) -> str:
    """Return a ``bigint[]``.

    >>> bigint_array([7, 8, 9], [2, 0, 1])
    '{7,7,9}'
    """
    return "{" + _join(",", map(str, values), counts) + "}"


def _join(separator: str, items: Iterable[str], counts: Sequence[int]) -> str:
    if not counts:
        return separator.join(items)
    return "".join(map(operator.mul, [item + separator for item in items], counts, strict=False)).removesuffix(
        separator
    )
