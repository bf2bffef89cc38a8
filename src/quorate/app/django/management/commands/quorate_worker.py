"""``manage.py quorate_worker``: runs the app of each task backend, and the app in ``QUORATE_APP``, in one process.

The options and the processes are those of ``quorate app run``. This file only finds the apps in Django's settings.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import sys
from argparse import SUPPRESS, ArgumentParser
from dataclasses import replace
from typing import Any, Final

import click
from django.core.management.base import CommandError

from quorate._process.inherited import reset_process
from quorate._process.process_one import leave_process_one
from quorate.app import App
from quorate.app.common.django_tests import inherited_url, is_django_test, refuse_real_url
from quorate.app.django.base_command import ProcessAwareCommand
from quorate.app.django.connections import OPTION_VARIABLE, embedded_node, url
from quorate.app.django.pools import THREADS, fit_to_pools, grow_pools
from quorate.app.django.project import find_aliases, find_backends, find_configured_app
from quorate.cli.commands.app.run import run
from quorate.cli.commands.app.workers import (
    GC_THRESHOLDS,
    WorkerSettings,
    apply_options,
    hide_passwords_in_argv,
    run_apps,
    supervise,
)
from quorate.cli.output.logs import configure_logging
from quorate.cli.processes.console import console_process
from quorate.engine.python import find_python
from quorate.errors import ConfigError, QuorateError

__all__ = ["Command"]

_OPTIONS: Final = {
    option.opts[0].removeprefix("--").replace("-", "_"): option
    for option in run.params
    if isinstance(option, click.Option) and option.name != "up"
}
"""The options of ``quorate app run``, by the names that ``call_command()`` takes. The settings name the cluster."""
_OWN_HELP: Final = {
    "url": "The URL of the cluster or service.  [default: QUORATE_URL, or the project's database]",
    "queue": "Take only these queues, separated by commas. Can be repeated.  [default: all queues]",
    "threads": "How many plain functions of each app run at a time.  [default: 16 for each queue]",
    "label": "Label that QUORATE_APP can require. Can be repeated.",
}


class Command(ProcessAwareCommand):
    """The management command ``quorate_worker``."""

    help = "Run Django's tasks, and the app in the setting QUORATE_APP, until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the options. Their values stay text here, because click checks them."""
        for name, option in _OPTIONS.items():
            text = SUPPRESS if option.hidden else _OWN_HELP.get(name, option.help)
            if option.is_flag:
                parser.add_argument(*option.opts, action="store_true", help=text)
                continue
            if option.show_default:
                text = f"{text}  [default: {option.default}]"
            metavar = "|".join(option.type.choices) if isinstance(option.type, click.Choice) else option.metavar
            action = "append" if option.multiple else "store"
            parser.add_argument(*option.opts, action=action, metavar=metavar, help=text)

    def handle(self, *arguments: Any, **given: Any) -> None:
        """Run the worker, or a supervisor of several."""
        if self.owns_process:
            leave_process_one()
            reset_process()
        try:
            with contextlib.ExitStack() as stack:
                self._run(given, stack)
        except QuorateError as error:
            raise CommandError(str(error), returncode=2 if isinstance(error, ConfigError) else 1) from error

    def _run(self, given: dict[str, Any], stack: contextlib.ExitStack) -> None:
        # This needs the original sys.argv, so it runs before the passwords are masked.
        program = self._find_program(given)
        if self.owns_process:
            hide_passwords_in_argv()
        options = parse_options(given)
        reload, with_console = options.pop("reload"), options.pop("with_console")
        del options["up"]
        if given_url := options.pop("url"):
            os.environ[OPTION_VARIABLE] = given_url
            stack.callback(os.environ.pop, OPTION_VARIABLE)
        settings = apply_options(**options)
        _configure_logging(settings, given["verbosity"])
        apps = plan_workers(settings)
        aliases = list(dict.fromkeys(alias for app, alias in find_aliases().items() if app in apps))
        is_supervisor = options["workers"] > 1 or reload
        if is_supervisor and is_django_test():
            raise ConfigError(
                "a test of Django cannot pass --workers or --reload, because new processes would use the real "
                "databases: run one worker, or use quorate.testing.run_app_sync(app, workers=2)"
            )
        for plan in apps.values():
            refuse_real_url(inherited_url(plan.url))
        # A supervisor takes part in the node too. So the node stays while workers restart, and until all have stopped.
        for alias in aliases:
            stack.enter_context(embedded_node(alias))
        if with_console:
            self.stderr.write(f"console: {stack.enter_context(console_process(url(aliases[0])))}", str)
        if is_supervisor:
            settings = replace(settings, program=program)
            if exit_code := supervise(settings, options["workers"], reload=reload):
                raise CommandError("a worker cannot start: see its error above", returncode=exit_code)
            return
        if self.owns_process:
            gc.set_threshold(*GC_THRESHOLDS)
        grow_pools([plan.threads or THREADS for plan in apps.values()])
        run_apps(apps, settings.http, forces_exit=self.owns_process)

    def _find_program(self, given: dict[str, Any]) -> tuple[str, ...]:
        """Return the command that runs one worker of this project. The settings module is in the environment."""
        words = ["quorate_worker", "--skip-checks", f"--verbosity={given['verbosity']}"]
        if given.get("pythonpath"):
            words.append(f"--pythonpath={given['pythonpath']}")
        count = len(sys.argv) - 1
        if self.owns_process and count and sys.orig_argv[-count:] == sys.argv[1:]:
            return sys.executable, *sys.orig_argv[1:-count], *words  # manage.py may prepare the environment
        code = f"import sys; sys.path = {sys.path!r}; import django.core.management as m; m.execute_from_command_line()"
        return find_python(), "-c", code, *words


