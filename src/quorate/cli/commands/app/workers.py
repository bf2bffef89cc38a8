"""The processes of ``quorate app run`` and ``manage.py quorate_worker``: a worker, and a supervisor of several."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import importlib
import logging
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from quorate._process.inherited import is_main_thread, restoring_signals
from quorate._process.system import die_with_parent, temporary_parent
from quorate.app import App, Running
from quorate.app.common.durations import to_seconds
from quorate.app.common.exiting import force_exit_soon
from quorate.app.common.signals import STOP_SIGNALS
from quorate.app.core.records.processes import FROZEN_SECONDS
from quorate.app.stores.binding import CLUSTER, VARIABLE
from quorate.app.transport.addresses import split_advertised
from quorate.cli.commands.app.health import supervisor_server, worker_server
from quorate.cli.commands.app.loading import load
from quorate.cli.commands.app.reload import watch_files
from quorate.cli.processes.children import Child, signal_name, stop_all
from quorate.cli.processes.signals import Signals, handling
from quorate.cli.processes.waiting import wait_for_store
from quorate.client.reporting.exits import hide_locals_in_record
from quorate.client.urls import redact
from quorate.engine.addresses import join_address, split_address
from quorate.engine.python import python_module
from quorate.errors import CallFailed, ConfigError
from quorate.node.reports.health import Health

__all__ = [
    "GC_THRESHOLDS", "WorkerSettings", "apply_options", "hide_passwords_in_argv", "run_apps", "run_worker", "supervise",
    "worker_command",
]  # fmt: skip

POLL_SECONDS: Final = 0.2
"""Seconds between checks of workers and files."""
EXIT_SECONDS: Final = 10.0
"""The time that a worker has to exit after its ``stop_seconds``."""
EXIT_USAGE: Final = 2
"""The exit code of a worker that will keep failing until its code or an option changes."""

GC_THRESHOLDS: Final = (10_000, 2)
"""Raised thresholds for the garbage collector.

