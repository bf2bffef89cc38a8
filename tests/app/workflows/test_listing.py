"""``app.runs()`` with ``reverse=``, ``limit=`` and ``cursor=``."""

import asyncio
import contextlib

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from quorate import InvalidArgument
from quorate.testing import run_app

IDS = ["f", "b", "g", "a", "e", "c", "d"]
"""In the order of their starts. Every other one is in the group "x"."""


@contextlib.asynccontextmanager
async def started_runs(*, has_group_index=False):
    app = q.App("post")

    @app.workflow(slots=4, limit=app.limit("vans", concurrency=100) if has_group_index else None)
    class Parcel(q.Workflow[None, None]):
        async def run(self, _: None) -> None:
            await self.sleep(3600)

    async with run_app(app) as rig:
        for number, id in enumerate(IDS):
            await Parcel.at(id, timeout=PATIENCE).start(None, group="xy"[number % 2])
            await rig.clock.advance(1)
        yield app, Parcel


@pytest.mark.parametrize("has_group_index", [False, True])
@in_event_loop
async def test_pages_have_each_run_once_in_either_direction(has_group_index):
    async with started_runs(has_group_index=has_group_index) as (app, Parcel):
        for conditions, ids in [({}, IDS), ({"status": "running"}, IDS), ({"group": "x"}, IDS[::2])]:
            for reverse, expected in [(False, ids), (True, ids[::-1])]:
                pages, cursor = [], None
                while not pages or pages[-1]:
                    listing = app.runs(Parcel, **conditions, reverse=reverse, limit=3, cursor=cursor)
                    pages.append([status.id async for status in listing])
                    cursor = listing.cursor
                assert pages == [*(expected[start : start + 3] for start in range(0, len(ids), 3)), []]
            assert [status async for status in app.runs(Parcel, **conditions, limit=0)] == []


@in_event_loop
async def test_cursor_continues_a_listing_that_was_left_early():
    async with started_runs() as (app, Parcel):
        listing = app.runs(Parcel, group="y")
        assert (await anext(listing)).id == "b"
        await listing.aclose()
        assert [status async for status in listing] == []
        assert [status.id async for status in app.runs(Parcel, group="y", cursor=listing.cursor)] == ["a", "c"]


@in_event_loop
async def test_invalid_options_are_refused_at_the_call():
    async with started_runs() as (app, Parcel):
        for limit in (-1, True, "3"):
            with pytest.raises(InvalidArgument, match="invalid limit="):
                app.runs(Parcel, group="x", limit=limit)
        with pytest.raises(InvalidArgument, match="invalid cursor"):
            app.runs(Parcel, cursor="page 2")
        with pytest.raises(InvalidArgument, match="belongs to another search"):
            app.runs(Parcel, status="failed", cursor=app.runs(Parcel, status="running").cursor)


@in_event_loop
async def test_program_without_an_event_loop_reads_pages(url):
    app = q.App("post")

    @app.workflow(slots=1)
    class Parcel(q.Workflow[None, None]):
        async def run(self, _: None) -> None:
            await self.sleep(3600)

    def read_pages():
        with app.connect_sync(url) as sync:
            first = app.runs(Parcel, reverse=True, limit=2)
            pages = [first, app.runs(Parcel, reverse=True, limit=1)]
            ids = [[status.id for status in sync.iterate(page)] for page in pages]
            return [*ids, [status.id for status in sync.iterate(app.runs(Parcel, cursor=first.cursor))]]

    async with app.run(url, ttl=PATIENCE):
        for id in "abc":
            await Parcel.at(id, timeout=PATIENCE).start(None)
        assert await asyncio.to_thread(read_pages) == [["c", "b"], ["c"], ["a"]]
