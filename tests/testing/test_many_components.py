"""The test rig's own work grows no faster than the app."""

import collections
import types

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate.testing import _app_workers, run_app


@in_event_loop
async def test_placed_component_is_not_checked_again_after_each_change(monkeypatch):
    app, passed, is_placed = q.App("many"), collections.Counter(), _app_workers._is_component_placed
    for number in range(20):
        app.sharded(slots=8)(types.new_class(f"Item{number}", (q.Component[str],)))

    def check_and_count(definition, workers, table):
        result = is_placed(definition, workers, table)
        passed[definition.name] += result
        return result

    monkeypatch.setattr(_app_workers, "_is_component_placed", check_and_count)
    async with run_app(app):
        assert passed.keys() == app.definitions.keys()
        assert max(passed.values()) <= 3  # before the wait, during it, and after it


@in_event_loop
async def test_settle_reads_the_rows_of_all_tasks_together(monkeypatch):
    app, requests = q.App("many"), []
    for number in range(100):
        app.task(lambda: None, name=f"task{number}")

    async with run_app(app) as rig:
        run = rig.running.tasks.store._run
        monkeypatch.setattr(rig.running.tasks.store, "_run", lambda flow: requests.append(flow) or run(flow))
        await rig.settle()
        assert 0 < len(requests) < 20
