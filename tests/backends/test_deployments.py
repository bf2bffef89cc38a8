"""Deployments on ZooKeeper and Consul fail no start and repeat no task.

QUORATE_E1BBF8D9_PYTHON names the interpreter of Quorate 0.10.0.
"""

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import kazoo
import pytest

import quorate
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.support.large_apps import declare_tasks, is_settled
from backends import noting_app
from backends.servers import CONSUL
from backends.setups import PATIENCE, cluster_of

OLD_PYTHON = os.environ.get("QUORATE_E1BBF8D9_PYTHON")
needs_old_release = pytest.mark.skipif(not OLD_PYTHON, reason="QUORATE_E1BBF8D9_PYTHON is not set")
pytestmark = [pytest.mark.slow, pytest.mark.parametrize("service", ["zookeeper-3.8", CONSUL])]

OLD_HOLDER = """
import sys, quorate
with quorate.connect(sys.argv[1], timeout=60) as client:
    print(client.lock("x", lease=30).acquire(0), flush=True)
    with client.lock("x", lease=30, timeout=60) as lock:
        print(lock.token, flush=True)
        sys.stdin.read()
"""
LARGE_WORKER = """
import sys
sys.path.append({tests!r})
import quorate.app as q
from app.support.large_apps import declare_tasks
app = q.App("large")
declare_tasks(app, {numbers!r})
"""
LARGE_SECONDS = 900


@pytest.fixture
def run_python(tmp_path):
    """A function that starts an interpreter beside the app, and beside kazoo, which the old one may lack."""
    shutil.copy(noting_app.__file__, tmp_path)
    (tmp_path / "kazoo").symlink_to(Path(kazoo.__file__).parent)
    with contextlib.ExitStack() as stack:

        def run(python, *arguments, **options):
            process = stack.enter_context(subprocess.Popen([python, "-E", *arguments], cwd=tmp_path, **options))
            stack.callback(process.kill)
            return process

        yield run


class Workers:
    """The processes of the app, the oldest first."""

    def __init__(self, run_python, url, table):
        self._run_python, self._url, self._table = run_python, url, table
        self._processes = []

    async def add(self, count=1):
        self._processes += [
            self._run_python(sys.executable, "noting_app.py", f"{self._url}?timeout={PATIENCE}") for _ in range(count)
        ]
        await until(self._is_settled)

    def _is_settled(self):
        assert all(process.poll() is None for process in self._processes), "a worker has exited"
        return is_settled(self._table, len(self._processes))

    async def replace_oldest(self):
        await self.add()
        oldest = self._processes.pop(0)
        oldest.terminate()
        await until(oldest.poll, 0)


@contextlib.asynccontextmanager
async def tasks_run_once(folder):
    """Execute one task after another: before, during and after the block."""
    results, is_over = [], False

    async def keep_executing():
        while not is_over:
            run = await noting_app.note.at(timeout=PATIENCE).start(len(results))
            results.append(await run.result(timeout=PATIENCE))

    executing = asyncio.create_task(keep_executing())
    try:
        await until(lambda: bool(results) or executing.done())
        yield
        count = len(results)
        await until(lambda: len(results) > count + 2 or executing.done())
    finally:
        is_over = True
        await executing
    assert list(map(int, (folder / "attempts.txt").read_text().split())) == results == list(range(len(results)))


@in_event_loop
async def test_deployment_and_kill_of_the_leader(service, run_python, tmp_path):
    with cluster_of(service, 3) as cluster:
        async with noting_app.app.connect(cluster.url) as caller:
            workers = Workers(run_python, cluster.url, caller.watcher.table)
            await workers.add(2)
            async with tasks_run_once(tmp_path):
                cluster.leader().kill()
                await workers.replace_oldest()


@pytest.mark.timeout(3 * LARGE_SECONDS)
def test_app_with_460_tasks_runs_with_default_settings_and_survives_a_kill(service, run_python, tmp_path):
    """The killed worker owns all slots. In one session, their paths would stop ZooKeeper."""
    app, numbers = q.App("large"), range(10**15, 10**15 + 460)
    tasks = declare_tasks(app, numbers)
    (tmp_path / "large.py").write_text(LARGE_WORKER.format(tests=str(Path(__file__).parents[1]), numbers=numbers))

    async def run_and_kill_a_worker(url, name):
        async with app.connect(url) as caller:
            table = caller.watcher.table
            command = "-m", "quorate", "app", "run", "large:app", "--name", name
            worker = run_python(sys.executable, *command, env=os.environ | {"QUORATE_URL": url})
            while not (name in table.workers and is_settled(table, 1)):
                assert worker.poll() is None
                await asyncio.sleep(1)  # each check visits 29,440 slots
            for number in numbers[::51]:
                run = await tasks[number].at(timeout=PATIENCE).start(1)
                assert await run.result(timeout=PATIENCE) == number + 1
            worker.kill()

    with cluster_of(service) as cluster:
        for name in ("first", "successor"):
            asyncio.run(asyncio.wait_for(run_and_kill_a_worker(cluster.url, name), LARGE_SECONDS))
        cluster.members[0].kill()
        cluster.start()  # it has to read the end of the first worker's sessions from its log
        with quorate.connect(cluster.url, timeout=PATIENCE) as client:
            assert client.put("after", b"")


@needs_old_release
def test_locks_of_both_releases_exclude_each_other(service, deployments, run_python):
    url = deployments.new(service, "plain").url
    with quorate.connect(url, timeout=PATIENCE) as client:
        with client.lock("x", lease=30) as lock:
            old = run_python(OLD_PYTHON, "-c", OLD_HOLDER, url, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            assert old.stdout.readline() == b"False\n"
            first_token = lock.token
        old_token = int(old.stdout.readline())
        assert not client.lock("x", lease=30).acquire(0)
        old.stdin.close()
        with client.lock("x", lease=30, timeout=PATIENCE) as lock:
            assert first_token < old_token < lock.token
