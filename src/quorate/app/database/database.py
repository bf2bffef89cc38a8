"""``app.database(name)``: sends messages in the user's transactions, from any process, and declares the tables."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from types import SimpleNamespace
from typing import Any, Final, Literal, final, overload

import msgspec

from quorate.app.calling.detached import DetachedCaller
from quorate.app.common.durations import CALL_TIMEOUT
from quorate.app.core._core import BaseKeyState, BaseStateView, new_message
from quorate.app.core.records.head import EMPTY
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.tasks import RANDOM_ID_SLOT
from quorate.app.database import rows, tables
from quorate.app.database.drivers import Script, SqlConnection, SqlPool, check_dialect, connection_of, pool_of
from quorate.app.database.mover import options_in
from quorate.app.database.relay import START_METHODS, define_relay, is_callable_from_outbox
from quorate.app.model.clock import Clock
from quorate.app.model.context import current
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.functions import now
from quorate.app.model.resources import Resources
from quorate.app.tasks.ids import is_id_random
from quorate.app.tasks.intake.enqueuing import Enqueuer
from quorate.app.tasks.intake.writing import Rows
from quorate.app.tasks.new_rows import start_with_arguments
from quorate.app.tasks.task import Task, TaskHandle
from quorate.app.workflows.handle import WorkflowHandle
from quorate.app.workflows.journal.records import StartOptions
from quorate.client.reporting.exits import hides_locals
from quorate.errors import ConfigError, InvalidArgument, LimitExceeded

__all__ = ["Database"]


ARGUMENTS_BYTES_MAX: Final = 1_000_000
"""The size limit of a message's arguments.