def parse_options(given: dict[str, Any]) -> dict[str, Any]:
    """Return the options as ``quorate app run`` gets them. The URL and the log options are None unless given."""
    words = []
    for name, option in _OPTIONS.items():
        if option.is_flag:
            words += option.opts * bool(given[name])
        elif given[name] is not None:
            values = given[name] if isinstance(given[name], (list, tuple)) else [given[name]]
            words += [f"{option.opts[0]}={value}" for value in values]
    try:
        options = run.make_context("quorate_worker", [*words, "--", ""]).params
    except click.UsageError as error:
        raise ConfigError(error.format_message()) from None
    return options | {name: None for name in ("url", "log_level", "log_format") if given[name] is None}


def _configure_logging(settings: WorkerSettings, verbosity: int) -> None:
    """Log to standard error, unless the project has its own handlers. The log options override those."""
    log, level = logging.getLogger("quorate"), settings.log_level or ("info" if verbosity else "warning")
    if settings.log_format is not None or not logging.getLogger("quorate.app").hasHandlers():
        configure_logging(sys.stderr, level=level, log_format=settings.log_format or "text")
    if settings.log_level is not None:
        log.setLevel(level.upper())
    if (settings.log_level or settings.log_format) and log.handlers and not log.propagate:
        logging.basicConfig(level=level.upper(), handlers=log.handlers)  # for the loggers of the project


def plan_workers(settings: WorkerSettings) -> dict[App, WorkerSettings]:
    """Return the apps to run, each with its own URL, labels, queues and threads. Raises ConfigError."""
    task_apps, project_app = [backend._task_app for backend in find_backends()], find_configured_app()
    queues = {queue for task_app in task_apps for queue in task_app.queues}
    own_queues = set() if project_app is None else project_app.queues.keys()
    chosen = {name for text in settings.queues for name in text.replace(",", " ").split() or [text]}
    if unknown := chosen - queues - own_queues:
        app_queues = f", and QUORATE_APP has {', '.join(sorted(own_queues))}" if own_queues else ""
        raise ConfigError(
            f"unknown queue {min(unknown)!r}: TASKS has {', '.join(sorted(queues)) or 'none'}{app_queues}"
        )
    plans, threads = {}, []
    for task_app in task_apps:
        for problem in task_app.import_tasks():
            raise problem
        if names := sorted(task_app.queues.keys() & (chosen or queues)):
            labels = tuple(task_app.queues[name].__quorate__.name for name in names)
            plans[task_app.app] = replace(settings, labels=labels, queues=(), dedicated=False)
            threads.append(task_app.count_threads(names))
    if project_app is not None:
        # Only a name that TASKS lacks restricts this app, so a worker for one of Django's queues still runs all of it.
        plans[project_app] = replace(settings, queues=tuple(sorted(chosen & own_queues)) if chosen - queues else ())
        threads.append(THREADS)
    if not plans:
        raise ConfigError('there is nothing to run: name "quorate.app.django.Backend" in TASKS, or set QUORATE_APP')
    threads = fit_to_pools(threads) if settings.threads is None else [settings.threads] * len(plans)
    aliases = find_aliases()
    return {
        app: replace(plan, url=url(aliases[app]), threads=count)
        for (app, plan), count in zip(plans.items(), threads, strict=True)
    }
