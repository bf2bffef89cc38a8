"""The load of a scene, which runs in a container: writes, two rivals for a lock, bids, and a lock that is always held.

For each line of input, it waits until every part has made progress, reads everything back, and prints what was
acknowledged. Its argument is such a line, from which it continues. A call may fail, but a lost write or lock ends it.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

from auction import Auction, Bid, BidTooLow, app

import quorate
import quorate.aio

LOTS = [f"lot-{number}" for number in range(4)]


def fail(reason: str) -> None:
    print(json.dumps({"problem": reason}), flush=True)
    os._exit(1)


class Checker:
    def __init__(self, client: quorate.aio.Client, acknowledged: dict[str, int]) -> None:
        self.client = client
        self.acknowledged = Counter(acknowledged)
        self.errors: Counter[str] = Counter()
        self.longest_pause = 0.0
        self.guard = client.lock("guard", timeout=120, on_lost=lambda reason: fail(f"lost the lock: {reason}"))
        self.fence = ("guard", 0)
        self.is_turn_taken = False

    async def write(self) -> None:
        number = self.acknowledged["writes"]
        await self.client.put(f"load/{number:08}", b"%d" % number, if_fence=self.fence)
        self.acknowledged["writes"] += 1

    async def take_turn(self, client: quorate.aio.Client) -> None:
        async with client.lock("turn") as lock:
            assert not self.is_turn_taken, "a lock has two holders"
            assert lock.token > self.acknowledged["token"], "a token was issued twice"
            self.is_turn_taken, self.acknowledged["token"] = True, lock.token
            try:
                stored = await client.get("turns")
                turns = int(stored.value) if stored else 0
                assert turns >= self.acknowledged["turns"], "the previous holder's write is lost"
                await client.put("turns", b"%d" % (turns + 1), if_fence=("turn", lock.token))
                self.acknowledged["turns"] = turns + 1
            finally:
                self.is_turn_taken = False

    async def bid(self, name: str) -> None:
        best = (await Auction.at(name).show()).best
        cents = best.cents if best else 0
        assert cents >= self.acknowledged[name], f"a bid for {name} is lost"
        await Auction.at(name).bid(Bid(bidder="ben", cents=cents + 1))
        self.acknowledged[name] = cents + 1

    async def repeat(self, step: Callable[[], Awaitable[None]], pause: float) -> None:
        succeeded_at = time.monotonic()
        while True:
            try:
                await step()
                self.longest_pause = max(self.longest_pause, time.monotonic() - succeeded_at)
                succeeded_at = time.monotonic()
            except quorate.SessionLost, quorate.Rejected:
                fail(traceback.format_exc())
            except (quorate.QuorateError, TimeoutError, BidTooLow) as error:  # a bid that timed out may arrive late
                self.errors[type(error).__name__] += 1
            except Exception:
                fail(traceback.format_exc())
            await asyncio.sleep(pause)

    async def audit(self) -> dict[str, object]:
        before = self.acknowledged.copy()
        # Of two steps, one began after the audit was asked for.
        while any(self.acknowledged[part] < before[part] + 2 for part in ("writes", "turns", *LOTS)):
            await asyncio.sleep(0.1)
        acknowledged = self.acknowledged.copy()
        stored = {int(row.value) for row in await self.client.range(prefix="load/", timeout=60)}
        if lost := set(range(acknowledged["writes"])) - stored:
            fail(f"{len(lost)} acknowledged writes are lost, from {min(lost)} on")
        return {"acknowledged": acknowledged, "errors": self.errors, "longest_pause": self.longest_pause}


async def main() -> None:
    async with quorate.aio.connect() as client, quorate.aio.connect() as rival:
        await client.wait_ready(timeout=120)
        checker = Checker(client, json.loads(sys.argv[1]))
        async with app.connect(), checker.guard:
            checker.fence = ("guard", checker.guard.token)
            steps = [partial(checker.take_turn, client), partial(checker.take_turn, rival)]
            steps += [partial(checker.bid, name) for name in LOTS]
            load = asyncio.gather(checker.repeat(checker.write, 0.1), *(checker.repeat(step, 0.4) for step in steps))
            while await asyncio.to_thread(sys.stdin.readline):
                print(json.dumps(await checker.audit()), flush=True)
            load.cancel()
            os._exit(0)  # the cluster may be gone


if __name__ == "__main__":
    asyncio.run(main())
