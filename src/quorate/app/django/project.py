"""Finds and checks the Quorate apps in Django's settings. Django's task API is imported only if ``TASKS`` is set."""

from __future__ import annotations

import importlib.util
import pkgutil
from typing import Any

from django.conf import settings
from django.core import checks
from django.db import connections

from quorate.app import App
from quorate.app.common.django_tests import is_django_test
from quorate.app.django.connections import configured_url, dialect_of, manage_connections, url
from quorate.app.django.pools import THREADS, count_connections, find_small_pools
from quorate.client.urls import is_postgres
from quorate.errors import ConfigError

__all__ = ["check_project", "find_aliases", "find_backends", "find_configured_app", "find_url_for_enqueue"]


def find_backends() -> list[Any]:
    """Return Quorate's backends in ``TASKS``."""
    if not getattr(settings, "TASKS", None):
        return []
    from django.tasks import task_backends

    from quorate.app.django.backend import Backend

    return [backend for backend in task_backends.all() if isinstance(backend, Backend)]


def find_configured_app() -> App | None:
    """Import the app that the setting ``QUORATE_APP`` names, if there is one. Raises ConfigError."""
    if (target := getattr(settings, "QUORATE_APP", None)) is None:
        return None
    advice = 'expected "MODULE:APP" for a quorate.app.App, such as "shop.flows:app"'
    try:
        app = pkgutil.resolve_name(target)
    except (ImportError, AttributeError, TypeError, ValueError) as error:
        raise ConfigError(f"invalid QUORATE_APP={target!r} ({error}): {advice}") from error
    if not isinstance(app, App):
        raise ConfigError(f"invalid QUORATE_APP={target!r}: {advice}")
    app._is_django = True
    manage_connections(app)  # the app may use the ORM without declaring a database
    return app


def find_url_for_enqueue(app_name: str) -> str | None:
    """Return the URL of the project's workers if an app is ``QUORATE_APP``, and else None. Raises ConfigError.

    In a test, only an explicit QUORATE_URL is used. A connection to the test's database would keep Django from dropping
    that database.
    """
    if (is_django_test() and not configured_url()) or (app := find_configured_app()) is None:
        return None
    return url() if app.name == app_name else None


def find_aliases() -> dict[App, str]:
    """Return the project's apps, each with the alias of the database from which its URL follows. Raises ConfigError."""
    aliases = {backend.app: backend._task_app.database.name for backend in find_backends()}
    project_app = find_configured_app()
    return aliases if project_app is None else aliases | {project_app: "default"}


def check_project(**kwargs: Any) -> list[Any]:
    """Report settings with which a worker cannot start, or with which transactions or tasks would fail."""
    try:
        project_app = find_configured_app()
        # Skip the backends that have errors, because Django's own check reports those.
        backends = [
            backend for backend in find_backends() if not any(message.is_serious() for message in backend.check())
        ]
        app_aliases = [(backend.app, backend._task_app.database.name) for backend in backends]
        app_aliases += [] if project_app is None else [(project_app, "default")]
        names = [app.name for app, _ in app_aliases]
        for app, alias in app_aliases:
            if names.count(app.name) > 1:
                raise ConfigError(f'two apps have the name {app.name}: give a backend another OPTIONS["name"]')
            if is_postgres(url(alias)) and importlib.util.find_spec("asyncpg") is None:
                raise ConfigError("workers that keep their state in PostgreSQL need asyncpg: pip install asyncpg")
        aliases = {name for app, _ in app_aliases for name, database in app.databases.items() if database.own_pool}
        sqlite_aliases = [alias for alias in sorted(aliases) if dialect_of(alias) == "sqlite"]
    except (ConfigError, ImportError) as error:
        return [checks.Error(str(error), id="quorate.E003")]
    threads = [backend._task_app.count_threads(backend._task_app.queues) for backend in backends]
    warnings = _check_pools(threads + [THREADS] * (project_app is not None))
    if project_app is not None:
        warnings += [checks.Warning(text, obj="QUORATE_APP", id="quorate.W005") for text in _type_problems(project_app)]
    return warnings + [
        checks.Warning(
            'a transaction that reads and then writes fails with "database is locked" while a worker writes',
            hint='Set "OPTIONS": {"transaction_mode": "IMMEDIATE"}.', obj=f'DATABASES["{alias}"]', id="quorate.W001",
        )
        for alias in sqlite_aliases
        if str(connections[alias].settings_dict["OPTIONS"].get("transaction_mode")).upper()
        not in ("IMMEDIATE", "EXCLUSIVE")
    ]  # fmt: skip


def _type_problems(app: App) -> list[str]:
    """Describe the annotations that no value can satisfy. They are warnings, because errors would block ``migrate``."""
    problems, functions = [], [subscription.method._types for subscription in app.subscriptions]
    for definition in list(app.definitions.values()):  # an annotation may import a module that declares more
        try:
            if program := getattr(definition.cls, "__quorate_program__", None):
                functions += program.function_types()
            elif not definition.is_internal:
                functions += [method._types for method in definition.methods.values()]
        except ConfigError as error:
            problems.append(str(error))
        except Exception as error:  # evaluating an annotation may raise anything
            problems.append(f"{definition.name} has an annotation that cannot be resolved: {error}")
    return problems + [problem for types in functions for problem in types.find_problems()]


def _check_pools(threads: list[int]) -> list[Any]:
    needed = count_connections(threads)
    return [
        checks.Warning(
            f"the pool has at most {size} connections, but a worker needs {needed}: it runs fewer plain functions at a "
            "time, and async tasks may fail while they wait for a connection",
            hint=f'Set the pool\'s "max_size" to {needed}, or lower OPTIONS["concurrency"] in TASKS.',
            obj=f'DATABASES["{alias}"]', id="quorate.W002",
        )
        for alias, size in find_small_pools(threads).items()
    ]  # fmt: skip
