"""``manage.py quorate_worker``: runs the app of each task backend, and the app in ``QUORATE_APP``, in one process."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import threading
from argparse import ArgumentParser
from typing import Any, Final

from django.core.management.base import BaseCommand, CommandError

from quorate import Node
from quorate.app import Running
from quorate.app.django.connections import node_directory, url
from quorate.app.django.project import find_backends, find_configured_app
from quorate.errors import ConfigError, QuorateError

__all__ = ["Command"]

THREADS: Final = 16
"""The default number of threads for the app in ``QUORATE_APP``, and for a queue with unlimited concurrency."""
EXIT_SECONDS: Final = 5.0
"""How long the process waits for its threads after the workers have stopped."""

_log = logging.getLogger("quorate.app")


class Command(BaseCommand):  # type: ignore[misc]
    """The management command ``quorate_worker``."""

    help = "Run Django's tasks, and the app in the setting QUORATE_APP, until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the options."""
        add = parser.add_argument
        add("--queue", action="append", default=[], help="Take only this queue. Can be repeated.")
        add("--threads", type=int, help="How many plain functions of each app run at a time (16 for each queue).")
        add("--processes", type=int, help="Children for the tasks of QUORATE_APP with process=True (one per core).")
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
                exit_timer = threading.Timer(EXIT_SECONDS, _exit_despite_threads)
                stack.callback(exit_timer.cancel)
                asyncio.run(_serve([worker for worker, _ in workers], exit_timer))
        except QuorateError as error:
            raise CommandError(str(error), returncode=2 if isinstance(error, ConfigError) else 1) from error


def _create_workers(options: dict[str, Any]) -> list[tuple[Running, str]]:
    """Return each worker, with the alias of the database from which its URL is derived."""
    shared_options = {name: options[name] for name in ("name", "advertise", "listen", "stop_seconds")}
    shared_options |= {} if options["threads"] is None else {"threads": options["threads"]}
    task_apps, project_app, workers = [backend._task_app for backend in find_backends()], find_configured_app(), []
    queues = {queue for task_app in task_apps for queue in task_app.queues}
    if unknown := set(options["queue"]) - queues:
        raise ConfigError(f"unknown queue {min(unknown)!r}: TASKS has {', '.join(sorted(queues)) or 'none'}")
    for task_app in task_apps:
        task_app.import_tasks()
        alias, chosen_queues = task_app.database.name, task_app.queues.keys() & (options["queue"] or queues)
        labels = [task_app.queues[queue].__quorate__.name for queue in sorted(chosen_queues)]
        if labels:  # one thread for each concurrent task, so that no queue delays another
            defaults: dict[str, Any] = {"threads": (task_app.concurrency or THREADS) * len(labels)}
            workers.append((task_app.app.run(url(alias), labels=labels, **(defaults | shared_options)), alias))
    if project_app is not None:
        defaults = {"threads": THREADS, "processes": options["processes"]}
        workers.append((project_app.run(url(), labels=options["label"], **(defaults | shared_options)), "default"))
    if not workers:
        raise ConfigError('there is nothing to run: name "quorate.app.django.Backend" in TASKS, or set QUORATE_APP')
    return workers


def _exit_despite_threads() -> None:
    _log.warning("exiting although tasks still run in threads; another worker repeats them")
    os._exit(0)


async def _serve(workers: list[Running], exit_timer: threading.Timer) -> None:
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
    exit_timer.start()  # forces the exit if asyncio.run() keeps waiting for Django tasks that still run in threads
