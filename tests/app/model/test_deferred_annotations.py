"""An annotation that Quorate does not need may exist only for type checkers.

Such programs do without ``from __future__ import annotations``.
"""

import sys
import types

import pytest
import sqlalchemy

from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from quorate import CallFailed, ConfigError
from quorate.app.http import router
from quorate.testing import explore, run_app

HEADER = """
import sqlite3, typing
import quorate.app as q

app, seen = q.App("shop"), []

@app.task
def ping() -> None: ...

async def use(rig):
    await ping.execute()
"""
UNRESOLVABLE = {"not imported": "Pool", "circular import": "sqlite3.Pool", "generic in stubs": "sqlite3.Cursor[int]"}
GENERIC_FUNCTION = """
def work[T](items: list[T], pool: HINT = q.resource()) -> T:
    seen.append(pool)
    return items[0]
"""
PROGRAMS = {
    "task": """
@app.task
def work(tags: list[str] = None, pool: HINT = q.resource()) -> None:
    seen.append(pool)

async def use(rig):
    await work.execute()
""",
    "generic task": f"""{GENERIC_FUNCTION}
work = app.task(work)

async def use(rig):
    assert await work.execute([7]) == 7
""",
    "component": """
@app.sharded(slots=1)
class Cart(q.Component[str]):
    pool: HINT

    def __init__(self, cache: HINT = None) -> None: ...

    @q.call
    def add(self: Cart, count: int = ...) -> None:
        seen.append(self.pool)

async def use(rig):
    await Cart.at("anna").add()
""",
    "workflow": """
shop = app.database("shop")

@app.workflow(slots=1)
class Flow(q.Workflow[str, None]):
    pool: HINT

    @q.step(transaction=shop)
    def book(self, connection: HINT, name: DefinedLater, cents: int = ...) -> None:
        seen.append(name)

    async def run(self, name: HINT) -> None:
        await self.book(name)

DefinedLater = str

async def use(rig):
    await Flow.at("one").execute("the pool")
""",
    "error": """
class Base(Exception):
    __annotations__ = {"code": "int"}  # as in a module that has the import from __future__

@app.error
class Refused(Base):
    pool: HINT

@app.task
def work() -> None:
    raise Refused("the pool")

async def use(rig):
    try:
        await work.execute()
    except Refused as error:
        seen.append(str(error))
""",
    "job": """
@app.every(60)
async def sweep(run: q.Run, pool: HINT) -> None:
    seen.append(pool)

async def use(rig):
    await rig.clock.advance(61)
""",
    "subscription": """
@app.on("prices")
async def note(price: int, pool: HINT) -> None:
    seen.append(pool)

async def use(rig):
    await app.broadcast("prices", 1)
""",
    "middleware": """
@app.middleware
async def trace(call: HINT, proceed):
    seen.append("the pool")
    return await proceed()
""",
    "thread middleware": """
@app.thread_middleware
def trace(call: HINT, proceed):
    seen.append("the pool")
    return proceed()
""",
}


@pytest.fixture(params=UNRESOLVABLE.values(), ids=UNRESOLVABLE)
def load(request, monkeypatch):
    def load(source):
        monkeypatch.setitem(sys.modules, "deferring", module := types.ModuleType("deferring"))
        exec(HEADER + source.replace("HINT", request.param), vars(module))
        return module

    return load


@pytest.mark.parametrize("source", PROGRAMS.values(), ids=PROGRAMS)
@in_event_loop
async def test_program_runs_with_an_annotation_that_is_only_for_type_checkers(load, source, tmp_path):
    module = load(source)
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sqlalchemy.NullPool)
    for database in module.app.databases.values():
        database.create_tables_sync(engine)
    async with run_app(module.app, provide={"pool": "the pool", "shop": engine}) as rig:
        await module.use(rig)
        await until(lambda: "the pool" in module.seen)


@in_event_loop
async def test_scenario_may_have_such_an_annotation(load):
    module = load("async def scenario(rig: HINT):\n    seen.append(await ping.execute())")
    await explore(module.app, module.scenario, faults=["error"])
    assert module.seen


def test_exposed_method_may_have_such_an_annotation(load):
    module = load("""
@app.sharded(slots=1)
class Cart(q.Component[str]):
    @q.call
    def add(self: HINT, count: int) -> int: ...
""")
    routes = router(module.app, expose=[module.Cart.add], authorize=lambda request, target: True).routes
    assert any(route.path.endswith("/add") for route in routes)


@pytest.mark.parametrize("resource", ["", ", pool: HINT = q.resource()"])
def test_type_of_a_sent_value_must_exist(load, resource):
    with pytest.raises(ConfigError, match=r"work\.start\(\) cannot be called from other processes"):
        load(f"@app.task\ndef work(value: HINT{resource}): ...")


@in_event_loop
async def test_caller_sees_a_missing_type_as_a_config_error(load):
    module = load("""
@app.sharded(slots=1)
class Plugins(q.Component[str]):
    @q.call
    async def load(self) -> None:
        @q.App("plugin").task
        def work(value: HINT): ...
""")
    async with run_app(module.app):
        with pytest.raises(CallFailed) as raised:
            await module.Plugins.at("one").load()
    assert raised.value.type == "ConfigError"
