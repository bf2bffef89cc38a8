"""Active keys cost the garbage collector nothing, and are collected as usual afterwards."""

import asyncio
import gc
import weakref

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate.app.runtime.host import CLOSE_KEYS_MAX
from quorate.testing import run_app


@in_event_loop
async def test_collector_skips_active_keys_and_frees_their_cycles_later():
    app, instances = q.App("collected"), weakref.WeakSet()

    @app.sharded(slots=1)
    class Key(q.Component[int]):
        @q.call(idempotent=True)
        async def touch(self, has_cycle: bool) -> None:
            instances.add(self)
            if has_cycle:
                self.cycle = [self]
            await self.state.put(1)

    async def tracked_with(keys):
        for key in keys:
            await Key.at(key, timeout=PATIENCE).touch(False)
        gc.collect()
        return len(gc.get_objects()) - len(instances)  # each has a weak reference

    async with run_app(app) as rig:
        before = await tracked_with(range(100))
        assert await tracked_with(range(100, 1100)) - before < 1500
        await Key.at(0, timeout=PATIENCE).touch(True)
        gc.collect()
        assert all(instance.state is not None for instance in instances)
        for activation in rig.running.host.activations():
            activation.end_if_idle()
        del activation
        await until(rig.running.host.activations, [])
        await rig.settle()
        gc.collect()
        assert len(instances) == 0


@pytest.mark.parametrize("has_waited", [False, True])
@in_event_loop
async def test_calls_of_active_keys_leave_nothing_for_the_collector(has_waited):
    app, keys = q.App("collected"), range(1000)

    @app.sharded(slots=1)
    class Key(q.Component[int]):
        @q.call(idempotent=True)
        async def add(self) -> None:
            await self.state.put(await self.state.get(int, default=0) + 1)

    async def tracked_after_calls(at_once):
        for first in keys[::at_once]:
            await asyncio.gather(*(Key.at(key, timeout=PATIENCE).add() for key in keys[first : first + at_once]))
        await asyncio.sleep(0)  # until then the loop holds the gathered tasks
        return len(gc.get_objects())

    async with run_app(app):
        await tracked_after_calls(1)
        gc.collect()
        gc.disable()  # a collection would stop tracking the tuples that it has had to visit
        try:
            before = len(gc.get_objects())
            assert await tracked_after_calls(len(keys) if has_waited else 1) - before < len(keys) / 2
        finally:
            gc.enable()


@pytest.mark.parametrize("has_hook", [False, True])
@in_event_loop
async def test_deactivated_keys_are_freed_without_the_collector(has_hook):
    app, instances = q.App("collected"), weakref.WeakSet()

    class Key(q.Component[int]):
        @q.call(idempotent=True)
        async def touch(self) -> None:
            instances.add(self)
            await self.state.put(1)

    async def on_deactivate(self, reason, deadline):
        await asyncio.sleep(0)

    if has_hook:
        Key.on_deactivate = on_deactivate
    app.sharded(slots=1)(Key)
    async with run_app(app) as rig:
        gc.disable()
        try:
            for key in range(100):
                await Key.at(key, timeout=PATIENCE).touch()
            assert all(activation.end_if_idle() for activation in rig.running.host.activations())
            await until(rig.running.host.activations, [])
            assert len(instances) == 0
        finally:
            gc.enable()


@in_event_loop
async def test_collector_sees_the_keys_of_a_worker_whose_stop_was_canceled():
    app, instances = q.App("collected"), []

    @app.sharded(slots=4)
    class Key(q.Component[int]):
        @q.call
        async def touch(self) -> None:
            instances.append(self)

    async with quorate.aio.local() as client:
        worker = await app.run(client).__aenter__()
        for key in range(2 * CLOSE_KEYS_MAX):
            await Key.at(key, timeout=PATIENCE).touch()
        stopping = asyncio.ensure_future(worker.__aexit__(None, None, None))
        while worker.host.active["Key"] == len(instances):
            await asyncio.sleep(0)
        stopping.cancel()
        await asyncio.wait([stopping])
    assert all(map(gc.is_tracked, instances))
