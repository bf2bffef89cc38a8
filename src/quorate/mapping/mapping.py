"""``client.mapping(prefix)``: settings as users hold them, in threads and in asyncio."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Iterator, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, TypeVar, final

from quorate.client.keys import Key
from quorate.errors import ConfigError, InvalidArgument
from quorate.mapping.follower import Changes, Follower
from quorate.mapping.live import AsyncUpdates, Live, Updates
from quorate.mapping.scripts import Runner, Script, TaskScripts, ThreadScripts
from quorate.mapping.shapes import shape_of
from quorate.mapping.table import Table

if TYPE_CHECKING:
    from quorate.api.aio_client import Client as AsyncClient
    from quorate.api.client import Client

__all__ = ["AsyncLiveMapping", "LiveMapping"]

T = TypeVar("T")

_log = logging.getLogger("quorate.mapping")


def prefix_of(prefix: Key) -> str:
    """The prefix of the keys below a name.

    >>> prefix_of("config"), prefix_of("config/"), prefix_of("config."), prefix_of("")
    ('config/', 'config/', 'config.', '')
    """
    if isinstance(prefix, bytes):
        prefix = prefix.decode(errors="surrogateescape")
    if not isinstance(prefix, str):
        raise InvalidArgument(f'invalid prefix {prefix!r}: expected the beginning of keys, as "config/"')
    return f"{prefix}/" if prefix[-1:].isalnum() else prefix


class _Settings(Generic[T]):
    """Keeps the value of a mapping as the cluster has it."""

    def __init__(self, client: Any, prefix: Key, type: Any, runner: Runner) -> None:
        self.prefix = prefix_of(prefix)
        self.runner = runner
        self.live: Live[T] = Live(None)  # type: ignore[arg-type]  # begin() puts the first value
        self.show: Callable[[T], None] = lambda value: None
        self.errors: dict[str, ConfigError] = {}
        self._table: Table[T] = Table(self.prefix, shape_of(type))
        self.follower = Follower(client, self.prefix.encode(errors="surrogateescape"), runner, self)

    def begin(self, timeout: float | None) -> Script[None]:
        """Read the settings. Raises ConfigError that names each value that cannot be used."""
        yield from self.follower.begin(timeout)

    def changed(self, changes: Changes, revision: int) -> None:
        table = self._table
        table.take(changes)
        before, self.errors = self.errors, table.errors
        for key, error in table.errors.items():
            if str(before.get(key)) != str(error):
                _log.warning("%s; the last good value stays in force", error)
        self.show(table.value)  # before the callbacks, so that they see the new value
        self.live.publish(table.value, revision)

    def is_needed(self) -> bool:
        return True  # until it is closed

    def forked(self) -> None:
        """Nothing is lost by a fork."""

    def ended(self) -> None:
        self.live.close()


class LiveMappingView(Mapping[str, Any], Generic[T]):
    """What a mapping tells, the same in threads and in asyncio."""

    __slots__ = {  # noqa: RUF023
        "value": """The current settings as one object of the mapping's type.

        A change replaces the whole object, so keep it in a variable while several settings have to fit together.
        """,
        "_live": "",
        "_settings": "",
        "__weakref__": "",
    }
    value: T  # a slot and no property, because programs read it for every request
    _live: Live[T]
    _settings: _Settings[T]

    def __init__(self, settings: _Settings[T]) -> None:
        put = object.__setattr__
        put(self, "_settings", settings)
        put(self, "_live", settings.live)
        mine = weakref.ref(self)

        def show(value: T) -> None:
            view = mine()
            if view is not None:
                put(view, "value", value)

        settings.show = show
        show(settings.live.value)
        weakref.finalize(self, settings.follower.abandon).atexit = False

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"{name!r} of a mapping cannot be set: change settings with client.put(key, value)")

    @property
    def revision(self) -> int:
        """The revision of the cluster that the settings show."""
        return self._live.revision

    @property
    def errors(self) -> dict[str, ConfigError]:
        """What is wrong with values that are not in force, by key. Empty if all is well."""
        return dict(self._settings.errors)

    def on_change(self, callback: Callable[[T, T], Any]) -> Callable[[], None]:
        """Call ``callback(old, new)`` after each change. Return a function that removes the callback.

        The calls come in order, in a thread of their own, or in the event loop with asyncio.
        """
        if not callable(callback):
            raise InvalidArgument(f"invalid callback {callback!r}: expected a function of the old and the new settings")
        tell = self._settings.runner.teller(callback)
        return self._live.listen(lambda old, new: None if old is new else tell(old, new))

    def __getitem__(self, key: str) -> Any:
        return self.value[key]  # type: ignore[index]  # a struct has attributes instead

    def __iter__(self) -> Iterator[str]:
        return iter(self.value)  # type: ignore[call-overload, no-any-return]

    def __len__(self) -> int:
        return len(self.value)  # type: ignore[arg-type]

    def __bool__(self) -> bool:
        return True  # also an empty one

    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def __repr__(self) -> str:
        state = "closed" if self._live.closed else f"revision {self._live.revision}"
        wrong = f", {len(self._settings.errors)} errors" if self._settings.errors else ""
        return f"<{type(self).__name__} {self._settings.prefix!r}, {state}{wrong}>"


@final
class AsyncLiveMapping(LiveMappingView[T]):
    """Settings that follow the cluster. A context manager, made by :meth:`Client.mapping`.

    ``value`` has the current settings without a request. A mapping without a type is also a dictionary that cannot be
    changed. While the cluster cannot be reached, the last settings stay.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     revisions = await client.put_many({"config/rate": b"100", "config/debug": b"true"})
    ...     async with client.mapping("config/") as settings:
    ...         settings["rate"], settings.value
    (100, {'debug': True, 'rate': 100})
    """

    __slots__ = ()

    @classmethod
    async def open(cls, client: AsyncClient, prefix: Key, type: Any, timeout: float | None) -> AsyncLiveMapping[Any]:
        """Read the settings, and follow them."""
        runner = TaskScripts()
        settings: _Settings[Any] = _Settings(client, prefix, type, runner)
        await runner.run(settings.begin(timeout))
        return AsyncLiveMapping(settings)

    def watch(self) -> AsyncUpdates[T]:
        """Return an iterator over the current settings and each later state of them."""
        return AsyncUpdates(self._live, self._settings.runner, self)

    async def close(self) -> None:
        """Stop following the cluster. The last settings stay usable. A second call does nothing."""
        self._settings.follower.close()

    async def __aenter__(self) -> AsyncLiveMapping[T]:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


# Generated from the asyncio classes above by tools/sync_faces.py. Do not edit.


@final
class LiveMapping(LiveMappingView[T]):
    """Settings that follow the cluster. A context manager, made by :meth:`Client.mapping`.

    ``value`` has the current settings without a request. A mapping without a type is also a dictionary that cannot be
    changed. While the cluster cannot be reached, the last settings stay.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     revisions = client.put_many({"config/rate": b"100", "config/debug": b"true"})
    ...     with client.mapping("config/") as settings:
    ...         settings["rate"], settings.value
    (100, {'debug': True, 'rate': 100})
    """

    __slots__ = ()

    @classmethod
    def open(cls, client: Client, prefix: Key, type: Any, timeout: float | None) -> LiveMapping[Any]:
        """Read the settings, and follow them."""
        runner = ThreadScripts()
        settings: _Settings[Any] = _Settings(client, prefix, type, runner)
        runner.run(settings.begin(timeout))
        return LiveMapping(settings)

    def watch(self) -> Updates[T]:
        """Return an iterator over the current settings and each later state of them."""
        return Updates(self._live, self._settings.runner, self)

    def close(self) -> None:
        """Stop following the cluster. The last settings stay usable. A second call does nothing."""
        self._settings.follower.close()

    def __enter__(self) -> LiveMapping[T]:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
