"""Stored calls over HTTP, next to a hand-written route and Restate: `python -m bench http [--restate PROGRAM]`.

Each call is an increment with a new Idempotency-Key, and one small client sends all of them over Unix sockets. Quorate
runs three nodes, and one uvicorn process that is also the worker. Restate runs one server and one worker, as in
`python -m bench stored-state`, which says what it needs. uvicorn uses uvloop and httptools if they are installed. All
cases take turns, and each ratio is the median of the ratios of its rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib
import importlib.util
import os
import random
import subprocess
import sys
import tempfile
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Annotated, Any

from fastapi import Body, FastAPI, Header, Request
from pydantic import BaseModel

import quorate.app as q
from common.output import machine
from common.private_network import isolate_network
from common.processes import BENCH
from peers.http_client import Http, when_ready
from peers.stored_state import CALLERS, Case, print_row, rate
from quorate.app.http import router
from quorate.testing import ProcessCluster

TIMEOUT = 60.0
LOADS = {"one caller": 1, f"{CALLERS} callers": CALLERS}
BODIES = {"add": '{"amount": 1}', "add_item": '{"item": {"sku": "lamp", "count": 1}}'}
RATIOS = [("router", "by hand"), ("router with a model", "by hand with a model"), ("router", "Restate")]

app = q.App("increments")


class Item(BaseModel):
    sku: str
    count: int


@app.sharded(slots=64)
class Counter(q.Component[str]):
    @q.call(idempotent=True)
    async def add(self, amount: int) -> int:
        total = await self.state.get(int, default=0) + amount
        await self.state.put(total)
        return total

    @q.call(idempotent=True)
    async def add_item(self, item: Item) -> int:
        return await self.add(item.count)


@contextlib.asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    async with app.run():
        yield


async def authorize(request: Request, call: q.HttpCall) -> q.Allow:
    return q.Allow("anna")


async def by_hand(key: str, amount: Annotated[int, Body(embed=True)], idempotency_key: Annotated[str, Header()]) -> int:
    return await Counter.at(key, timeout=TIMEOUT, idempotency_key=idempotency_key).add(amount)


async def item_by_hand(
    key: str, item: Annotated[Item, Body(embed=True)], idempotency_key: Annotated[str, Header()]
) -> int:
    return await Counter.at(key, timeout=TIMEOUT, idempotency_key=idempotency_key).add_item(item)


api = FastAPI(lifespan=lifespan)
api.post("/hand/Counter/{key}/add")(by_hand)  # first, so that these have the faster look-up
api.post("/hand/Counter/{key}/add_item")(item_by_hand)
api.include_router(
    router(app, expose=[Counter.add, Counter.add_item], authorize=authorize, timeout=TIMEOUT), prefix="/router"
)


async def measure(options: argparse.Namespace) -> list[dict[str, float]]:
    async with contextlib.AsyncExitStack() as stack:
        cluster = stack.enter_context(ProcessCluster(3))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        command = f"-m uvicorn peers.http_routes:api --uds={folder}/web --log-level=warning --timeout-keep-alive=600"
        server = subprocess.Popen(
            [sys.executable, *command.split()], cwd=BENCH, env=os.environ | {"QUORATE_URL": cluster.url}
        )
        stack.callback(stack.enter_context(server).terminate)
        client = Http(folder / "web")

        def poster(prefix: str, method: str) -> Callable[[str], Awaitable[Any]]:
            return lambda key: client.post(
                f"/{prefix}/Counter/{prefix}{method}{key}/{method}",
                f"idempotency-key: {uuid.uuid4()}\r\ncontent-type: application/json",
                BODIES[method],
            )

        systems = {"router": poster("router", "add"), "by hand": poster("hand", "add")}
        systems |= {
            "router with a model": poster("router", "add_item"),
            "by hand with a model": poster("hand", "add_item"),
        }
        await when_ready(lambda: systems["router"]("first"))
        if options.restate:
            serve = importlib.import_module("peers.restate_counter").serve  # needs the SDK of Restate
            systems["Restate"] = await stack.enter_async_context(serve(options.restate, "granian", folder))

        def case(increment: Callable[[str], Awaitable[Any]], callers: int) -> Case:
            return Case(callers, lambda number: increment(str(number)))

        cases = [(f"{name}, {load}", case(systems[name], LOADS[load])) for load in LOADS for name in systems]
        rounds, order = [], random.Random(1)
        for seconds in [0.1] + [options.seconds] * options.rounds:  # the first round warms up
            rounds += [{name: await rate(case, seconds) for name, case in cases}]
            order.shuffle(cases)  # a case may leave work behind for the next one
        return rounds[1:]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--restate", metavar="PROGRAM", help="the absolute path of restate-server, or its name on PATH")
    parser.add_argument("--rounds", type=int, default=16)
    parser.add_argument("--seconds", type=float, default=0.5, help="length of each measurement")
    options = parser.parse_args()
    if options.restate:
        isolate_network()  # Restate looks for updates even without telemetry
    helpers = [name for name in ("uvloop", "httptools") if importlib.util.find_spec(name)]
    print(f"{machine()}, uvicorn with {' and '.join(helpers) or 'h11'}\n")
    run = importlib.import_module("uvloop").run if "uvloop" in helpers else asyncio.run
    rounds = run(measure(options))
    print("| stored calls a second, and their ratios | median | range |\n|---|---:|---:|")
    for name in sorted(rounds[0]):
        print_row(name, [rates[name] for rates in rounds], ",.0f")
    for name, other in RATIOS if options.restate else RATIOS[:-1]:
        for load in LOADS:
            ratios = [rates[f"{name}, {load}"] / rates[f"{other}, {load}"] for rates in rounds]
            print_row(f"{name} / {other}, {load}", ratios, ".2f")
