"""Arrays as text, which the server casts. asyncpg takes longer, because it checks each element's class.

The arrays are not empty, and have no NULL. Values that may be large stay with asyncpg, which does not double them.
"""

from __future__ import annotations

from collections.abc import Iterable

__all__ = ["bigint_array", "bytea_array", "text_array"]


def text_array(values: Iterable[str]) -> str:
    r"""Return a ``text[]``. PostgreSQL's text cannot contain a zero byte.

    >>> print(text_array(["", "NULL", 'a "b"']))
    {"","NULL","a \"b\""}
    """
    return '{"' + "\0".join(values).replace("\\", "\\\\").replace('"', '\\"').replace("\0", '","') + '"}'


def bytea_array(values: Iterable[bytes]) -> str:
    r"""Return a ``bytea[]``.

    >>> print(bytea_array([b"", b"a"]))
    {\\x,\\x61}
    """
    return r"{\\x" + r",\\x".join(map(bytes.hex, values)) + "}"


def bigint_array(values: Iterable[int]) -> str:
    """Return a ``bigint[]``."""
    return "{" + ",".join(map(str, values)) + "}"
