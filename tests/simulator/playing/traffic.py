"""Counts what the workers of a large app ask of the coordination service, as they start, deploy, die and rest."""

import collections
import contextlib
import math

import quorate.app as q
from app.support.large_apps import declare_tasks, declare_workflows, is_settled
from quorate.app.tasks.stores.keys import KeyTaskStore
from quorate.store import commands
from quorate.store.views import Limit
from simulator.machines import cluster, world
from simulator.playing.stage import APP, Stage
from simulator.stories.story import Story

PATIENCE_SECONDS = 120.0
IDLE_SECONDS = 60.0
QUIET_SECONDS = 3.0


class LargeStage(Stage):
    """A stage whose program has ``count`` tasks and as many workflows.

    ``counts`` has the traffic of all processes, without renewals.
    """

    def __init__(self, count, slots):
        super().__init__(Story({}, [], workers=0, stop_seconds=30.0))
        self.app = q.App(APP)
        declare_workflows(self.app, range(count), slots)
        declare_tasks(self.app, range(count))
        self.counts = collections.Counter()
        self.cluster.apply(commands.set_limits({Limit.SESSION_KEYS: 100_000}))
        self.cluster.on_placement = self._count_event  # the laws of placement would take longer than the workers
        world.PASSES_MAX = math.inf
        self._count_calls(cluster.Session, "submit", "writes")
        for name in ("get", "range", "count"):
            self._count_calls(cluster.Backend, name, "reads")
        self._count_calls(KeyTaskStore, "list_rows", "stuck reads")  # these are among the reads

    def globals_of(self, version):
        return {"app": self.app}

    def _count_calls(self, cls, name, kind):
        function = getattr(cls, name)

        def counted(*arguments, **options):
            self.counts[kind] += 1
            return function(*arguments, **options)

        setattr(cls, name, counted)

    def _count_event(self, event):
        self.counts.update({"events": 1, "event bytes": len(event.name) + len(event.value)})

    def connect_caller(self, name):
        process = world.Process(self.world, name)
        process.task = process.spawn(self.app.connect(self._boot(process)).__aenter__())
        assert self.world.run_until(process.task.done, PATIENCE_SECONDS, step=0.001)
        return process.task.result()

    def settle(self, table):
        assert self.world.run_until(lambda: is_settled(table, len(self.live_workers())), PATIENCE_SECONDS)
        self.world.run(QUIET_SECONDS)


def count_traffic(count, slots, workers, callers=1):
    """Return the counts of each part of an app's life. Call this through ``seam.isolated``."""
    stage, parts = LargeStage(count, slots), {}
    table = stage.connect_caller("observer").watcher.table

    @contextlib.contextmanager
    def part(name):
        stage.counts = parts[name] = collections.Counter()
        yield
        stage.settle(table)

    with part("start"):
        for _ in range(workers):
            stage.start_worker()
    with part("connect"):
        connected = [stage.connect_caller(f"caller {number}") for number in range(callers)]
    with part("replace"):
        stage.start_worker()
        stage.settle(table)
        stage.workers[0].stop()
    with part("kill"):
        stage.workers[1].kill(is_noticed=True)
    with part("idle"):
        stage.world.run(IDLE_SECONDS - QUIET_SECONDS)
    assert all(caller.watcher.table.claims == table.claims for caller in connected)
    assert not stage.world.crashes
    return parts
