"""How keys are stored and requested in Consul, where they are text.

Bytes that are not UTF-8, and "%", are written as "%" and two digits. A name that this rule cannot produce, such as
"50%", is from another program, and means the key with the same text. If both names exist, ours wins.

Transactions accept any name, but paths of requests do not. A read then filters the keys of a shorter prefix.
"""

from __future__ import annotations

import base64
import codecs
import functools
import itertools
import re
import unicodedata
from collections.abc import Iterable
from typing import Any, Final
from urllib.parse import quote, unquote_to_bytes

from quorate.backends.layout import OWN
from quorate.backends.service import KeyRow
from quorate.client.keys import prefix_end

__all__ = ["id_of", "key_of", "name_of", "names_of", "path_of", "request_of", "row_of", "rows_of"]

UNCLEAN: Final = re.compile(r"(^|(?<=/))(/|\.{1,2}(/|$))")
"""Parts of a path that Consul redirects, as in "a//b"."""
STRICT: Final = re.compile(r"[^A-Za-z0-9,_./?&=-]|\.\.")
"""Parts of a path that Consul 1.21.5 refuses (consul#22822). Later releases refuse only some of them."""


def name_of(key: bytes) -> str:
    """Return the name of a key in Consul.

    >>> name_of(b"config/rate"), name_of("caf\\xe9".encode()), name_of(b"100%/\\xff")
    ('config/rate', 'café', '100%25/%FF')
    """
    if key.isascii():
        return key.decode().replace("%", "%25")
    text = key.replace(b"%", b"%25").decode("utf-8", "surrogateescape")
    return re.sub("[\\udc80-\\udcff]", lambda match: f"%{ord(match[0]) - 0xDC00:02X}", text)


def key_of(name: str) -> bytes:
    """Return the key of a name.

    >>> key_of("50%25"), key_of("50%"), key_of("a%2Fb")
    (b'50%', b'50%', b'a%2Fb')
    """
    if "%" in name and name_of(key := unquote_to_bytes(name)) == name:
        return key
    return name.encode()


def names_of(key: bytes) -> list[str]:
    """Return our name of a key, followed by the name that another program would use if that is different."""
    if b"%" in key and OWN not in key and key_of(text := key.decode(errors="replace")) == key:
        return [name_of(key), text]
    return [name_of(key)]


def request_of(start: bytes, end: bytes) -> tuple[str, str]:
    """Return the name and the query that read at least a range. Consul can only read keys and prefixes."""
    if end == start + b"\0" and len(names_of(start)) == 1:
        return name_of(start), ""
    length = len(start)
    while (last := prefix_end(start[:length])) and (not end or end > last):
        length -= 1
    if b"%" in start[:length] and OWN not in start[:length]:
        return name_of(start[: start.index(b"%")]) + "%", "recurse"  # both names of a key begin with this
    decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
    decoder.decode(start[:length])
    length -= len(decoder.getstate()[0])  # without the start of an incomplete character
    return name_of(start[:length]), "recurse"


def _is_printable(character: str) -> bool:
    """Return whether every agent accepts a character in a path. Its tables of Unicode may be older than Python's."""
    return character.isprintable() and unicodedata.ucd_3_2_0.category(character) != "Cn"


def path_of(name: str, query: str, is_strict: bool) -> str:
    """Return the path for a name, or for its longest prefix that Consul accepts. More options can be appended.

    >>> path_of("a/b c", "", False), path_of("a/b c", "", True), path_of("a//b", "keys", False)
    ('/v1/kv/a/b%20c?', '/v1/kv/a/b?recurse&', '/v1/kv/a/?keys&')
    """
    prefix = name if name.isascii() and name.isprintable() else "".join(itertools.takewhile(_is_printable, name))
    for pattern in (STRICT, UNCLEAN) if is_strict else (UNCLEAN,):
        if match := pattern.search(prefix):
            prefix = prefix[: match.start()]
    if prefix != name or not name:
        query = query or "recurse"
    return f"/v1/kv/{quote(prefix)}?{query}{'&' if query else ''}"


@functools.lru_cache(maxsize=256)
def id_of(session: str) -> int:
    """Return the id of a session as a number."""
    return int(session.replace("-", "")[:16], 16) >> 1 or 1


def row_of(key: bytes, value: bytes, item: dict[str, Any]) -> KeyRow:
    """Convert a row of Consul. Its stamp is the name of its session. Consul has no versions."""
    created, changed, session = item["CreateIndex"], item["ModifyIndex"], item.get("Session")
    return KeyRow(
        key, value, created, changed, 1 if created == changed else 2, id_of(session) if session else 0, session
    )


def rows_of(items: Iterable[dict[str, Any]], start: bytes, end: bytes) -> list[KeyRow]:
    """Return the rows of an answer that are in a range, in order."""
    rows: dict[bytes, KeyRow] = {}
    for item in items:
        key = key_of(item["Key"])
        if start <= key and (not end or key < end) and (key not in rows or item["Key"] == name_of(key)):
            rows[key] = row_of(key, base64.b64decode(item["Value"] or b""), item)
    return [rows[key] for key in sorted(rows)]
