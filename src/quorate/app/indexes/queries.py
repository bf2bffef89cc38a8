"""Answers searches from the store, without activating keys.

A page is valid only if the store still has the seal of a build that was complete before the page was read. A worker
that cannot keep an index up to date removes the seal before it writes, and a restored database has an older one.
"""

from __future__ import annotations

import asyncio
import contextlib
import dis
import itertools
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, final
from urllib.parse import unquote

import msgspec

from quorate.aio import Client
from quorate.app.core._core import slot_of
from quorate.app.core.records.head import Head, decode_head
from quorate.app.indexes.builds import Builds, lacking, read_builds, write_builds
from quorate.app.indexes.requests import ParseQuery
from quorate.app.model.definition import Definition
from quorate.app.model.search import (
    PAGE_ROWS,
    Count,
    Find,
    Hit,
    IndexNotReady,
    KeyPage,
    ListKeys,
    Page,
    Query,
    SearchRequest,
    index_prefix,
)
from quorate.app.placement.table import Table
from quorate.app.state.store import Address, IndexRange, IndexStore, Match, StateStore
from quorate.app.values.terms import END, FAMILIES, encode_part, parse_part, split_parts
from quorate.client.keys import prefix_end
from quorate.errors import InvalidArgument, Unsupported

__all__ = ["QueryServer", "describe_progress"]


FIRST_KEYS: Final = 16
"""A prefix often has few keys, and a store may have to read the value of each key that it lists."""
PAGE_BYTES: Final = 1 << 20


