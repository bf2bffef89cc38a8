"""Indexes and their matches as JSON documents. Workers answer searches, because they know the state of a build."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from quorate.app.admin.connection import Admin, listed
from quorate.app.admin.state import Document, is_built_in_record
from quorate.app.indexes.builds import Build, Builds, lacking, read_builds
from quorate.app.indexes.client import able_workers
from quorate.app.indexes.queries import describe_progress
from quorate.app.indexes.requests import ParseQuery
from quorate.app.model.search import Count, Find, Hit, IndexNotReady, Page, Query
from quorate.app.values.json import key_fields, show
from quorate.errors import InvalidArgument

__all__ = ["Search", "ask_search", "count_matches", "find_matches", "list_indexes"]


@dataclass(frozen=True)
class Search:
    """A search as the operator typed it."""

    component: str
    index: str
    parts: Sequence[str] = ()
    since: str | None = None
    before: str | None = None
    reverse: bool = False


def _declared(admin: Admin, component: str) -> dict[str, int]:
    """Return the highest version of each index that a worker declares."""
    admin.declaration(component)
    offers = [worker.offers[component] for worker in admin.table.workers.values() if component in worker.offers]
    return dict(sorted(index for offer in offers for index in offer.indexes.items()))


async def list_indexes(admin: Admin, component: str) -> list[Document]:
    """Return the indexes of a component that workers declare or that have rows, with the progress of their builds."""
    declared = _declared(admin, component)
    builds = (await read_builds(admin.client, component))[0] or Builds(0)
    documents = []
    for name in sorted(declared.keys() | builds.indexes.keys()):
        build = builds.indexes.get(name)
        if build is None or build.version != declared.get(name, build.version):
            build = Build(declared[name], "waiting")
        if build.state == "complete":
            progress = None
        elif build.state == "removing":
            progress = f"no worker declares it; the removal of its rows has visited {builds.keys:,} keys"
        else:
            progress = describe_progress(admin.table, component, name, build.version, builds)
        documents.append({
            "component": component, "index": name, "version": build.version, "state": build.state,
            "progress": progress,
            "visited_keys": builds.keys if build.state in ("building", "removing") else None,
            "lacking_workers": lacking(admin.table, component, name, build.version),
            "misfits": [key_fields(misfit.key) | {"error": misfit.error} for misfit in build.misfits],
            "more_misfits": build.more_misfits,
        })  # fmt: skip
    return documents


async def find_matches(admin: Admin, search: Search, after: str | None, limit: int) -> Document:
    """Return a page of keys with their values. ``next`` is the cursor of the next page, or None on the last one."""
    query = await _parse(admin, search)
    query = query if after is None else query.resume(after)
    hits, unread = list[Hit](), query
    while len(hits) <= limit:
        page: Page = await ask_search(admin, Find(unread, limit + 1 - len(hits)), Page)
        hits += page.hits
        query = replace(query, build=page.build)
        if page.last is None:
            break
        unread = query.after(page.last)
    return {
        "matches": [
            key_fields(hit.key)
            | {"value": show(hit.value, has_encoded_values=is_built_in_record(hit.value)), "schema": hit.schema}
            for hit in hits[:limit]
        ],
        "next": query.after(hits[limit - 1].term + hits[limit - 1].key).to_cursor() if len(hits) > limit else None,
    }


async def count_matches(admin: Admin, search: Search) -> int:
    """Return the number of matches."""
    return int(await ask_search(admin, Count(await _parse(admin, search)), int))


async def _parse(admin: Admin, search: Search) -> Query:
    component, declared = search.component, _declared(admin, search.component)
    if search.index not in declared and any(component in worker.offers for worker in admin.table.workers.values()):
        raise InvalidArgument(f"{component} has no index {search.index!r}; its workers declare {listed(declared)}")
    for text in filter(None, (search.index, *search.parts, search.since, search.before)):
        try:
            text.encode()
        except UnicodeError:
            raise InvalidArgument(f"invalid condition {text!r}: expected text in UTF-8") from None
    whole = Query.of((component, search.index, declared.get(search.index, 0)), (), b"", b"", search.reverse)
    query: Query = await ask_search(admin, ParseQuery(whole, list(search.parts), search.since, search.before), Query)
    return query


async def ask_search(admin: Admin, request: Find | Count | ParseQuery, result: Any) -> Any:
    """Return the answer of any worker that declares the index. Raises IndexNotReady."""
    names = able_workers(admin.table, Count(request.query))
    progress, answer = await admin.ask_any(request, tuple[str, result | None], lambda worker: worker.name in names)
    if progress:
        raise IndexNotReady(progress)
    return answer
