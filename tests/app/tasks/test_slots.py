"""A task without ``slots=`` keeps its stored number."""

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE


def declare(has_queue, **options):
    app = q.App("shop")

    @app.task(queue=app.queue("pdf") if has_queue else None, **options)
    async def render(order: int) -> int:
        return order

    return app, render


@pytest.mark.parametrize(("has_queue", "options", "slots"), [(False, {}, 64), (True, {}, 8), (True, {"slots": 3}, 3)])
@in_event_loop
async def test_later_versions_of_a_task_use_its_first_number_of_slots(tmp_path, has_queue, options, slots):
    (first, _), (second, _), (caller, render) = declare(has_queue, **options), *map(declare, [not has_queue] * 2)
    caller.database("orders")  # lets it make handles before it connects
    made_early = [render.at(f"early{order}", timeout=PATIENCE) for order in range(10)]
    async with quorate.aio.Node("n1", data_dir=tmp_path) as node, caller.connect(node) as connection:
        await node.wait_ready()
        async with first.run(node, name="first"):
            while "render" not in connection.watcher.table.declarations:
                await connection.watcher.change(PATIENCE)
            assert connection.watcher.table.declarations["render"].slots == slots
            runs = [await handle.start(order) for order, handle in enumerate(made_early)]
        async with second.run(node, name="second"):
            runs += [await render.at(timeout=PATIENCE).start(order) for order in range(10, 20)]
            assert [await run.result(timeout=PATIENCE) for run in runs] == list(range(20))
