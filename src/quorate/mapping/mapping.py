"""``client.mapping(prefix)``: the public class for live settings."""

from __future__ import annotations

import functools
import logging
import time
import weakref
from collections.abc import Callable, Iterator, Mapping
from types import TracebackType
from typing import Any, final

from quorate.client.flow import Flow
from quorate.client.keys import Key
from quorate.errors import ConfigError, InvalidArgument
from quorate.mapping.follower import Changes, PrefixFollower
from quorate.mapping.live import AsyncUpdates, Live
from quorate.mapping.shapes import shape_of
from quorate.mapping.spawner import Spawner, TaskSpawner
from quorate.mapping.table import SettingsTable
from quorate.recipes.callback_checks import check_callback
from quorate.recipes.context import RecipeContext, TaskRunner, ThreadRunner
from quorate.recipes.ordered_calls import Backlog, merge_changes

__all__ = ["AsyncLiveMapping"]


_log = logging.getLogger("quorate.mapping")


def prefix_of(prefix: Key) -> str:
    """Return the prefix of the keys below a name.

    >>> prefix_of("config"), prefix_of("config/"), prefix_of("config."), prefix_of("")
    ('config/', 'config/', 'config.', '')
    """
    if isinstance(prefix, bytes):
        prefix = prefix.decode(errors="surrogateescape")
    if not isinstance(prefix, str):
        raise InvalidArgument(f'invalid prefix {prefix!r}: expected the beginning of keys, such as "config/"')
    return f"{prefix}/" if prefix[-1:].isalnum() else prefix


class _Settings[T]:
    """Keeps the value of a mapping in sync with the cluster. A :class:`~quorate.mapping.follower.Subscriber`."""

    def __init__(self, context: RecipeContext, prefix: Key, type: Any, spawner: Spawner) -> None:
        self.prefix = prefix_of(prefix)
        self.live: Live[T] = Live(None)  # type: ignore[arg-type]  # the first read sets the value
        self.set_value: Callable[[T], None] = lambda value: None
        self.errors: dict[str, ConfigError] = {}
        self.revision = 0
        self._context = context
        self._table: SettingsTable[T] = SettingsTable(self.prefix, shape_of(type))
        self.follower = PrefixFollower(context, self.prefix.encode(errors="surrogateescape"), spawner, self)

    def apply(self, changes: Changes, revision: int) -> None:
        table = self._table
        table.apply(changes)
        before, self.errors = self.errors, table.errors
        for key, error in table.errors.items():
            if str(before.get(key)) != str(error):
                _log.warning("%s; the last good value stays in force", error)
        self.set_value(table.value)  # before the callbacks, so that they see the new value
        self.revision = revision
        if table.value is not self.live.value:
            self.live.publish(table.value)

    def wait_for(self, revision: int, timeout: float | None) -> Flow[None]:
        if isinstance(revision, bool) or not isinstance(revision, int) or revision < 0:
            raise InvalidArgument(f"invalid revision {revision!r}: expected the integer that a write has returned")
        yield from self.follower.wait_for(revision, self._context.seconds(timeout))
        self.revision = max(self.revision, revision)

    def is_needed(self) -> bool:
        return True  # until it is closed

    def on_fork(self) -> None:
        """The settings need no repair after a fork."""

    def on_close(self) -> None:
        self.live.close()
        self.live.listeners.clear()  # they keep the mapping alive


