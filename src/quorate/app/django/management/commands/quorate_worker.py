"""``manage.py quorate_worker``: runs the app of each task backend, and the app in ``QUORATE_APP``, in one process."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
from argparse import ArgumentParser
from typing import Any, Final

from django.core.management.base import BaseCommand, CommandError

from quorate import Node
from quorate.app import App, Running
from quorate.app.core.exiting import force_exit_soon
from quorate.app.django.connections import node_directory, url
from quorate.app.django.pools import THREADS, fit_to_pools, grow_pools
from quorate.app.django.project import find_backends, find_configured_app
from quorate.errors import ConfigError, QuorateError

__all__ = ["Command"]

_SHARED_OPTIONS: Final = ("name", "advertise", "listen", "stop_seconds", "processes", "child_tasks")

_log = logging.getLogger("quorate.app")


class Command(BaseCommand):  # type: ignore[misc]
    """The management command ``quorate_worker``."""

    help = "Run Django's tasks, and the app in the setting QUORATE_APP, until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the options."""
        add = parser.add_argument
        add(
            "--queue", action="append", default=[], help="Take only these queues, separated by commas. Can be repeated."
        )
        add("--threads", type=int, help="How many plain functions of each app run at a time (16 for each queue).")
        add("--processes", type=int, help="Children for the tasks of QUORATE_APP with process=True (one per core).")
        add("--child-tasks", type=int, help="Replace such a child after this many attempts (never).")
        add("--label", action="append", default=[], help="Label that QUORATE_APP can require. Can be repeated.")
        add("--name", default="", help="Name of the worker (host name and number).")
        add("--advertise", metavar="HOST", help="Address where other processes reach this worker.")
        add("--listen", metavar="HOST:0", help="Address where the worker listens. Each app needs a port of its own.")
        add("--stop-seconds", type=float, default=30.0, help="How long running tasks may delay a stop (30).")

    def handle(self, *arguments: Any, **options: Any) -> None:
        """Run the worker."""
        if not _log.hasHandlers():  # the project has not configured Quorate's logs
            handler = logging.StreamHandler()
            handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
            logging.getLogger("quorate").addHandler(handler)
            logging.getLogger("quorate").setLevel(logging.INFO if options["verbosity"] else logging.WARNING)
        try:
            with contextlib.ExitStack() as stack:
                workers = _create_workers(options)
                for directory in {node_directory(alias) for _, alias in workers} - {None}:
                    stack.enter_context(Node("django", data_dir=directory, shared=True)).wait_ready()
                asyncio.run(self._serve_and_exit([worker for worker, _ in workers], stack))
        except QuorateError as error:
            raise CommandError(str(error), returncode=2 if isinstance(error, ConfigError) else 1) from error

    async def _serve_and_exit(self, workers: list[Running], stack: contextlib.ExitStack) -> None:
        exit_code = 1
        try:
            await _serve(workers)
            exit_code = 0
        finally:
            timer = force_exit_soon(exit_code)
            if not self._called_from_command_line:  # the program goes on after call_command()
                stack.callback(timer.cancel)


def _create_workers(options: dict[str, Any]) -> list[tuple[Running, str]]:
    """Return each worker, with the alias of the database from which its URL is derived."""
    task_apps, project_app = [backend._task_app for backend in find_backends()], find_configured_app()
    queues = {queue for task_app in task_apps for queue in task_app.queues}
    chosen_queues = {name for text in options["queue"] for name in text.replace(",", " ").split() or [text]}
    if unknown := chosen_queues - queues:
        raise ConfigError(f"unknown queue {min(unknown)!r}: TASKS has {', '.join(sorted(queues)) or 'none'}")
    plans: list[tuple[App, str, list[str]]] = []
    threads = []
    for task_app in task_apps:
        for problem in task_app.import_tasks():
            raise problem
        names = sorted(task_app.queues.keys() & (chosen_queues or queues))
        if labels := [task_app.queues[name].__quorate__.name for name in names]:
            plans.append((task_app.app, task_app.database.name, labels))
            threads.append((task_app.concurrency or THREADS) * len(labels))  # so that no queue delays another
    if project_app is not None:
        plans.append((project_app, "default", options["label"]))
        threads.append(THREADS)
    if not plans:
        raise ConfigError('there is nothing to run: name "quorate.app.django.Backend" in TASKS, or set QUORATE_APP')
    threads = fit_to_pools(threads) if options["threads"] is None else [options["threads"]] * len(plans)
    grow_pools(threads)
    shared = {name: options[name] for name in _SHARED_OPTIONS}
    return [
        (app.run(url(alias), labels=labels, threads=count, **shared), alias)
        for (app, alias, labels), count in zip(plans, threads, strict=True)
    ]


async def _serve(workers: list[Running]) -> None:
    """Run the workers until a signal arrives or one fails. They stop concurrently, so each gets the full stop time."""
    loop, stop = asyncio.get_running_loop(), asyncio.Event()

    def on_signal() -> None:
        stop.set()
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # a further Ctrl-C exits at once

    async def serve(worker: Running) -> None:
        try:
            async with worker:
                _log.info("worker %s of the app %s has started", worker.name, worker.app.name)
                await stop.wait()
                _log.info("worker %s of the app %s is stopping", worker.name, worker.app.name)
        finally:
            stop.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, on_signal)
    for outcome in await asyncio.gather(*map(serve, workers), return_exceptions=True):
        if outcome is not None:
            raise outcome
