"""The processes of ``quorate app run``: a worker, and a supervisor of several workers.

This file also imports the app from its module. _app_run.py has the options of the command.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import logging
import os
import signal
import subprocess
import tempfile
from collections.abc import Coroutine, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

from quorate.app import App
from quorate.cli.commands.app.health import supervisor_server, worker_server
from quorate.cli.commands.app.loading import load
from quorate.cli.commands.app.reload import watch_files
from quorate.cli.processes.children import Child, signal_name, stop_all
from quorate.cli.processes.signals import Signals
from quorate.engine.python import python_module
from quorate.errors import CallFailed, ConfigError
from quorate.node.health import Health

__all__ = ["Settings", "run_worker", "supervise", "worker_command"]

POLL_SECONDS: Final = 0.2
"""Seconds between checks of workers and files."""
STOP_SECONDS: Final = 40.0
"""The time that a worker has to hand over its keys. The worker itself gives up after 30 seconds."""
EXIT_USAGE: Final = 2
"""The exit code of a worker that would fail again, until its module, its app or an option changes."""

_log = logging.getLogger("quorate.cli")


@dataclass(frozen=True)
class Settings:
    """The settings of a worker."""

    target: str
    url: str | None = None
    name: str = ""
    listen: str | None = None
    advertise: str | None = None
    zone: str | None = None
    labels: tuple[str, ...] = ()
    http: str | None = None
    log_level: str = "info"
    log_format: str = "text"

    def numbered(self, number: int) -> Settings:
        """Return the settings of one of several workers, with a different name and port."""
        changed = dict(vars(self))
        if self.name:
            changed["name"] = f"{self.name}-{number + 1}"
        if self.listen is not None:
            host, _, port = self.listen.rpartition(":")
            if port.isdecimal() and int(port):
                changed["listen"] = f"{host}:{int(port) + number}"
        return Settings(**changed)


def run_worker(settings: Settings) -> None:
    """Run a worker until SIGTERM or SIGINT, then hand over its keys."""
    app = load(settings.target)
    # After the import, so that this does nothing if the program configures logging itself.
    logging.basicConfig(level=settings.log_level.upper(), handlers=logging.getLogger("quorate").handlers)
    if settings.http is not None:
        with contextlib.suppress(ConfigError):  # /metrics says what to install
            app.enable_metrics()
    try:
        _run(_work(app, settings))
    except CallFailed as error:  # of a lifespan
        _log.error("%s", error, exc_info=error.__cause__)
        raise SystemExit(1) from None


def _run(main: Coroutine[Any, Any, None]) -> None:
    module: Any = asyncio
    with contextlib.suppress(ImportError):  # running inside `except` would put this error before every traceback
        module = importlib.import_module("uvloop")
    module.run(main)


async def _work(app: App, settings: Settings) -> None:
    with contextlib.suppress(asyncio.CancelledError), _cancelled_by_signals(), contextlib.ExitStack() as stack:
        running = app.run(
            settings.url, name=settings.name, listen=settings.listen, advertise=settings.advertise, zone=settings.zone,
            labels=settings.labels,
        )  # fmt: skip
        if settings.http is not None:
            _announce(stack.enter_context(worker_server(settings.http, running)))
        async with running:
            _log.info("worker started", extra={"fields": {"app": app.name, "worker": running.name, "pid": os.getpid()}})
            try:
                await asyncio.get_running_loop().create_future()
            finally:
                _log.info("worker stopping", extra={"fields": {"app": app.name, "worker": running.name}})


def _announce(server: Health) -> None:
    if not server.address.startswith("unix:"):  # the system may have chosen the port
        _log.info("serving HTTP", extra={"fields": {"address": server.address}})


@contextlib.contextmanager
def _cancelled_by_signals() -> Iterator[None]:
    """Cancel the current task by the first SIGTERM or SIGINT.

    Ctrl-C reaches a worker twice, from the terminal and from the process that started it, so a later SIGTERM changes
    nothing. A later SIGINT ends the process at once.
    """
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None, "runs as a coroutine"
    is_leaving = False

    def leave(number: int) -> None:
        nonlocal is_leaving
        if not is_leaving:
            is_leaving = True
            task.cancel()
        elif number == signal.SIGINT:
            os._exit(128 + signal.SIGINT)

    for each in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(each, leave, each)
    yield  # the handlers stay until the loop ends, so that no signal interrupts the end


def worker_command(settings: Settings, *more: str) -> list[str]:
    """Return the command that starts ``quorate app run`` with these settings. It ends with this process."""
    options = {
        "--url": settings.url,
        "--name": settings.name or None,
        "--listen": settings.listen,
        "--advertise": settings.advertise,
        "--zone": settings.zone,
        "--http": settings.http,
        "--log-level": settings.log_level,
        "--log-format": settings.log_format,
    }
    words = [f"{name}={value}" for name, value in options.items() if value is not None]
    words += [f"--label={label}" for label in settings.labels]
    return [*python_module("quorate"), "app", "run", *words, *more, f"--parent={os.getpid()}", "--", settings.target]


class _Worker(Child):
    """A worker process."""

    restart_seconds = 1.0

    def __init__(self, settings: Settings) -> None:
        self._command: Final = worker_command(settings)
        super().__init__()

    def spawn(self) -> subprocess.Popen[bytes]:
        return subprocess.Popen(self._command)

    def handle_exit(self, code: int) -> bool:
        if code == EXIT_USAGE:
            return False
        reason = {"signal": signal_name(-code)} if code < 0 else {"exit_code": code}
        _log.warning("worker exited; restarting it", extra={"fields": {"pid": self.process.pid, **reason}})
        return True


def supervise(settings: Settings, count: int, *, reload: bool) -> int:
    """Keep ``count`` workers running until SIGTERM or SIGINT; return the exit code.

    A worker that was called wrongly ends all of them. With ``reload`` all workers are started again when a Python file
    below the current directory changes.
    """
    with Signals() as signals, contextlib.ExitStack() as stack:
        numbered = [settings.numbered(number) if count > 1 else settings for number in range(count)]
        if settings.http is not None:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-"))
            paths = [f"{folder}/{number}" for number in range(count)]
            numbered = [replace(own, http=f"unix:{path}") for own, path in zip(numbered, paths, strict=True)]
            _announce(stack.enter_context(supervisor_server(settings.http, paths)))
        changes = stack.enter_context(contextlib.closing(watch_files(POLL_SECONDS)))
        if reload:
            next(changes)  # watch before the workers read the files
        workers = [_Worker(own) for own in numbered]
        try:
            while not signals.wait(POLL_SECONDS):
                if reload and (changed := next(changes)):
                    _log.info("restarting workers", extra={"fields": {"changed": changed[0]}})
                    stop_all(workers, STOP_SECONDS)
                    for worker in workers:
                        worker.start()
                for worker in workers:
                    if worker.process.poll() == EXIT_USAGE and not reload:
                        return EXIT_USAGE
                    worker.restart_if_exited()
        finally:
            stop_all(workers, STOP_SECONDS)
    return 0