class LiveMappingView[T](Mapping[str, Any]):
    """The properties of a mapping, the same for threads and for asyncio."""

    __slots__ = {  # noqa: RUF023
        "value": """The current settings as one object of the mapping's type.

        A change replaces the whole object, so keep it in a variable to read several settings consistently.
        """,
        "_live": "",
        "_runner": "",
        "_settings": "",
        "__weakref__": "",
    }
    value: T  # a slot, not a property, because programs read it for every request
    _live: Live[T]
    _runner: ThreadRunner | TaskRunner
    _settings: _Settings[T]

    def __init__(self, settings: _Settings[T], runner: ThreadRunner | TaskRunner) -> None:
        set_slot = object.__setattr__
        set_slot(self, "_settings", settings)
        set_slot(self, "_runner", runner)
        set_slot(self, "_live", settings.live)
        reference = weakref.ref(self)

        def set_value(value: T) -> None:
            view = reference()
            if view is not None:
                set_slot(view, "value", value)

        settings.set_value = set_value
        set_value(settings.live.value)
        weakref.finalize(self, settings.follower.abandon).atexit = False

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"{name!r} of a mapping cannot be set: change settings with client.put(key, value)")

    @property
    def revision(self) -> int:
        """The revision of the cluster that the settings show."""
        return self._settings.revision

    @property
    def age(self) -> float:
        """Seconds since a leader confirmed that the settings are current. Above 10, the cluster cannot be reached."""
        return time.monotonic() - self._settings.follower.confirmed_at

    @property
    def errors(self) -> dict[str, ConfigError]:
        """The error of each invalid value, by key. Empty if all values are in effect."""
        return dict(self._settings.errors)

    def on_change(self, callback: Callable[[T, T], Any]) -> Callable[[], None]:
        """Call ``callback(old, new)`` after each change. Return a function that removes the callback.

        The calls come in order, in a thread of their own, or in the event loop with asyncio. If the callback falls far
        behind, one call stands for several changes. The mapping is not garbage-collected while it has callbacks.
        """
        check_callback("callback", callback, ("old", "new"), self._runner.can_await)
        backlog = Backlog(self._runner.in_order(), callback, merge_changes)
        return self._live.listen(functools.partial(self._report, backlog))

    def _report(self, backlog: Backlog, old: T, new: T) -> None:
        """As a method, this listener keeps its mapping alive."""
        if old is not new:
            backlog(old, new)

    def __getitem__(self, key: str) -> Any:
        return self.value[key]  # type: ignore[index]  # a struct has attributes instead

    def __iter__(self) -> Iterator[str]:
        return iter(self.value)  # type: ignore[call-overload, no-any-return]

    def __len__(self) -> int:
        return len(self.value)  # type: ignore[arg-type]

    def __bool__(self) -> bool:
        return True  # even if it is empty

    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def __repr__(self) -> str:
        state = "closed" if self._live.closed else f"revision {self.revision}"
        errors = f", {len(self._settings.errors)} errors" if self._settings.errors else ""
        return f"<{type(self).__name__} {self._settings.prefix!r}, {state}{errors}>"


@final
class AsyncLiveMapping[T](LiveMappingView[T]):
    """Settings that follow the cluster. A context manager, made by :meth:`Client.mapping`.

    ``value`` has the current settings without a request. A mapping without a type is also a read-only
    dictionary. While the cluster cannot be reached, it keeps the last settings.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     revisions = await client.put_many({"config/rate": b"100", "config/debug": b"true"})
    ...     async with client.mapping("config/") as settings:
    ...         settings["rate"], settings.value
    (100, {'debug': True, 'rate': 100})
    """

    __slots__ = ()
    _runner: TaskRunner

    @classmethod
    async def open(
        cls, context: RecipeContext, runner: TaskRunner, prefix: Key, type: Any, timeout: float | None
    ) -> AsyncLiveMapping[Any]:
        """Read the settings, and follow them. Raises ConfigError that names each invalid value."""
        settings: _Settings[Any] = _Settings(context, prefix, type, TaskSpawner(runner))
        await runner.run(settings.follower.start(timeout))
        return AsyncLiveMapping(settings, runner)

    async def wait_for(self, revision: int, *, timeout: float | None = None) -> None:
        """Wait until the settings have the write with this revision, and all before it.

        If that write is invalid, it is then in :attr:`errors`. Raises RequestTimeout after ``timeout`` seconds, or the
        client's own timeout.
        """
        await self._runner.run(self._settings.wait_for(revision, timeout))

    def watch(self) -> AsyncUpdates[T]:
        """Return an iterator over the current settings and each later version."""
        return AsyncUpdates(self._live, self._runner, self)

    async def close(self) -> None:
        """Stop following the cluster. The last settings stay usable. A second call does nothing."""
        self._settings.follower.close()

    async def __aenter__(self) -> AsyncLiveMapping[T]:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
