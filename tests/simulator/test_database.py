"""The simulated database passes ``StateStoreSuite``, the tests that the real stores must pass."""

import inspect

import pytest

from quorate.testing import StateStoreSuite
from simulator.machines import seam
from simulator.machines.database import Database, Store
from simulator.machines.world import Process, World


def run_check(name):
    world = World(0)
    seam.install(world)
    process, suite = Process(world, "worker"), StateStoreSuite()
    suite.store = Store(Database(world, 0.001, 0.002, lambda *_: None, lambda *_: None), process)
    suite._epochs = {}
    # Each test of the suite is a wrapper that starts its own event loop. Dig the coroutine function out of its closure.
    task = process.spawn(
        getattr(StateStoreSuite, name).__closure__[0].cell_contents.__closure__[0].cell_contents(suite)
    )
    assert world.run_until(task.done, 600.0)
    task.result()


@pytest.mark.parametrize("name", [name for name, _ in inspect.getmembers(StateStoreSuite) if name.startswith("test_")])
def test_database_is_a_state_store(name):
    seam.isolated(run_check, name)