The relay later stores the message as one value in the app's store. The sending process does not know how large a value
that store accepts, so it applies this fixed limit.
"""
_CALLER_OF_SENT_RUNS: Final = DetachedCaller(missing="wait")
"""The caller used by the run handles that ``send`` returns. It makes their ``result()`` wait until the run exists."""


@final
class Database:
    """Your own SQL database, which :meth:`App.database` declares. Workers provide it as the resource ``name``."""

    def __init__(self, app: Declarer, name: str, definitions: Mapping[str, Definition], enqueuer: Enqueuer) -> None:
        if not (isinstance(name, str) and re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name)):
            shown = "URL" if "://" in str(name) else repr(name)  # a URL may contain a password
            raise ConfigError(f"invalid name of a database {shown}: use 1 to 64 letters, digits, '-' and '_'")
        self.name: Final = name
        self.definition: Final = define_relay(app, name)
        self.own_pool: Callable[[], object] | None = None
        """A function that returns the pool, or None if workers provide the pool as a resource. Only Django sets it."""
        self._app = app
        self._owner = rows.app_column_value(app.name, name)  # the value of the column `app` in the inserted rows
        self._definitions = definitions
        self._enqueuer = enqueuer
        # The code that checks and encodes a message expects the state of a sending component. There is no such
        # component here, so build an empty state for the relay, with no store behind it.
        slot = SimpleNamespace(storage=SimpleNamespace(store=None, window=None, clock=Clock()))
        self._sender: Any = BaseStateView(BaseKeyState(slot, None, name, EMPTY), self.definition)  # type: ignore

    @overload
    async def send[**P, H: WorkflowHandle[Any, Any]](
        self, connection: Any, method: Callable[P, Coroutine[Any, Any, H]], /, *arguments: P.args, **named: P.kwargs
    ) -> H: ...
    @overload
    async def send[**P](
        self, connection: Any, method: Callable[P, Awaitable[Any]], /, *arguments: P.args, **named: P.kwargs
    ) -> Any: ...
    @hides_locals
    async def send(self, connection: Any, method: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        """Send a message if and only if a transaction commits: ``await shop.send(connection, resize.start, path)``.

        * ``connection``: an async connection or session. If it has no open transaction, the driver decides when the row
          is committed.
        * ``method``: the ``start`` of a task or a run, or an idempotent method, as for :meth:`Component.send`.
        * ``arguments``, ``named``: the arguments of that method. ``after=`` and ``deadline=`` count from now.

        This inserts one row, and needs neither a worker nor a running app. If the message starts a run, returns the
        run's handle, whose ``result()`` also waits for the message to be delivered. Otherwise returns None.

        Raises InvalidArgument if the connection, the method or its arguments are invalid, LimitExceeded if the
        arguments are too large, ConfigError if the table is missing, and the other errors of the driver. Without a
        transaction, raises Indeterminate if a synchronous standby has not confirmed the row.
        """
        sql, message = self._prepare(connection, True, method, arguments, named)
        if (captured := self._capture(message)) is not None:
            return captured
        with tables.explaining_missing_tables(self.name), sql.confirming_autocommit():
            await sql.run(self._insert(message))
        return self._handle_if_start(message, method)

    @overload
    def send_sync[**P, H: WorkflowHandle[Any, Any]](
        self, connection: Any, method: Callable[P, Coroutine[Any, Any, H]], /, *arguments: P.args, **named: P.kwargs
    ) -> H: ...
    @overload
    def send_sync[**P](
        self, connection: Any, method: Callable[P, Awaitable[Any]], /, *arguments: P.args, **named: P.kwargs
    ) -> Any: ...
    @hides_locals
    def send_sync(self, connection: Any, method: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        """Do the same as :meth:`send` on a sync ``connection``, with ``method``, ``arguments`` and ``named``.

        Raises the same errors.
        """
        sql, message = self._prepare(connection, False, method, arguments, named)
        if (captured := self._capture(message)) is not None:
            return captured
        with tables.explaining_missing_tables(self.name), sql.confirming_autocommit():
            sql.run_sync(self._insert(message))
        return self._handle_if_start(message, method)

    def _prepare(
        self, connection: Any, is_async: bool, method: Any, arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> tuple[SqlConnection, StoredMessage]:
        sql_connection = connection_of(connection)
        if sql_connection.is_async is not is_async:
            kind, call = ("async", "await {}.send") if sql_connection.is_async else ("sync", "{}.send_sync")
            raise InvalidArgument(f"the connection is {kind}: write `{call.format(self.name)}(connection, ...)`")
        check_dialect(sql_connection.dialect)
        if isinstance(method, (Task, TaskHandle, WorkflowHandle)):
            raise InvalidArgument(f"cannot send to {method!r}: pass its .start, and then the arguments")
        if (create := getattr(method, "__quorate_message__", None)) and hasattr(method, "__self__"):
            message: StoredMessage = create(method.__self__, self._sender, *arguments, **named)
        else:
            message = new_message(self._sender, method, arguments, named)
        definition, data = self._definitions.get(message.component), message.arguments
        if definition is None or not is_callable_from_outbox(definition, message.method):
            raise InvalidArgument(
                f"cannot send to {method!r}: expected a method that the app {self._app.name} declares"
            )
        _check_size(message)
        sent_at, headers = now().timestamp(), self._app.extensions.outgoing_headers()
        if definition.is_workflow and message.method == "start_with":
            data = _with_send_time(sent_at, data)
        if definition.is_task and message.method in START_METHODS and _has_random_id(method.__self__):
            headers = _with_random_id(headers)
        return sql_connection, msgspec.structs.replace(message, arguments=data, sent_at=sent_at, headers=headers)

    def _insert_enqueued(self, connection: Any, enqueued: Rows) -> None:
        """Insert the rows of ``enqueue`` on a sync connection, as if each start had been sent."""
        sql, sent_at = connection_of(connection), now().timestamp()
        for row in enqueued:
            headers = _with_random_id(row.headers) if row.has_random_id else row.headers
            fields = "", row.task, row.id.encode(), "", "start_with", start_with_arguments(row), sent_at, headers
            signature = self._definitions[row.task].methods["start_with"].signature
            _check_size(message := StoredMessage(*fields, signature=signature))
            with tables.explaining_missing_tables(self.name):
                sql.run_sync(self._insert(message))

    def _insert(self, message: StoredMessage) -> Script[None]:
        priority = None
        if message.method == "start_with" and self._definitions[message.component].is_task:
            priority = options_in(message.method, message.arguments).priority
        return rows.insert(self._owner, message, priority or 0)

    def _capture(self, message: StoredMessage) -> WorkflowHandle[Any, Any] | None:
        """Inside ``capture()``, record a message that starts a task, and return its handle. Otherwise return None."""
        if (recorder := self._enqueuer.recorder) is None or message.method not in START_METHODS:
            return None
        program = getattr(self._definitions[message.component].cls, "__quorate_program__", None)
        if program is None or program.queued is None:
            return None
        return recorder.record(message.component, message.key.decode(), message.method, message.arguments)

    def _handle_if_start(self, message: StoredMessage, method: Any) -> WorkflowHandle[Any, Any] | None:
        definition = self._definitions[message.component]
        if not (definition.is_workflow and message.method in START_METHODS):
            return None
        timeout = getattr(method.__self__, "timeout", CALL_TIMEOUT)
        return WorkflowHandle(
            definition, _CALLER_OF_SENT_RUNS, message.key, definition.slot_of(message.key), timeout, None
        )

    def schema(self, dialect: Literal["postgresql", "sqlite"] = "postgresql") -> list[str]:
        """Return the statements that create Quorate's tables in this ``dialect``. Running them again is safe.

        Raises InvalidArgument for another dialect.
        """
        return tables.statements(check_dialect(dialect))

    async def create_tables(self, pool: Any) -> None:
        """Create Quorate's tables, unless they exist, and revoke the rights of public roles on them.

        ``pool`` is a pool or an engine, sync or async, as the workers provide it. Raises ConfigError for anything else.
        """
        sql = pool_of(pool, self.name)
        if sql.is_async:
            await sql.run(tables.create(sql.dialect), sql.transaction())
        else:
            await asyncio.to_thread(self.create_tables_sync, sql)

    def create_tables_sync(self, pool: Any) -> None:
        """Do the same as :meth:`create_tables` without an event loop. Raises ConfigError unless ``pool`` is sync."""
        if (sql := pool_of(pool, self.name)).is_async:
            raise ConfigError(f"the pool is async: write `await {self.name}.create_tables(pool)`")
        with contextlib.ExitStack() as stack:
            stack.callback(sql.release)
            stack.enter_context(sql.transaction()).run_sync(tables.create(sql.dialect))

    def tables(self, metadata: Any) -> list[Any]:
        """Add Quorate's tables to SQLAlchemy's ``metadata``, where Alembic finds them, and return them."""
        return tables.declare(metadata)

    def _find_pool(self, resources: Resources) -> SqlPool:
        """Return this database's pool, from a worker's resources or from ``own_pool``. Raises ConfigError."""
        pool = pool_of(self.own_pool() if self.own_pool else resources.named("database", self.name), self.name)
        pool.check_for_worker(self.name)
        return pool

    def __repr__(self) -> str:
        return f"<Database {self.name}>"


def _check_size(message: StoredMessage) -> None:
    if (size := len(message.arguments)) > ARGUMENTS_BYTES_MAX:
        raise LimitExceeded(
            f"{message.component}.{message.method}(): arguments of {size} bytes are too long: at most "
            f"{ARGUMENTS_BYTES_MAX} bytes fit into a row; store the data elsewhere and pass a reference to it"
        )


def _has_random_id(receiver: Task[Any, Any] | TaskHandle[Any, Any] | WorkflowHandle[Any, Any]) -> bool:
    if isinstance(receiver, Task):
        return is_id_random(current.get())
    return (receiver.run if isinstance(receiver, TaskHandle) else receiver).slot == RANDOM_ID_SLOT


def _with_random_id(headers: dict[str, str] | None) -> dict[str, str]:
    return {**(headers or {}), rows.RANDOM_ID_HEADER: ""}


def _with_send_time(moment: float, data: bytes) -> bytes:
    """Return the arguments of ``start_with``, changed so that ``after`` and ``deadline`` count from ``moment``."""
    input, encoded_options, *notes = msgspec.msgpack.decode(data, type=list[msgspec.Raw])
    options = msgspec.msgpack.decode(encoded_options, type=StartOptions)
    if not options.after and options.deadline is None:
        return data
    return msgspec.msgpack.encode([input, msgspec.structs.replace(options, since=moment), *notes])
