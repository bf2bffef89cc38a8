"""``self.state.map``: entries that are read and written one by one."""

from __future__ import annotations

import pytest

import quorate.app as q
from app.support.fault_rig import Counter, rigged, until
from quorate import CallFailed


def declare(rig, idempotent=True, **options):
    @rig.app.sharded(slots=1, **options)
    class Shelf(Counter):
        @q.call(idempotent=idempotent)
        async def edit(
            self, changes: dict[str, int | None], clear: bool = False, fails: bool = False, map: str = "books"
        ) -> list[tuple[str, int]]:
            books = self.state.map(map, int)
            if clear:
                await books.clear()
            for name, count in changes.items():
                await (books.delete(name) if count is None else books.put(name, count))
                assert await books.get(name, default=None) == count
            if fails:
                raise ValueError
            return await self.items(map=map)

        @q.call(idempotent=idempotent)
        async def fill(self, start: int, end: int) -> None:
            for number in range(start, end):
                await self.state.map("books", int).put(f"{number:04}", number)

        @q.read
        async def items(self, prefix: str = "", map: str = "books") -> list[tuple[str, int]]:
            return [item async for item in self.state.map(map, int).items(prefix=prefix)]

    return Shelf


@pytest.mark.parametrize("options", [{}, {"idempotent": False}, {"pipeline": True}], ids=str)
@rigged
async def test_map_behaves_like_a_sorted_dict(rig, options):
    shelves = declare(rig, **options)
    await rig.start()
    shelf = shelves.at("a")
    assert await shelf.edit({"b": 2, "ab": 1, "c": 3}) == [("ab", 1), ("b", 2), ("c", 3)]
    assert await shelf.edit({"b": None, "a": 0, "c": 4, "missing": None}) == [("a", 0), ("ab", 1), ("c", 4)]
    assert await shelf.items("a") == [("a", 0), ("ab", 1)]
    assert await shelf.edit({"c": 5}, clear=True) == await shelf.items() == [("c", 5)]


@rigged
async def test_names_of_keys_maps_and_entries_stay_data(rig):
    shelves = declare(rig)
    names = sorted(["a", "a/", "a/item", "a\0", "a%2F", "'\"", "é", "\U0010ffff"])
    places = list(enumerate((key, map) for key in names for map in names))
    await rig.start()
    for number, (key, map) in places:
        await shelves.at(key).edit(dict.fromkeys(["", *names], number), clear=True, map=map)
    await rig.start()
    for number, (key, map) in places:
        assert await shelves.at(key).items(map=map) == [(name, number) for name in ["", *names]]


@rigged
async def test_clear_is_undone_when_its_call_raises(rig):
    shelves = declare(rig)
    await rig.start()
    await shelves.at("a").edit({"old": 1})
    with pytest.raises(CallFailed):
        await shelves.at("a").edit({"new": 2}, clear=True, fails=True)
    assert await shelves.at("a").items() == [("old", 1)]


@rigged
async def test_large_map_is_paged_written_by_entry_and_swept(rig):
    shelves = declare(rig)
    await rig.start(tapped=True)
    shelf = shelves.at("a")
    for start in range(0, 1200, 50):
        await shelf.fill(start, start + 50)
    await shelf.fill(1200, 1201)
    assert len(rig.store.commits[-1].entries) == 1
    assert len(rig.store.commits[-1].head) < 200
    items = await shelf.edit({"0000": None, "1100": -1})
    assert items == [(f"{number:04}", -1 if number == 1100 else number) for number in range(1, 1201)]

    rig.store.commits.clear()
    await shelf.edit({"0007": 0}, clear=True)
    assert len(rig.store.commits[0].entries) <= 3
    await rig.restart_after(3600)
    await until(lambda: rig.count_rows("entries", "timed"), 1)
    assert await shelves.at("a").items() == [("0007", 0)]


@rigged
async def test_page_of_items_may_be_larger_than_a_reply_of_the_store(rig):
    @rig.app.sharded(slots=1)
    class Album(Counter):
        @q.call
        async def fill(self) -> int:
            photos = self.state.map("photos", bytes)
            for number in range(30):
                await photos.put(str(number), bytes(500_000))
            return len([name async for name, _ in photos.items()])

    await rig.start()
    assert await Album.at("a").fill() == 30
