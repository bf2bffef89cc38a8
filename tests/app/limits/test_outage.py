"""Limits and outputs keep their promises while the store refuses commits or loses their answers."""

import asyncio
import os
import random

import pytest

import quorate.app as q
from quorate.errors import ConnectionLost, NoQuorum
from quorate.testing import run_app

pytestmark = pytest.mark.portable

RUNS, ITEMS, RATE = 6, 4, 5


@pytest.mark.parametrize("seed", range(2))
def test_no_permit_or_item_is_lost_or_doubled_when_commits_fail(seed):
    app, times, throws, dice = q.App("mail"), [], [], random.Random(seed)
    smtp = app.limit("smtp", concurrency=2, rate=q.Rate(RATE, per=10))
    campaigns = app.limit("campaigns", concurrency=2)

    @app.workflow(slots=2, limit=campaigns)
    class Campaign(q.Workflow[int, None]):
        sent = q.Output(int)

        async def run(self, count: int) -> None:
            await self.sent.emit(-1)
            await q.map(self.mail, range(count), window=3)
            await self.sent.emit(count)

        @q.step(limit=smtp)
        async def mail(self, number: int) -> None:
            times.append(q.now().timestamp())
            await self.sent.emit(number)

    async def read(run):
        items = {}
        async for number, item in run.events(Campaign.sent):
            if isinstance(item, q.Retried):
                items = {at: kept for at, kept in items.items() if at not in item.numbers}
            else:
                items[number] = item
        return sorted(items.values())

    async def main():
        async with run_app(app, store=os.environ.get("QUORATE_APP_STORE", "cluster")) as rig:
            store, runs = rig.running.store, [Campaign.at(str(number)) for number in range(RUNS)]
            commit = store.commit

            async def commit_badly(changes):
                throws.append(throw := dice.random())
                if throw < 0.06:
                    raise NoQuorum("the test refuses this commit")
                version = await commit(changes)
                if throw < 0.12:
                    raise ConnectionLost("the test loses this answer")
                return version

            for run in runs:
                await run.start(ITEMS, after=1)
            readers = [asyncio.ensure_future(read(run)) for run in runs]
            store.commit = lambda changes: asyncio.ensure_future(commit_badly(changes))
            await rig.clock.advance(100)
            store.commit = commit
            await rig.clock.advance(1000)
            assert [(await run.status()).status for run in runs] == ["completed"] * RUNS
            assert await asyncio.gather(*readers) == [list(range(-1, ITEMS + 1))] * RUNS
            for limit in (smtp, campaigns):
                status = await limit.status()
                assert (status.holders, status.lanes) == ((), ())

    asyncio.run(main())
    assert sum(throw < 0.12 for throw in throws) >= 5
    assert min(later - time for time, later in zip(times, times[RATE:], strict=False)) >= 10
