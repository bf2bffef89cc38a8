"""``items()``, ``keys()`` and ``values()`` of maps agree with a sorted dict."""

import itertools
from collections.abc import AsyncGenerator

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.stored_rows import database, on_every_store, store
from quorate import CallFailed
from quorate.app.state import maps
from quorate.testing import run_app

__all__ = ["database", "store"]

STORED = ["", "a", "a\0", "a%", "a/b", "ab", "b", "b'", "ba", "é", "日本", "\U0001f600"]
app = q.App("listings")


@app.sharded(slots=1)
class Shelf(q.Component[str]):
    @q.call(idempotent=True)
    async def fill(self) -> None:
        for key in STORED:
            await self.state.map("books", int).put(key, len(key))
            await self.state.map("books2", int).put(key, -1)

    @q.call(idempotent=True)
    async def compare(self, deleted: list[str], added: list[str]) -> None:
        books, expected = self.state.map("books", int), sorted({*STORED, *added} - {*deleted})
        for key in deleted:
            await books.delete(key)
        for key in added:
            await books.put(key, len(key))
        cases = itertools.product(("", "a"), (None, "", "a/b", "az", "日本"), (False, True), (None, 0, 1, 4))
        for prefix, after, reverse, limit in cases:
            keys = [key for key in sorted(expected, reverse=reverse) if key.startswith(prefix)]
            keys = [key for key in keys if after is None or (key < after if reverse else key > after)][:limit]
            items = [item async for item in books.items(prefix, after=after, reverse=reverse, limit=limit)]
            assert items == [(key, len(key)) for key in keys], (prefix, after, reverse, limit)
        assert [key async for key in books.keys()] == expected  # noqa: SIM118
        assert [value async for value in books.values(reverse=True)] == [len(key) for key in reversed(expected)]

    @q.read
    def last(self, limit: int) -> tuple[list[str], list[int], dict[str, int]]:
        books = self.state.map("books", int)
        return list(books.keys("b", reverse=True, limit=limit)), list(books.values("b")), dict(books.items("ba"))

    @q.read
    async def forgets_async(self) -> list[str]:
        return list(self.state.map("books", int).keys())


@on_every_store
@in_event_loop
async def test_listings_follow_their_options_across_pages_and_unsaved_writes(store, monkeypatch):
    monkeypatch.setattr(maps, "PAGE_ITEMS", 3)
    async with run_app(app, store=store):
        await Shelf.at("a").fill()
        await Shelf.at("a").compare([], [])
        await Shelf.at("a").compare(["", "a", "a\0", "ab", "\U0001f600"], ["a/a", "aa", "z"])


@in_event_loop
async def test_plain_methods_iterate_with_for_and_mistakes_are_explained():
    async with run_app(app):
        await Shelf.at("a").fill()
        assert await Shelf.at("a").last(2) == (["ba", "b'"], [1, 2, 2], {"ba": 2})
        with pytest.raises(CallFailed, match="invalid limit=-1"):
            await Shelf.at("a").last(-1)
        with pytest.raises(CallFailed, match="async for"):
            await Shelf.at("a").forgets_async()


@in_event_loop
async def test_listing_has_the_methods_of_an_async_generator():
    other = q.App("generators")

    @other.sharded(slots=1)
    class Library(q.Component[str]):
        @q.call
        async def look(self) -> None:
            books = self.state.map("books", int)
            for name in "abc":
                await books.put(name, 1)
            items = books.items()
            assert isinstance(items, AsyncGenerator)
            assert [await items.asend(None), await items.asend(None)] == [("a", 1), ("b", 1)]
            with pytest.raises(KeyError):
                await items.athrow(KeyError)
            with pytest.raises(StopAsyncIteration):
                await items.asend(None)

    async with run_app(other):
        await Library.at("a", timeout=60).look()
