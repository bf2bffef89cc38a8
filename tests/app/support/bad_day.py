"""A bad day for whoever is on call, with Quorate's own tasks or with Django's.

The queue "default" has six places in the worker "w1". Six runs of ``export`` hold them until :meth:`BadDay.release`.
Runs of ``invoice`` have failed with two errors, and :meth:`BadDay.mend` removes the cause of the ConnectionError.
Behind them wait unwanted newsletters of the campaign "spring", and other invoices, of which one is for order 4711.
"""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from app.support.django_project import PATIENCE, new_project
from app.support.paths import APPS
from polling import until
from quorate import aio
from quorate.app.admin.connection import open_admin
from quorate.app.admin.run_reader import open_runs
from quorate.app.admin.run_rows import RunFilter
from quorate.app.admin.run_search import select_runs
from quorate.errors import QuorateError

EXECUTING = 6
REFUSED = "ConnectionError: the printer has refused order *"
UNKNOWN_PAPER = "KeyError: 'B9'"
SETTINGS = """
INSTALLED_APPS += ["quorate.app.django"]
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
TASKS = {"default": {"BACKEND": "quorate.app.django.Backend", "OPTIONS": {"concurrency": 6, "modules": ["shop.day"]}}}
"""
ENQUEUE_IN_DJANGO = (
    "from django.db import transaction; from shop.day import enqueue_input; transaction.atomic(enqueue_input)()"
)


class Sizes(NamedTuple):
    """How many newsletters and invoices wait, and how many invoices have failed with each error."""

    newsletters: int
    invoices: int
    refused: int
    unknown_paper: int


SMALL = Sizes(30, 9, 3, 2)
REAL = Sizes(1500, 450, 60, 40)


class BadDay:
    """``app`` is the app's name. ``project`` is None unless the tasks are Django's."""

    def __init__(self, url, sizes, folder, project):
        self.url, self.sizes, self.project = url, sizes, project
        self.app = "shop" if project is None else "django"
        self._folder, self._worker = folder, None
        variables = {"QUORATE_URL": url, "BAD_DAY": str(folder)}
        if project is not None:
            project.environment |= variables
        self._process = {
            "cwd": APPS if project is None else project.folder,
            "env": os.environ | variables if project is None else project.environment,
        }

    def task(self, function):
        """Return the name under which lists show a task."""
        return function if self.project is None else f"shop.day.{function}"

    def enqueue(self, calls):
        """Enqueue tasks in another process. Each call is a function's name with its arguments."""
        words = ["bad_day_app.py"] if self.project is None else ["manage.py", "shell", "-v0", "-c", ENQUEUE_IN_DJANGO]
        subprocess.run([sys.executable, *words], input=json.dumps(calls), text=True, check=True, **self._process)

    def start_worker(self):
        """Start the worker, and wait until it has joined."""
        own = ["-m", "quorate", "app", "run", "bad_day_app:app"]
        words = [*(own if self.project is None else ["manage.py", "quorate_worker"]), "--name=w1", "--stop-seconds=0.2"]
        with (self._folder / "worker.log").open("a") as log:
            self._worker = subprocess.Popen(
                [sys.executable, *words], stdout=log, stderr=log, start_new_session=True, **self._process
            )
        until(lambda: self._has_worker() or self._fail_if_ended(), PATIENCE)

    def stop_worker(self):
        """Stop the worker. The tasks that it was executing wait again."""
        self._worker.terminate()
        self._worker.wait(PATIENCE)
        until(lambda: not self._has_worker(), PATIENCE)

    def close(self):
        if self._worker is not None and self._worker.poll() is None:
            os.killpg(self._worker.pid, signal.SIGKILL)
            self._worker.wait()

    def mend(self):
        """Bring the printer back."""
        (self._folder / "mended").touch()

    def release(self):
        """Let the exports end."""
        (self._folder / "released").touch()

    def done(self):
        """Return how often each function has come to its end."""
        lines = path.read_text().splitlines() if (path := self._folder / "done").exists() else []
        return Counter(line.split()[0] for line in lines)

    def wait_for(self, count, **conditions):
        """Wait until so many runs match a RunFilter."""

        async def select(admin):
            async with open_runs(admin) as runs:
                return len(await select_runs(runs, RunFilter(**conditions)))

        until(lambda: self._ask(select) == count or self._fail_if_ended(), PATIENCE)

    def _has_worker(self):
        async def look(admin):
            return bool(admin.table.workers)

        return self._ask(look)

    def _fail_if_ended(self):
        assert self._worker.poll() is None, (self._folder / "worker.log").read_text()

    def _ask(self, question):
        async def ask():
            with contextlib.suppress(QuorateError):  # the app or its indexes may not exist yet
                async with aio.connect(self.url, timeout=30) as client, open_admin(client, self.app) as admin:
                    return await question(admin)

        with ThreadPoolExecutor() as pool:  # Playwright runs an event loop in the thread of its test
            return pool.submit(asyncio.run, ask()).result()


@contextlib.contextmanager
def bad_day(url, sizes=SMALL, *, is_django=False):
    """Yield the day with its worker running."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        project = stack.enter_context(new_project()) if is_django else None
        day = stack.enter_context(contextlib.closing(BadDay(url, sizes, folder, project)))
        if project is not None:
            shutil.copy(APPS / "bad_day_app.py", project.folder / "shop/day.py")
            project.configure(SETTINGS)
            project.manage("migrate", "quorate")
        day.start_worker()
        failing = [["invoice", 1000 + number, "remote"] for number in range(sizes.refused)]
        failing += [["invoice", 2000 + number, "B9"] for number in range(sizes.unknown_paper)]
        day.enqueue(failing)
        day.wait_for(len(failing), status="failed")
        day.enqueue([["export", month] for month in range(1, EXECUTING + 1)])
        day.wait_for(EXECUTING, stage="executing")
        waiting = [["newsletter", 10_000 + number, "spring"] for number in range(sizes.newsletters)]
        waiting += [["invoice", 4711 + number] for number in range(sizes.invoices)]
        day.enqueue(waiting)
        day.wait_for(len(waiting), stage="waiting")
        yield day
