"""Worker processes of patient_app.py on a service of their own, which a test can take away."""

import asyncio
import collections
import contextlib
import functools
import itertools
import os
import signal
import subprocess
import sys

import quorate.aio
from app.support.apps import patient_app
from app.support.django_project import new_project
from app.support.paths import APPS
from backends.setups import SETTINGS, cluster_of, installed
from python_path import python_path
from quorate import QuorateError
from quorate.app.admin.connection import open_admin
from quorate.app.admin.status import read_health
from quorate.app.placement.clock_offsets import owner_of
from quorate.testing import PostgresServer, ProcessCluster

PATIENCE = 90
LEASE = 1.0
DJANGO_SETTINGS = """
INSTALLED_APPS += ["quorate.app.django"]
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
QUORATE_APP = "patient_app:app"
TASKS = {
    "default": {
        "BACKEND": "quorate.app.django.Backend",
        "QUEUES": ["default", "children", "mail"],
        "OPTIONS": {"modules": ["patient_django"], "exclude": ["shop"], "queues": {"children": {"process": True}}},
    }
}
"""


async def eventually(probe):
    """Return the first true result of a function, which may be asynchronous, and may fail until a service is back."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + PATIENCE
    while True:
        try:
            outcome = probe()
            if outcome := await outcome if asyncio.iscoroutine(outcome) else outcome:
                return outcome
        except QuorateError as error:
            outcome = error
        assert loop.time() < deadline, f"the last outcome was {outcome!r}"
        await asyncio.sleep(0.1)


class Site(contextlib.AsyncExitStack):
    """``setup`` is "nodes", "postgres", "nodes+postgres", or a server of servers.py."""

    def __init__(self, setup, folder):
        super().__init__()
        self.setup, self.folder = setup, folder
        self.workers, self.runs = {}, {}
        self.switches = {}
        """For each service, a function that stops it and one that starts it."""
        self._environment = os.environ | {"PATIENT_FOLDER": str(folder), "PYTHONPATH": python_path(APPS)}
        self._command = ["-m", "quorate", "app", "run", "patient_app:app"]
        self._app_count = 1
        self._django_ids = {}

    async def open(self):
        (self.folder / "events").touch()
        os.mkfifo(self.folder / "pipe")
        url, *store = map(self._start_service, self.setup.split("+"))
        self._environment |= dict(zip(["QUORATE_URL", "QUORATE_APP_STORE"], [url, *store], strict=False))
        self.client = await self.enter_async_context(quorate.aio.connect(url))
        self.table = (await self.enter_async_context(patient_app.app.connect(self.client))).watcher.table

    def _start_service(self, name):
        if name == "nodes":
            server = self.enter_context(ProcessCluster(["a"]))
            self.switches[name] = functools.partial(server.kill, "a"), functools.partial(server.restart, "a")
        elif name == "postgres":
            server = self.enter_context(installed(PostgresServer, {"fsync": "off"}))
            self.switches[name] = server.stop, server.restart
        else:
            server = self.enter_context(cluster_of(name, settings=SETTINGS.get(name)))
            self.switches[name] = server.members[0].kill, server.start
        return server.url

    def use_django(self):
        project = self.enter_context(new_project())
        project.environment = self._environment
        project.configure(DJANGO_SETTINGS)
        self._command = [str(project.folder / "manage.py"), "quorate_worker", "--skip-checks"]
        self._app_count += 1
        self._evaluate = self.enter_context(project.shell())
        assert self._evaluate("__import__('django').core.management.call_command('migrate', verbosity=0)") == "None"

    # Workers and faults

    async def start_worker(self, name, *options):
        command = [
            sys.executable,
            *self._command,
            f"--name={name}",
            "--processes=3",
            f"--parent={os.getpid()}",
            *options,
        ]
        environment = self._environment | {"PATIENT_WORKER": name, "PATIENT_LEASE": str(LEASE)}
        with (self.folder / f"{name}.log").open("wb") as log:
            self.workers[name] = worker = self.enter_context(subprocess.Popen(command, env=environment, stderr=log))
        self.callback(lambda: print(f"--- {name}\n{self.log_of(name)}"))
        self.callback(worker.kill)
        await eventually(
            lambda: self.log_of(name).count("worker started") == self._app_count or worker.poll() is not None
        )
        assert worker.returncode is None

    def log_of(self, worker):
        return (self.folder / f"{worker}.log").read_text()

    @contextlib.asynccontextmanager
    async def outage(self, service):
        stop, start = self.switches[service]
        stop()
        await asyncio.sleep(1.5 * LEASE)
        yield
        await asyncio.sleep(1.5 * LEASE)
        start()

    @contextlib.asynccontextmanager
    async def pause(self):
        self.workers["w1"].send_signal(signal.SIGSTOP)
        yield
        self.workers["w1"].send_signal(signal.SIGCONT)

    @contextlib.asynccontextmanager
    async def held_gil(self):
        await self.begin("gil", [patient_app.hold_gil], ["w2"])
        yield
        (self.folder / "pipe").write_bytes(b"x")

    async def freeze_in_health(self):
        async with open_admin(self.client, "patient") as admin:
            reasons = (await read_health(admin, 2.0))["health"]["reasons"]
        return "".join(reason["text"] for reason in reasons if reason["kind"] == "worker_frozen")

    # Work

    def events(self, kind):
        """Return the workers that have noted an event, by the name of the attempt."""
        workers = collections.defaultdict(list)
        for event, name, worker in map(str.split, (self.folder / "events").read_text().splitlines()):
            if event == kind:
                workers[name].append(worker)
        return dict(workers)

    async def begin(self, group, programs, owners):
        """Start a run of each program for each owner, and return their names when their attempts have begun."""
        names = []
        for program, owner in itertools.product(programs, owners):
            names.append(name := await eventually(functools.partial(self._find_name, group, program.__name__, owner)))
            self.runs[name] = program
            await program.at(name, timeout=PATIENCE).start(name)
        await eventually(lambda: self.events("began").keys() >= set(names))
        return names

    def _find_name(self, group, program, owner):
        names = (name for number in range(50) if (name := f"{group}-{program}-{number}") not in self.runs)
        if self.table.declarations[program].kind == "task":  # any worker with room executes it
            return next(names)
        return next((name for name in names if owner_of(self.table, program, name.encode()) == owner), None)

    async def begin_in_django(self, group):
        for number, task in enumerate(["on_loop", "in_thread"] * 3 + ["in_child"]):
            name = f"{group}-django-{task}-{number}"
            self._django_ids[name] = self._evaluate(f"__import__('patient_django').{task}.enqueue({name!r}).id")
        await eventually(lambda: self.events("began").keys() >= self._django_ids.keys())

    def release(self, group):
        (self.folder / group).touch()

    async def finish(self, group):
        """Release a group of attempts, and check the results and the outputs of their runs."""
        self.release(group)
        for name, program in self.runs.items():
            if name.startswith(group):
                assert await eventually(functools.partial(program.at(name).result, timeout=PATIENCE)) == name
                if hasattr(program, "words"):
                    words = [word async for _, word in program.at(name).events(program.words)]
                    is_repeated = len(self.events("began")[name]) > 1
                    assert (words[-2:] if is_repeated else words) == ["before", "after"]
        for name, id in self._django_ids.items():
            if name.startswith(group):
                result = f"__import__('patient_django').on_loop.get_backend().get_result({id}).return_value"
                await eventually(lambda: self._evaluate(result) == repr(name))  # noqa: B023

    def repeated(self):
        return {name for name, workers in self.events("began").items() if len(workers) > 1}


@contextlib.asynccontextmanager
async def open_site(setup, folder):
    async with Site(setup, folder) as site:
        await site.open()
        yield site
