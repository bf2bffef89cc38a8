"""Lets a Quorate app use a database in Django's settings, both for transactions and to store the app's state."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any, Final, final
from urllib.parse import urlencode

from asgiref.sync import SyncToAsync
from django.conf import settings
from django.db import close_old_connections, connections, reset_queries

from quorate import Node
from quorate._paths import real_socket
from quorate.api.sharing import socket_path
from quorate.app import App, CallInfo, Database
from quorate.app.common.django_internals import may_have_thread
from quorate.app.common.django_tests import add_real_url, environment_url, register_environment_url
from quorate.app.database.drivers import Dialect, pool_of
from quorate.app.model.extensions import Finish, Observer
from quorate.client.urls import VARIABLE
from quorate.errors import ConfigError

__all__ = [
    "OPTION_VARIABLE", "configured_url", "database", "dialect_of", "embedded_node", "manage_connections",
    "register_real_settings", "url",
]  # fmt: skip

OPTION_VARIABLE: Final = "_QUORATE_URL_OPTION"
"""Passes ``quorate_worker --url``, which overrides the settings, on to the command's child processes."""
_PARAMETERS: Final = {"NAME": "dbname", "USER": "user", "PASSWORD": "password", "HOST": "host", "PORT": "port"}
"""Maps the keys of an entry in ``DATABASES`` to the parameters of a PostgreSQL URL."""
_DJANGO_ONLY_OPTIONS: Final = (
    "autocommit", "context", "cursor_factory", "isolation_level", "pool", "prepare_threshold", "row_factory",
    "server_side_binding",
)  # fmt: skip

_real_database_names: Final[dict[str, object]] = {}
"""The ``NAME`` of each database before a test runner has replaced it."""


def database(app: App, alias: str = "default") -> Database:
    """Declare a database of Django's settings for an ``app``: ``shop = quorate.app.django.database(app)``.

    This calls :meth:`~quorate.app.App.database` with the name ``alias``, and workers need not provide a resource for
    it. Django's broken or expired connections are closed before and after each call of the app's sync (plain
    ``def``) functions, as they are for a web request. Inside ``atomic()``, the ``enqueue`` of the app's tasks is part
    of the transaction.

    Raises ConfigError if the app has a database of that name.
    """
    declared = app.database(alias)
    declared.own_pool = functools.partial(_usable_alias, alias)
    app._enqueuer.outboxes[alias] = declared._insert_enqueued
    manage_connections(app)
    return declared


def manage_connections(app: App) -> None:
    """Close Django's broken or expired connections before and after each call of an app's plain ``def`` functions.

    Calling this again for the same app does nothing.
    """
    if _close_old_connections_around not in app.extensions._thread_middleware:
        app.thread_middleware(_close_old_connections_around)
        app.extensions.add_observer(_BrokenConnectionCloser())


def _close_old_connections_around(call: CallInfo, proceed: Callable[[], Any]) -> Any:
    """Thread middleware that cleans up Django's connections around a call, as Django does around a web request."""
    reset_queries()
    close_old_connections()
    try:
        return proceed()
    finally:
        close_old_connections()


@final
class _BrokenConnectionCloser(Observer):
    """After a failure, closes the broken connections of the one thread in which ``async def`` functions use the ORM.

    Otherwise all their queries would fail forever after a restart of the database. A connection that is merely old
    stays open, because another function may be reading from it.
    """

    def __init__(self) -> None:
        self._check: Future[None] | None = None

    def invoke(self, call: CallInfo) -> Finish:
        return self._finish

    def _finish(self, error: BaseException | None) -> None:
        if error is None or not may_have_thread(SyncToAsync.single_thread_executor):  # most apps never start it
            return
        if self._check is None or self._check.running() or self._check.done():
            with contextlib.suppress(RuntimeError):  # the interpreter is exiting
                self._check = SyncToAsync.single_thread_executor.submit(_close_broken_connections)


def _close_broken_connections() -> None:
    for connection in connections.all(initialized_only=True):
        if connection.errors_occurred and connection.connection is not None and not connection.is_usable():
            connection.close()


def dialect_of(alias: str) -> Dialect:
    """Return the kind of a database. Raises ConfigError for an unknown alias, or an unsupported kind."""
    return pool_of(str(alias), str(alias)).dialect