With Python's defaults, the collector wastes time: it scans the calls that wait for their commits again and again.
"""

_URL_OPTIONS: Final = ("--url", "--store")

_log = logging.getLogger("quorate.cli")
_log.addFilter(hide_locals_in_record)


@dataclass(frozen=True)
class WorkerSettings:
    """The settings of a worker. Most fields are the options of the same names."""

    target: str = ""
    url: str | None = None
    name: str = ""
    listen: str | None = None
    advertise: str | None = None
    zone: str | None = None
    labels: tuple[str, ...] = ()
    http: str | None = None
    log_level: str | None = "info"
    log_format: str | None = "text"
    stop_seconds: float = 30.0
    dedicated: bool = False
    threads: int | None = None
    processes: int | None = None
    child_tasks: int | None = None
    queues: tuple[str, ...] = ()
    frozen_seconds: float = FROZEN_SECONDS
    ttl: float | None = None
    wait: float | None = None
    program: tuple[str, ...] = ()
    """The command that takes these options and runs a worker, if that is not ``quorate app run``."""

    def numbered(self, number: int) -> WorkerSettings:
        """Return the settings of one of several workers, with a different name and port."""
        fields = dict(vars(self))
        if self.name:
            fields["name"] = f"{self.name}-{number + 1}"
        with contextlib.suppress(ValueError):  # the worker reports an invalid address
            host, port = split_address(self.listen or "")
            if port:
                fields["listen"] = join_address(host, port + number)
        return WorkerSettings(**fields)

    def create_worker(self, app: App) -> Running:
        """Return a worker of an app, which has not started yet."""
        return app.run(
            self.url, name=self.name, listen=self.listen, advertise=self.advertise, zone=self.zone, labels=self.labels,
            dedicated=self.dedicated, stop_seconds=self.stop_seconds, threads=self.threads, processes=self.processes,
            child_tasks=self.child_tasks, queues=self.queues or None, frozen_seconds=self.frozen_seconds, ttl=self.ttl,
        )  # fmt: skip


def apply_options(*, parent: int | None, store: str | None, **options: Any) -> WorkerSettings:
    """Apply the options that concern this process, and return the others as settings. Raises ConfigError."""
    if parent is not None:
        die_with_parent(parent)
    if store is not None:  # children inherit it, which keeps the password off their command lines
        os.environ[VARIABLE] = store
    count, advertise = options.pop("workers"), options["advertise"]
    if advertise and split_advertised(advertise)[1] and count > 1:
        raise ConfigError(f"invalid --advertise {advertise!r} for {count} workers: omit the port")
    options["stop_seconds"] = to_seconds(options["stop_seconds"], "--stop-seconds")
    options["frozen_seconds"] = to_seconds(options["frozen_seconds"], "--frozen-seconds", may_be_infinite=True)
    if options["ttl"] is not None and not to_seconds(options["ttl"], "--ttl"):
        raise ConfigError("invalid --ttl 0: expected a number of seconds above 0")
    return WorkerSettings(**options)


def run_worker(settings: WorkerSettings) -> None:
    """Import the app that the settings name, and run its worker."""
    gc.set_threshold(*GC_THRESHOLDS)  # before the import, so that the program may set others
    app = load(settings.target)
    hide_passwords_in_argv()
    # After the import, so that this does nothing if the program configures logging itself.
    logging.basicConfig(level=logging.getLogger("quorate").level, handlers=logging.getLogger("quorate").handlers)
    try:
        run_apps({app: settings}, settings.http)
    except CallFailed as error:  # a lifespan hook failed
        _log.error("%s", error, exc_info=error.__cause__)
        raise SystemExit(1) from None


def run_apps(apps: Mapping[App, WorkerSettings], http: str | None, *, forces_exit: bool = True) -> None:
    """Run a worker of each app until SIGTERM or SIGINT, or until one fails. Then they all hand over their keys.

    With ``forces_exit``, the process ends a few seconds later, even if code of an app still runs.
    """
    if http is not None:
        with contextlib.suppress(ImportError):  # /metrics says what to install
            for app in apps:
                app.enable_metrics(importlib.import_module("prometheus_client").REGISTRY)
    if forces_exit:  # the process belongs to the worker
        # A large program has half a million objects. Each full collection would scan them while it holds the GIL.
        gc.freeze()
    with restoring_signals(STOP_SIGNALS if is_main_thread() and not forces_exit else ()):
        _run(_work(apps, http, forces_exit))


def hide_passwords_in_argv() -> None:
    """Mask the passwords of URLs in ``sys.argv``, which error trackers attach to their events and traces."""
    for position, word in enumerate(sys.argv):
        option, separator, value = word.partition("=")
        if position and sys.argv[position - 1] in _URL_OPTIONS:
            sys.argv[position] = redact(word)
        elif option in _URL_OPTIONS:
            sys.argv[position] = option + separator + redact(value)


def _run(main: Coroutine[Any, Any, None]) -> None:
    module: Any = asyncio
    with contextlib.suppress(ImportError):  # running inside `except` would put this error before every traceback
        module = importlib.import_module("uvloop")
    module.run(main)


async def _work(apps: Mapping[App, WorkerSettings], http: str | None, forces_exit: bool) -> None:
    with contextlib.suppress(asyncio.CancelledError), _cancel_on_signal(), contextlib.ExitStack() as stack:
        workers = [settings.create_worker(app) for app, settings in apps.items()]
        if http is not None:
            _log_address(stack.enter_context(worker_server(http, workers)))
        for app, settings in apps.items():
            if settings.wait:
                await wait_for_store(settings.url, os.environ.get(VARIABLE) or CLUSTER, app.name, settings.wait)
        has_started = asyncio.Event()
        try:
            await _serve_together(workers, has_started)
        finally:
            if forces_exit and has_started.is_set():
                stack.push(_exit_after_stop)


async def _serve_together(workers: Sequence[Running], has_started: asyncio.Event) -> None:
    """Serve until a cancel or the first error. The workers stop concurrently, so each gets the full stop time."""
    tasks = [asyncio.create_task(_serve(worker, has_started)) for worker in workers]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        with contextlib.suppress(asyncio.CancelledError):  # a signal may follow an error
            await asyncio.wait(tasks)
        for outcome in await asyncio.gather(*tasks, return_exceptions=True):
            if outcome is not None and not isinstance(outcome, asyncio.CancelledError):
                raise outcome


async def _serve(worker: Running, has_started: asyncio.Event) -> None:
    async with worker:
        has_started.set()
        fields = {"app": worker.app.name, "worker": worker.name}
        _log.info("worker started", extra={"fields": fields | {"pid": os.getpid()}})
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            _log.info("worker stopping", extra={"fields": fields})


def _exit_after_stop(error_class: type[BaseException] | None, *_: object) -> None:
    force_exit_soon(0 if error_class is asyncio.CancelledError else 1)  # a signal cancels the worker's task


def _log_address(server: Health) -> None:
    if not server.address.startswith("unix:"):  # the system may have chosen the port
        _log.info("serving HTTP", extra={"fields": {"address": server.address}})


@contextlib.contextmanager
def _cancel_on_signal() -> Iterator[None]:
    """Cancel the current task on the first SIGTERM or SIGINT.

    Ctrl-C reaches a worker twice, from the terminal and from the process that started it, so a later SIGTERM is
    ignored. A later SIGINT exits immediately.
    """
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None, "runs as a coroutine"
    is_stopping = False

    def stop(number: int) -> None:
        nonlocal is_stopping
        if not is_stopping:
            is_stopping = True
            task.cancel()
        elif number == signal.SIGINT:
            os._exit(128 + signal.SIGINT)

    if is_main_thread():  # otherwise the signals belong to the host, and the worker ends with its process
        for number in STOP_SIGNALS:
            loop.add_signal_handler(number, stop, number)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    yield  # the handlers stay until the loop ends, so that no signal interrupts the shutdown


def worker_command(settings: WorkerSettings, *extra: str) -> list[str]:
    """Return the command that starts a worker with these settings. It dies with this process."""
    options = {
        "--url": None if settings.url == os.environ.get("QUORATE_URL") else settings.url,  # it may have a password
        "--name": settings.name or None,
        "--listen": settings.listen,
        "--advertise": settings.advertise,
        "--zone": settings.zone,
        "--http": settings.http,
        "--log-level": settings.log_level,
        "--log-format": settings.log_format,
        "--stop-seconds": settings.stop_seconds,
        "--frozen-seconds": settings.frozen_seconds,
        "--ttl": settings.ttl,
        "--wait": settings.wait,
        "--threads": settings.threads,
        "--processes": settings.processes,
        "--child-tasks": settings.child_tasks,
    }
    words = [f"{name}={value}" for name, value in options.items() if value is not None]
    words += [f"--queue={queue}" for queue in settings.queues]
    words += [f"--label={label}" for label in settings.labels] + ["--dedicated"] * settings.dedicated
    words += [*extra, f"--parent={os.getpid()}"]
    if settings.program:
        return [*settings.program, *words]
    return [*python_module("quorate"), "app", "run", *words, "--", settings.target]


class _Worker(Child):
    """A worker process."""

    restart_seconds = 1.0

    def __init__(self, settings: WorkerSettings) -> None:
        self._command: Final = worker_command(settings)
        self.crashes = 0
        super().__init__()

    def spawn(self) -> subprocess.Popen[bytes]:
        return subprocess.Popen(self._command)

    def handle_exit(self, code: int) -> bool:
        if code == EXIT_USAGE:
            return False
        self.crashes += 1
        reason = {"signal": signal_name(-code)} if code < 0 else {"exit_code": code}
        _log.warning("worker exited; restarting it", extra={"fields": {"pid": self.process.pid, **reason}})
        return True


def supervise(settings: WorkerSettings, count: int, *, reload: bool) -> int:
    """Keep ``count`` workers running until SIGTERM or SIGINT; return the exit code.

    If one worker exits with a usage error, all of them stop. With ``reload``, the supervisor keeps running instead, and
    restarts all workers when a Python file under the current directory changes.
    """
    with Signals() as signals, handling([signal.SIGCHLD], signal.SIG_DFL), contextlib.ExitStack() as stack:
        numbered = [settings.numbered(number) if count > 1 else settings for number in range(count)]
        workers: list[_Worker] = []
        if settings.http is not None:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-", dir=temporary_parent()))
            paths = [f"{folder}/{number}" for number in range(count)]
            numbered = [replace(worker, http=f"unix:{path}") for worker, path in zip(numbered, paths, strict=True)]
            server = supervisor_server(settings.http, paths, lambda: [worker.crashes for worker in workers])
            _log_address(stack.enter_context(server))
        changes = stack.enter_context(contextlib.closing(watch_files(POLL_SECONDS)))
        if reload:
            next(changes)  # watch before the workers read the files
        workers += map(_Worker, numbered)
        try:
            while not signals.wait(POLL_SECONDS):
                if reload and (changed := next(changes)):
                    _log.info("restarting workers", extra={"fields": {"changed": changed[0]}})
                    stop_all(workers, settings.stop_seconds + EXIT_SECONDS)
                    for worker in workers:
                        worker.start()
                for worker in workers:
                    if worker.process.poll() == EXIT_USAGE and not reload:
                        return EXIT_USAGE
                    worker.restart_if_exited()
        finally:
            stop_all(workers, settings.stop_seconds + EXIT_SECONDS)
    return 0
