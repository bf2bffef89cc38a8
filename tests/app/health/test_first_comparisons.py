"""A worker that joins a large fleet does not make all others commit a stamp at once."""

import asyncio
from unittest.mock import Mock

import msgspec

from app.support.event_loop import in_event_loop
from quorate.app.core.records.slots import Offer, TaskOffer
from quorate.app.health import clocks
from quorate.app.placement.clock_offsets import ClockOffsets
from quorate.app.placement.table import WORKERS, Table, Worker


@in_event_loop
async def test_new_worker_connects_to_few_others_at_a_time():
    async def measure(name):
        running.add(name)
        counts.append(len(running))
        await asyncio.sleep(0)
        running.remove(name)
        return 0.0

    table, running, counts = Table(), set(), []
    for number in range(100):
        worker = Worker(f"w{number}", "", "", offers={"task": Offer(task=TaskOffer("default"))})
        table.put((WORKERS + worker.name).encode(), msgspec.json.encode(worker), number + 1, number + 1, 1)
    environment = Mock(clock_offsets=ClockOffsets(), runtime=Mock(clock=Mock(is_manual=False, now=float)))
    comparison = clocks.ClockComparison(environment, Mock(), Mock(table=table), lambda: "w99")
    comparison._measure = measure
    comparison.update()
    await asyncio.gather(*(call.args[0] for call in environment.tasks.start.call_args_list))
    assert (max(counts), len(environment.clock_offsets.by_worker)) == (clocks.FIRST_COMPARISONS_MAX, 99)
