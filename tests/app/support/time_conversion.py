"""Times the conversion of stored tasks on new servers.

In tests/, run `python -m app.support.time_conversion COUNT [postgres]`.
Half of the tasks wait, and half have completed. A tenth more were enqueued and have no run.
"""

import asyncio
import contextlib
import itertools
import resource
import sys
import time

import quorate.aio
import quorate.app as q
from app.support.old_tasks import SHARDED, encode, old_run, old_start, store_old_app
from quorate.app.core.records.runs import END, JournalEntry
from quorate.app.door import entrance
from quorate.app.door.incoming import IncomingRow
from quorate.app.stores.binding import open_store
from quorate.app.tasks.stores.opening import open_task_store
from quorate.testing import PostgresServer, ProcessCluster

app = q.App("mill")


@app.task(retention=86_400)
async def job(text: str) -> str:
    return text


def rows_of(number, input):
    if number % 2:
        return old_run("job", f"{number:032x}", input)
    step = JournalEntry("step", "job", 1.0, position=1, ended=2.0, value=encode("done"), attempts=1)
    return old_run("job", f"{number:032x}", input, step=step, end=JournalEntry("end", END, 2.0, value=step.value))


async def measure(url, store, count):
    program = app.definitions["job"].cls.__quorate_program__
    input = program.encode(job.input("x" * 50), program.input_type, "the input")
    async with quorate.aio.connect(url, timeout=60) as cluster:
        client, batches = cluster.namespace(".quorate/app/mill/"), itertools.batched(range(count), 500, strict=False)
        pages = ([row for number in batch for row in rows_of(number, input)] for batch in batches)
        await store_old_app(client, "mill", store, {"job": SHARDED}, pages)
        for batch in itertools.batched(range(count // 10), 500, strict=False):
            rows = {number: IncomingRow(1, f"row {number}", old_start(input), None, b"") for number in batch}
            await client.put_many({f"incoming/job/p3b9aca00/{number:032x}": encode(rows[number]) for number in rows})
        async with open_store(client, "mill", store, has_run=True, declarations={}) as binding:
            began, used = time.monotonic(), time.process_time()
            await entrance.convert(binding, 60, set(), {"job": program})
            seconds, used = time.monotonic() - began, time.process_time() - used
            async with open_task_store(client, binding.catalog) as tasks:
                states = (await tasks.count(time.time(), with_ended=True))["job"].by_state
    assert sum(states.values()) == count + count // 10, states
    megabytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
    print(f"{dict(states)} in {seconds:.1f} s, with {used:.1f} s of processor time and at most {megabytes} MiB")


def main():
    with contextlib.ExitStack() as stack:
        url = stack.enter_context(ProcessCluster(1)).url
        store = stack.enter_context(PostgresServer()).store_url() if sys.argv[2:] == ["postgres"] else "cluster"
        asyncio.run(measure(url, store, int(sys.argv[1])))


if __name__ == "__main__":
    main()
