"""Active keys cost the garbage collector nothing, and are collected as usual afterwards."""

import gc
import weakref

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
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
        assert await tracked_with(range(100, 1100)) - before < 1500  # Python 3.10 tracks the dict of each instance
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