@final
class QueryServer:
    """The searches of one worker."""

    def __init__(self, client: Client, table: Table, store: StateStore, definitions: Mapping[str, Definition]) -> None:
        self._client = client
        self._definitions = definitions
        self._table = table
        self._store = store
        self._index_store = store if isinstance(store, IndexStore) else None
        self._complete: dict[tuple[str, str, int], str] = {}
        """The last build of each index that was seen complete."""
        self._shapes: set[tuple[str, str, int, bytes]] = set()
        """The families of conditions that a row of an index was seen to have."""

    async def serve(self, request: SearchRequest | ParseQuery) -> tuple[str, Any]:
        """Return ``("", answer)``, or ``(progress, None)`` if the index is not complete."""
        try:
            match request:
                case Find(query, limit):
                    return "", await self._find(query, min(max(limit, 1), PAGE_ROWS))
                case Count(query):
                    await self._check_bounds(query)
                    rows = _range(query, query.start, query.end)
                    count, _ = await self._sealed(query, lambda store: store.count(rows))
                    if not count:
                        await self._check_shape(query)
                    return "", count
                case ListKeys():
                    return "", await self._keys(request)
                case ParseQuery():
                    return "", await self._parse(request)
        except IndexNotReady as error:
            return str(error), None

    async def _find(self, query: Query, limit: int) -> Page:
        if query.family and not query.build:
            await self._check_bounds(query)
        rows, skip = _range(query, query.start, query.end), len(index_prefix(query.index, query.version))
        matches, build = await self._sealed(query, lambda store: store.search(rows, limit, query.reverse))
        if not (matches or query.build):
            await self._check_shape(query)
        prefix, hits, size, last = rows.start[:skip], dict[bytes, Hit](), 0, None
        for number, match in enumerate(matches, 1):
            head = _decode(query.component, match.key, match.head)
            # The key may have changed since its row was read. In that case its current row applies.
            name = next((name for name in head.indexed if name.startswith(prefix)), None)
            if head.value and name is not None and rows.start <= name + match.key < rows.end:
                hits[name[skip:] + match.key] = Hit(name[skip:], match.key, head.schema, head.value[0])
                size += len(head.value[0])
            if number == limit or size >= PAGE_BYTES:
                last = match.name[skip:] + match.key
                break
        positions = sorted(hits, reverse=query.reverse)
        if last is not None:  # a key that has moved beyond this page is on a later one
            positions = [at for at in positions if (at >= last if query.reverse else at <= last)]
        return Page([hits[at] for at in positions], build, last)

    async def _sealed[T](self, query: Query, read: Callable[[IndexStore], Awaitable[tuple[T, bytes]]]) -> tuple[T, str]:
        """Return the result of ``read`` on a complete index, and the id of its build."""
        if self._index_store is None:
            raise Unsupported(
                f"the store {type(self._store).__name__} cannot search {query.component}.{query.index}: give it the "
                "methods of q.IndexStore"
            )
        index = (query.component, query.index, query.version)
        build = self._complete.get(index) or await self._look_up(query, "")
        while True:
            result, seal = await read(self._index_store)
            if seal == build.encode():
                break
            self._complete.pop(index, None)
            build = await self._look_up(query, build)
        self._complete[index] = build
        if query.build not in ("", build):
            raise InvalidArgument(
                f"the index {query.component}.{query.index} was built again since this search began: start again "
                "without its cursor"
            )
        return result, build

    async def _look_up(self, query: Query, unsealed: str) -> str:
        """Return the complete build of an index. The build ``unsealed`` has lost its seal, and is invalidated."""
        while True:
            builds, revision = await read_builds(self._client, query.component)
            build = None if builds is None else builds.select("complete").get(query.index)
            if builds is None or build is None or build.version != query.version:
                if reason := self._table.explain_no_host(query.component):
                    raise IndexNotReady(f"{query.component} cannot be searched yet: {reason}")
                progress = describe_progress(self._table, query.component, query.index, query.version, builds)
                raise IndexNotReady(f"the index {query.component}.{query.index} is not complete: {progress}")
            if build.id != unsealed:
                return build.id
            await write_builds(self._client, query.component, builds.without([query.index]), revision)

    async def _first(self, query: Query, start: bytes, end: bytes) -> Match | None:
        matches, _ = await self._sealed(query, lambda store: store.search(_range(query, start, end), 1, False))
        return matches[0] if matches else None

    async def _family(self, query: Query, parts: bytes, low: bytes, high: bytes) -> bytes:
        """Return the first family after ``parts`` with ``low <= family < high``, or empty bytes."""
        match = await self._first(query, parts + low, parts + high)
        return b"" if match is None else match.name[len(index_prefix(query.index, query.version) + parts) :][:1]

    async def _check_bounds(self, query: Query) -> None:
        """Raise InvalidArgument if some rows cannot be compared with the bounds, and so would be silently omitted."""
        family = query.family
        for low, high in ((prefix_end(END), family), (prefix_end(family), b"\xff")) if family else ():
            if other := await self._family(query, query.parts, low, high):
                raise InvalidArgument(
                    f"since= or before= is {FAMILIES[family]}, and {query.component}.{query.index} has "
                    f"{FAMILIES[other]} in that place: pass that type, and let the index's function return only one"
                )

    async def _shapes_after(self, query: Query, parts: bytes, limit: int) -> list[bytes]:
        """Return the families of all parts, for each of the first rows that begin with some bytes."""
        rows, skip = _range(query, parts, parts + b"\xff"), len(index_prefix(query.index, query.version))
        matches, _ = await self._sealed(query, lambda store: store.search(rows, limit, False))
        return [_families(split_parts(match.name[skip:])) for match in matches]

    async def _check_shape(self, query: Query) -> None:
        """Raise InvalidArgument if a search may have missed rows because of the number or the types of its conditions.

        An index declares no types, and the type of a part may depend on the parts before it. So this looks at the rows
        that meet most of the conditions, and refuses the next condition only if no row is seen to have its type.
        """
        parts = split_parts(query.parts)
        shape = _families(parts) + query.family
        if (known := (query.component, query.index, query.version, shape)) in self._shapes:
            return
        for met in reversed(range(len(shape))):
            if nearest := await self._shapes_after(query, b"".join(parts[:met]), 1):
                break
        else:  # there are no conditions, or no rows
            return
        wanted = shape[: met + 1]
        if not nearest[0].startswith(wanted):
            family = await self._family(query, b"".join(parts[:met]), prefix_end(END), b"\xff")
            if not family and len(wanted) <= self._longest_result(query):  # the part is optional
                return
            returned = nearest[0]
            prefixes = [b"".join(parts[:count]) + shape[count : count + 1] for count in reversed(range(met + 1))]
            if family:
                returned = (*await self._shapes_after(query, b"".join(parts[:met]) + family, 1), returned)[0]
            for limit, prefix in itertools.product((1, PAGE_ROWS), (*prefixes, b"")):
                if nearest := [one for one in await self._shapes_after(query, prefix, limit) if one.startswith(wanted)]:
                    break
            else:
                raise InvalidArgument(
                    f"the conditions for {query.component}.{query.index} are {_describe(shape)}, but its function "
                    f"returns {_describe(returned)}, so nothing can match: pass values of those types, in that order"
                )
        if nearest[0].startswith(shape):
            self._shapes.add(known)

    def _longest_result(self, query: Query) -> int:
        """Return the length of the longest tuple that is written out in the function of an index."""
        definition = self._definitions.get(query.component)
        index = None if definition is None else definition.indexes.get(query.index)
        code = None if index is None else getattr(index.function, "__code__", None)
        steps = () if code is None else dis.get_instructions(code)
        return max((step.arg or 0 for step in steps if step.opname == "BUILD_TUPLE"), default=0)

    async def _parse(self, request: ParseQuery) -> Query:
        query, parts = request.query, list[bytes]()
        for text in request.parts:
            parts.append(await self._parse_part(query, b"".join(parts), text))
        since, before = [
            b"" if text is None else await self._parse_part(query, b"".join(parts), text)
            for text in (request.since, request.before)
        ]
        return Query.of((query.component, query.index, query.version), parts, since, before, query.reverse)

    async def _parse_part(self, query: Query, parts: bytes, text: str) -> bytes:
        """Parse a string as the type that follows ``parts`` in the index."""
        family = await self._family(query, parts, prefix_end(END), b"\xff") or b"s"
        try:
            part = parse_part(text, family)
        except ValueError as error:
            raise InvalidArgument(f"invalid condition {text!r} for {query.component}.{query.index}: {error}") from None
        with contextlib.suppress(ValueError):  # the float 0.1 is not the decimal 0.1
            nearest = encode_part(float(text)) if family == b"n" and not text.lstrip("-").isdigit() else part
            if nearest != part and await self._first(query, parts + nearest, prefix_end(parts + nearest)):
                return nearest
        return part

    async def _keys(self, request: ListKeys) -> KeyPage:
        limit = FIRST_KEYS if request.prefix and request.start == request.prefix else PAGE_ROWS
        keys = await self._store.keys(request.component, request.start, limit)
        keys = [key for key in keys if key.startswith(request.prefix)]
        slots = self._table.declarations[request.component].slots
        flags = await asyncio.gather(
            *(self._has_state(Address(request.component, slot_of(key, slots), key)) for key in keys)
        )
        next = keys[-1] + b"\0" if len(keys) == limit else None
        return KeyPage([key for key, has_state in zip(keys, flags, strict=True) if has_state], next)

    async def _has_state(self, address: Address) -> bool:
        head = _decode(address.component, address.key, (await self._store.load(address))[1])
        start = b""
        while not head.value and head.generations:  # skips from map to map, and over the items that wait for a sweep
            entries = await self._store.scan(address, "item", start, b"\xff", 1)
            if not entries:
                break
            quoted = entries[0].name.partition(b"/")[0]
            live = b"%b/%d/" % (quoted, head.generation(unquote(quoted.decode())))
            if entries[0].name.startswith(live):
                return True
            start = live if entries[0].name < live else prefix_end(quoted + b"/")
        return bool(head.value)