def _usable_alias(alias: str) -> str:
    """Return the alias, or raise ConfigError if it names an in-memory SQLite database.

    A worker cannot use such a database, because a write fails at once if another thread is reading.
    """
    if dialect_of(alias) == "sqlite" and connections[alias].is_in_memory_db():
        raise ConfigError(
            f"a worker cannot share the database {alias}, which is in memory: use a file. For tests, set "
            f'DATABASES["{alias}"]["TEST"] = {{"NAME": BASE_DIR / "test.sqlite3"}}'
        )
    return alias


@functools.cache  # run only once, although a test that overrides INSTALLED_APPS sets the apps up again
def register_real_settings() -> None:
    """Note the URLs and the databases that tests must not reach. Call this while Django is set up."""
    register_environment_url()
    add_real_url(environment_url())  # the settings may have loaded a .env file after the first call
    if isinstance(configured := getattr(settings, VARIABLE, None), str):
        setattr(settings, VARIABLE, add_real_url(configured))
    _real_database_names.update({alias: entry.get("NAME") for alias, entry in settings.DATABASES.items()})


def _is_real_database(alias: str) -> bool:
    """Return whether an alias still points to the project's real database instead of a test database.

    A test runner replaces only the databases that its tests declare.
    """
    entry = connections[alias].settings_dict
    name = entry["NAME"]
    has_test_name = name == entry["TEST"]["NAME"] or str(name).startswith("test_")  # as in a test's child process
    return name == _real_database_names.get(alias, name) and not has_test_name


def configured_url() -> str:
    """Return the URL of the option ``--url``, the settings or the environment, or an empty string."""
    return os.environ.get(OPTION_VARIABLE) or getattr(settings, VARIABLE, None) or environment_url()


def _directory_beside(alias: str) -> str:
    name = str(connections[alias].settings_dict["NAME"])
    path = name.removeprefix("file:").partition("?")[0] if name.startswith("file:") else name
    return f"{os.path.realpath(path)}.quorate"


def _node_directory(alias: str) -> str | None:
    """Return the data directory of the Quorate node that runs inside a worker, or None if no such node is needed.

    Only SQLite needs the node, and only if QUORATE_URL is not set, or is what ``url()`` would return without it.
    Without QUORATE_URL, raises ConfigError for an unknown or unsupported database.
    """
    if not (configured := configured_url()):
        return _directory_beside(alias) if dialect_of(alias) == "sqlite" else None
    if alias in connections:
        path = f"{_directory_beside(alias)}/socket"
        if configured.partition("?")[0] in (f"unix:{path}", f"unix:{real_socket(path)}"):
            return _directory_beside(alias)
    return None


@contextlib.contextmanager
def embedded_node(alias: str) -> Iterator[None]:
    """Run the node beside an SQLite file, if the database needs one. Of several processes, one runs it at a time."""
    if (directory := _node_directory(alias)) is None:
        yield
        return
    with Node("django", data_dir=directory, shared=True) as node:
        node.wait_ready()
        yield


def url(alias: str = "default") -> str:
    """Return the URL that ``manage.py quorate_worker`` uses: ``running = app.connect_sync(url())``.

    This is QUORATE_URL, from the settings or else the environment. If that is not set, the URL depends on the database
    ``alias``. For PostgreSQL it is the database's own URL, including the password. For SQLite it is the socket of the
    Quorate node whose data directory is next to the database file.

    Raises ConfigError for an unknown alias, another kind of database, or a path unsuitable for a Unix socket.
    """
    if configured := configured_url():
        return configured
    derived = _url_of_database(alias)
    return add_real_url(derived) if _is_real_database(alias) else derived


def _url_of_database(alias: str) -> str:
    if (directory := _node_directory(alias)) is not None:
        with contextlib.suppress(ConfigError):
            if not {",", "?"} & set(directory):
                return f"unix:{socket_path(directory)}"
        raise ConfigError(
            f"cannot put a socket into {directory}: move the database to a shorter path without ',' and '?', or set "
            f"{VARIABLE}"
        )
    entry = connections[alias].settings_dict
    options = {name: entry[key] for key, name in _PARAMETERS.items() if entry[key]}
    for name, value in entry["OPTIONS"].items():
        if name not in _DJANGO_ONLY_OPTIONS and value is not None:
            options.setdefault("role" if name == "assume_role" else name, value)
    return f"postgresql://?{urlencode(options)}"
