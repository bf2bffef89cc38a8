"""What the coordination page shows: locks, elections, queues, services and keys, each a page at a time."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import re
from collections.abc import Awaitable, Callable
from typing import Final
from urllib.parse import unquote_to_bytes

from quorate.aio import Client
from quorate.app.admin.state import Document
from quorate.client.keys import name_of, prefix_end, range_of
from quorate.console.objects import describe_object
from quorate.console.partitions import read_partitions
from quorate.console.query import Query
from quorate.errors import AccessDenied, Rejected, Unsupported
from quorate.recipes import group_view
from quorate.recipes.inspection import LISTED_MAX, claims
from quorate.store import KeyValue
from quorate.store.views import PermitKind

__all__ = ["has_full_lease", "inside", "read_coordination"]

PAGE_ROWS: Final = 20
CLAIMS_MAX: Final = 10
PAGE_CLAIMS: Final = 100
"""A list of locks has ``CLAIMS_MAX`` holders and waiters of each. The page of one lock has this many at a time."""
VALUE_BYTES_MAX: Final = 300
"""A longer value is shown whole only on request."""
OWN: Final = b".quorate/"
NAMES: Final = OWN + b"names/"

_CONFIDENTIAL: Final = re.compile(
    rb"\.quorate/app/[^/]+/(secret$|live/certificates/|(state|timed|entries|incoming|task-(ids|waiting|claims|inputs))/)"
)
"""Matches an app's secrets, and the rows with its encoded values. Other pages show the values with secrets masked."""
_KINDS: Final = {
    PermitKind.MUTEX: "lock",
    PermitKind.SEMAPHORE: "semaphore",
    PermitKind.RWLOCK: "read-write lock",
    PermitKind.ELECTION: "election",
}


def inside(client: Client, query: Query) -> Client:
    """Return a client in the namespace that the operator has chosen."""
    return client.namespace(query["namespace"]) if query.get("namespace") else client


async def read_coordination(client: Client, query: Query) -> Document:
    """Return the sections of the page. Each has ``rows`` and ``next``, or the reason why it cannot be shown."""
    client, prefix = inside(client, query), query.get("prefix", "").encode()
    if "partitions" in query:
        name, first = query.binary("partitions"), query.integer("first") if "first" in query else 0
        return {"partitions": await _section(read_partitions(client, name, first))}
    readers: dict[str, Callable[[Client, bytes, bytes], Awaitable[Document]]] = {
        "permits": _permits, "recipes": _recipes, "services": _services,
        "keys": functools.partial(_keys, whole=query.get("whole")),
    }  # fmt: skip
    if "permit" in query:
        name, skip = query.binary("permit"), query.integer("skip") if "skip" in query else 0
        readers["permits"] = lambda *_: _one_permit(client, name, skip)
    starts = {name: query.binary(name) if name in query else b"" for name in readers}
    sections = await asyncio.gather(*(_section(read(client, prefix, starts[name])) for name, read in readers.items()))
    return dict(zip(readers, sections, strict=True))


async def has_full_lease(client: Client, name: bytes, token: int) -> bool:
    """Return whether the holder with a token is known to have a full lease."""
    core, run = client._core, client._runner.run
    permit = await run(core.backend.permit(name_of(name, core.prefix), LISTED_MAX, core.timeout))
    place = next((place for place in (() if permit is None else permit.queue) if place.token == token), None)
    session = None if place is None else await run(core.backend.session_view(place.session, core.timeout))
    return session is not None and session.full_lease


async def _section(reading: Awaitable[Document]) -> Document:
    try:
        return {"error": None, **await reading}
    except (AccessDenied, Unsupported) as error:
        return {"rows": [], "next": None, "error": str(error)}


async def _describe_permit(client: Client, name: bytes, skip: int, limit: int) -> Document | None:
    """Return a permit with some of its claims, and the number of ``more`` claims. ``name`` has the client's prefix."""
    core, run = client._core, client._runner.run
    permit = await run(core.backend.permit(name, 1, core.timeout))
    queue = await run(claims(core, name, core.timeout, limit, skip=skip))
    if permit is None or not queue:
        return None
    return {
        "name": name.removeprefix(core.prefix), "kind": _KINDS[permit.kind], "permit": permit, "claims": queue,
        "more": max(permit.holders + permit.waiters - skip - len(queue), 0),
    }  # fmt: skip