def describe_progress(table: Table, component: str, index: str, version: int, builds: Builds | None) -> str:
    """Return why an index is not complete."""
    build = None if builds is None else builds.select("building").get(index)
    if names := lacking(table, component, index, version):
        return f"its build waits until all workers declare version {version}; upgrade or stop {', '.join(names)}"
    if len({offer.index_codes.get(index) for name, offer in table.offers() if name == component}) > 1:
        return "its build waits until all workers have the same code for its function; upgrade or stop the others"
    if reason := table.explain_no_host(component):
        return reason
    if builds is None or build is None:
        return "its build is about to start; try again"
    text = f"its build has visited {builds.keys:,} keys"
    if not build.misfits:
        return f"{text}; try again later"
    first, others = build.misfits[0], len(build.misfits) + build.more_misfits - 1
    text += f", and cannot index {first.shown} ({first.error})" + (f" and {others:,} more" if others else "")
    return f"{text}; write or delete each such value, or correct the function"


def _families(parts: list[bytes]) -> bytes:
    return bytes(part[0] for part in parts)


def _describe(shape: bytes) -> str:
    return f"({', '.join(FAMILIES[bytes([family])] for family in shape)})"


def _range(query: Query, start: bytes, end: bytes) -> IndexRange:
    prefix = index_prefix(query.index, query.version)
    return IndexRange(query.component, query.index, prefix + start, prefix + max(start, end))


def _decode(component: str, key: bytes, data: bytes) -> Head:
    try:
        return decode_head(data)
    except msgspec.DecodeError as error:
        raise Unsupported(
            f"the stored state of {component} {key!r} cannot be read: {error}; upgrade this worker, or restore a backup"
        ) from None
