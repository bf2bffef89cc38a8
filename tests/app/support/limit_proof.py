"""Kills and moves workers and nodes under a contended limit, while the provider counts for itself."""

import asyncio
import contextlib
import itertools

from app.support.apps.counted_app import AT_ONCE, PER_SECOND, Job, Provider, app, jobs, model
from app.support.fault_rig import PATIENCE, until
from app.support.paths import APPS
from cli.running import Command
from quorate.testing import ProcessCluster

FAULTS = ("kill a holder", "kill the server", "kill the leader", "stop the server")


async def prove(faults, store="cluster"):
    """Inject faults one after another, and return the provider. Each is followed by a new worker, which moves slots."""
    provider, workers, runs, numbers = Provider(), {}, [], itertools.count()

    async def start_worker():
        name = f"w{next(numbers)}"
        arguments = "app", "run", "counted_app:app", f"--name={name}", f"--store={store}", "--log-level=info"
        workers[name] = stack.enter_context(Command(*arguments, cwd=APPS, QUORATE_URL=cluster.url))
        await asyncio.to_thread(workers[name].line, "worker started")

    async def keep_busy():
        while True:
            if len(provider.starts) + 160 > 4 * len(runs):
                runs.append(Job.at(str(len(runs)), timeout=PATIENCE))
                await runs[-1].start(port, group=f"tenant {len(runs) % 3}")
            else:
                await asyncio.sleep(0.01)

    async def fill_all_permits():
        """The provider holds its answers until the whole limit is in use, so no permit can have leaked."""
        provider.seconds = None
        await until(provider.count_open, AT_ONCE)

    async def let_run():
        provider.seconds, goal = 0.05, len(provider.starts) + PER_SECOND // 2
        await until(lambda: len(provider.starts) >= goal)

    with ProcessCluster(3) as cluster, contextlib.ExitStack() as stack:
        await asyncio.gather(*(start_worker() for _ in range(3)))
        async with provider.serve() as port, app.connect(cluster.url) as running:
            load = asyncio.ensure_future(keep_busy())
            stack.callback(load.cancel)
            for fault in faults:
                await let_run()
                if fault == "kill the leader":
                    cluster.kill(leader := await asyncio.to_thread(cluster.leader))
                    await let_run()
                    await asyncio.to_thread(cluster.restart, leader)
                else:
                    await fill_all_permits()
                    await until(lambda: running.watcher.table.claim("limit:model", 0) is not None)
                    name = running.watcher.table.claim("limit:model", 0).worker
                    if fault == "kill a holder":
                        name = (await model.status()).holders[0].worker
                    process = workers.pop(name).process
                    provider.seconds = 0.05
                    process.terminate() if fault.startswith("stop") else process.kill()
                    await asyncio.gather(start_worker(), asyncio.to_thread(process.wait, PATIENCE))
                await let_run()
                await fill_all_permits()
            load.cancel()
            provider.seconds = 0.0
            await runs[-1].start(port, group="last")  # its start may have been interrupted
            assert [await run.result(timeout=PATIENCE) for run in runs] == [4] * len(runs)
            for limit in model, jobs:
                await until(lambda limit=limit: _count_holders(limit), 0)
    assert (provider.most_open, provider.most_per_second() <= PER_SECOND) == (AT_ONCE, True), provider.most_per_second()
    return provider


async def _count_holders(limit):
    return len((await limit.status()).holders)
