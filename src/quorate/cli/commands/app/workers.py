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
import sys
import tempfile
import time
import traceback
from collections.abc import Coroutine, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

from quorate.app import App
from quorate.cli.commands.app.health import supervisor_server, worker_server
from quorate.cli.commands.app.reload import watch_files
from quorate.cli.processes.signals import Signals
from quorate.engine.python import python_module
from quorate.errors import CallFailed, ConfigError
from quorate.node.health import Health

__all__ = ["Settings", "load", "run_worker", "supervise", "worker_command"]

LOOK_SECONDS: Final = 0.2
"""Seconds between checks of workers and files."""
RESTART_SECONDS: Final = 1.0
"""The minimum time between two starts of a worker."""
STOP_SECONDS: Final = 40.0
"""The time that a worker has to hand over its keys. The worker itself gives up after 30 seconds."""
CALLED_WRONGLY: Final = 2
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


def load(target: str) -> App:
    """Import ``MODULE:APP``, as uvicorn does: the current directory comes first on the path.

    Raises ConfigError if there is no such module or app. An error inside of the module is printed with its traceback.
    """
    module_name, _, attributes = target.partition(":")
    if "" in module_name.split(".") or not attributes or "/" in module_name or module_name.endswith(".py"):
        raise ConfigError(f"invalid app {target!r}: expected MODULE:APP, such as shop:app for `app` in shop.py")
    if "" not in sys.path and os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        module = importlib.import_module(module_name)
    except ImportError as error:
        if isinstance(error, ModuleNotFoundError) and error.name and f"{module_name}.".startswith(f"{error.name}."):
            raise ConfigError(
                f"module {module_name!r} not found in {os.getcwd()} or among the installed packages; run this in "
                "the directory of your program"
            ) from None
        raise _failed(module_name) from error
    except Exception as error:
        raise _failed(module_name) from error
    found: Any = module
    for name in attributes.split("."):
        if not hasattr(found, name):
            apps = [name for name, value in vars(module).items() if isinstance(value, App)]
            raise ConfigError(
                f"{module_name} has no attribute {attributes!r}; its apps are: {', '.join(apps) or 'none'}"
            )
        found = getattr(found, name)
    if not isinstance(found, App):
        raise ConfigError(f"{target} is not an app but of type {type(found).__name__}; name a quorate.app.App")
    return found


def _failed(module_name: str) -> ConfigError:
    traceback.print_exc()
    return ConfigError(f"cannot import {module_name}; correct the error above")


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


class _Worker:
    """A worker process, started again when it ends."""

    def __init__(self, settings: Settings) -> None:
        self._command: Final = worker_command(settings)
        self.start()

    def start(self) -> None:
        self.started_at = time.monotonic()
        self.process = subprocess.Popen(self._command)

    def stop(self) -> None:
        for number in (signal.SIGCONT, signal.SIGTERM):  # it may be paused
            self.process.send_signal(number)  # does nothing after the process has ended

    def wait(self) -> None:
        try:
            self.process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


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
        changes = stack.enter_context(contextlib.closing(watch_files(LOOK_SECONDS)))
        if reload:
            next(changes)  # watch before the workers read the files
        workers = [_Worker(own) for own in numbered]
        try:
            while not signals.wait(LOOK_SECONDS):
                if reload and (changed := next(changes)):
                    _log.info("restarting workers", extra={"fields": {"changed": changed[0]}})
                    _stop(workers)
                    for worker in workers:
                        worker.start()
                for worker in workers:
                    code = worker.process.poll()
                    if code == CALLED_WRONGLY and not reload:
                        return code
                    is_due = time.monotonic() - worker.started_at >= RESTART_SECONDS
                    if code is not None and code != CALLED_WRONGLY and is_due:
                        _log.warning("worker exited; restarting it", extra={"fields": _ending(worker, code)})
                        worker.start()
        finally:
            _stop(workers)
    return 0


def _stop(workers: list[_Worker]) -> None:
    for worker in workers:
        worker.stop()
    for worker in workers:
        worker.wait()


def _ending(worker: _Worker, code: int) -> dict[str, Any]:
    reason = {"signal": signal.Signals(-code).name} if code < 0 else {"exit_code": code}
    return {"pid": worker.process.pid, **reason}