async def _permits(client: Client, prefix: bytes, start: bytes) -> Document:
    core = client._core
    first, end = range_of("", "", prefix, core.prefix)
    names = await client._runner.run(core.backend.permit_names(max(first, start), end, PAGE_ROWS + 1, core.timeout))
    rows = await asyncio.gather(*(_describe_permit(client, name, 0, CLAIMS_MAX) for name in names[:PAGE_ROWS]))
    return {"rows": [row for row in rows if row], "next": names[PAGE_ROWS] if names[PAGE_ROWS:] else None}


async def _one_permit(client: Client, name: bytes, skip: int) -> Document:
    row = await _describe_permit(client, name_of(name, client._core.prefix), skip, PAGE_CLAIMS)
    has_next = row is not None and row["more"] and skip + PAGE_CLAIMS < LISTED_MAX
    return {"rows": [] if row is None else [row], "next": skip + PAGE_CLAIMS if has_next else None}


async def _recipes(client: Client, prefix: bytes, start: bytes) -> Document:
    """See :mod:`quorate.recipes.names` for the keys."""

    async def describe(escaped: bytes, definition: bytes) -> Document:
        kind, _, parties = definition.partition(b" ")
        name, home = unquote_to_bytes(escaped), b"%b%b/%b/" % (OWN, kind, escaped)
        figures: Document = {"parties": parties.decode(errors="replace")} if parties else {}
        if kind == b"queue":
            items, marks, consumers = [await client.count(prefix=home + folder) for folder in (b"d/", b"i/", b"w/")]
            claimed = min(max(marks - items, 0), items)
            figures = {"waiting": items - claimed, "in progress": claimed, "idle consumers": consumers}
        elif kind == b"group":
            figures = {"members": await client.count(prefix=home + group_view.PREFIX)}
        elif kind == b"partitions":
            figures = {"count": figures.get("parties")}
        elif kind == b"replicated":
            figures = await describe_object(client, home)
        elif kind == b"counter":
            with contextlib.suppress(Rejected):  # another program has overwritten it
                figures = {"value": await client.counter(name).get()}
        return {"name": name, "kind": kind.replace(b"_", b" "), "figures": figures}

    first = NAMES + prefix.replace(b"%", b"%25").replace(b"/", b"%2F")
    names = await client.range(max(first, start), prefix_end(first), limit=PAGE_ROWS + 1)
    rows = await asyncio.gather(*(describe(row.key.removeprefix(NAMES), row.value) for row in names[:PAGE_ROWS]))
    return {"rows": rows, "next": names[PAGE_ROWS].key if names[PAGE_ROWS:] else None}


async def _services(client: Client, prefix: bytes, start: bytes) -> Document:
    instances = await client.services.discover(include_unavailable=True)
    by_name = {f"{instance.service} {instance}".encode(): instance for instance in instances}
    names = sorted(name for name in by_name if name.startswith(prefix) and name >= start)
    return {"rows": [by_name[name] for name in names[:PAGE_ROWS]], "next": next(iter(names[PAGE_ROWS:]), None)}


async def _keys(client: Client, prefix: bytes, start: bytes, *, whole: str | None) -> Document:
    """``whole`` is the key whose value is not shortened, in hexadecimal."""

    def show(row: KeyValue) -> bytes | None:
        if _CONFIDENTIAL.search(client._core.prefix + row.key):
            return None
        return row.value if row.key.hex() == whole else row.value[:VALUE_BYTES_MAX]

    spans = [(prefix, prefix_end(prefix))] if prefix else [(b"", OWN), (prefix_end(OWN), b"")]
    keys: list[KeyValue] = []
    for first, end in spans:
        if not end or start < end:
            keys += await client.range(max(first, start), end, limit=PAGE_ROWS + 1)
    expiries = await client._runner.run(client._core.expiries([row.key for row in keys[:PAGE_ROWS]], False, None))
    rows = [
        {
            "key": row.key, "value": show(row), "size": len(row.value), "revision": row.mod_revision,
            "session": row.session,
        }
        for row in keys[:PAGE_ROWS]
    ]  # fmt: skip
    return {"rows": rows, "expiries": expiries, "next": keys[PAGE_ROWS].key if keys[PAGE_ROWS:] else None}
