"""The base class of components: key, state, timers, reminders, life-cycle hooks, and references to other components."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import TYPE_CHECKING, Any, ClassVar, Generic, ParamSpec, Protocol, TypeVar, overload

from quorate.app.core.durations import Duration
from quorate.app.model.clock import Alarm
from quorate.app.model.state import State
from quorate.errors import ConfigError

if TYPE_CHECKING:
    from typing_extensions import Self

__all__ = ["Component"]

P = ParamSpec("P")
K = TypeVar("K")
C = TypeVar("C", bound="Component[None]")


class Home(Protocol):
    """The methods of an activation that its component uses."""

    def every(self, seconds: Duration, function: Callable[[], Awaitable[None]]) -> Alarm: ...
    async def remind(self, name: str, after: Duration | None, at: datetime | None) -> None: ...
    async def forget(self, name: str) -> None: ...
    def send(self, method: object, arguments: tuple[Any, ...], named: dict[str, Any]) -> Awaitable[None]: ...


class Component(Generic[K]):
    """Base class of all components. ``K`` is the type of their keys, and None for singletons and daemons.

    ``key`` identifies the activation. ``epoch`` grows with each owner of its slot: pass it to a database of your own
    that refuses writes with a lower one. ``state`` is kept in the app's store.
    """

    key: K
    epoch: int
    state: State

    schema: ClassVar[int] = 1
    """Version of the stored state. Increase it whenever old values no longer fit the type."""

    __quorate__: ClassVar[Any] = None  # its Definition
    _activation: Home

    if not TYPE_CHECKING:  # for type checkers, components take no arguments

        def __new__(cls, *arguments: object, **named: object) -> Self:
            """Create a component. Only the key's owner does this, or a unit test, and neither passes a key."""
            if arguments or named:
                key = ", ".join(map(repr, arguments)) or "KEY"
                raise ConfigError(
                    f"{cls.__name__}({key}) would be a component that no worker owns: write {cls.__name__}.at({key})"
                )
            return super().__new__(cls)

    @classmethod
    def upgrade(cls, schema: int, value: Any) -> Any:
        """Convert a stored value of an earlier ``schema``, which consists of plain lists, dicts and numbers."""
        return value

    def every(self, seconds: Duration, function: Callable[[], Awaitable[None]]) -> Alarm:
        """Call a coroutine function at a fixed interval, as one of the calls of this key, until the key is deactivated.

        Returns a timer with ``cancel()``. Use :meth:`remind` for a call that has to outlive the activation.
        """
        return self._activation.every(seconds, function)

    async def remind(self, name: str, *, after: Duration | None = None, at: datetime | None = None) -> None:
        """Request a call of :meth:`on_reminder` ``after`` a duration, or ``at`` a time.

        The reminder is stored until then, and survives the activation, its worker and a restart of the
        whole app. It replaces an earlier one with the same name.
        """
        await self._activation.remind(name, after, at)

    async def forget(self, name: str) -> None:
        """Delete the reminder with this name, if there is one."""
        await self._activation.forget(name)

    async def send(self, method: Callable[P, Awaitable[Any]], /, *arguments: P.args, **named: P.kwargs) -> None:
        """Send a message to an idempotent method: ``await self.send(Account.at("ben").credit, 500)``.

        The message is stored like a write. It takes effect in the receiver's state exactly once, after the earlier
        messages from this key to that one. Raises Overloaded if the outbox of this key is full.
        """
        await self._activation.send(method, arguments, named)

    async def on_reminder(self, name: str) -> None:
        """Handle a reminder that is due, as one of the calls of this key. Called again after a pause if it raises.

        A reminder may be delivered twice if the worker dies in the meantime.
        """

    async def on_activate(self) -> None:
        """Prepare the activation. Called once, before its first call."""

    async def on_deactivate(self, reason: str, deadline: float) -> None:
        """Clean up after the last call. Not called if the process dies. ``reason``: "idle", "moved", "lost",
        "changed", "erased", "failed" or "stopped".

        ``deadline`` is in seconds of ``time.monotonic()``. After it, the next owner takes over.
        """

    async def health(self) -> None:
        """Raise an exception if the component cannot do its work."""

    @overload
    @classmethod
    def at(
        cls: type[C],
        key: None = None,
        /,
        *,
        timeout: Duration = 5.0,
        node: str = "",
        worker: str = "",
        idempotency_key: str | None = None,
    ) -> C: ...
    @overload
    @classmethod
    def at(cls, key: K, /, *, timeout: Duration = 5.0, idempotency_key: str | None = None) -> Self: ...
    @classmethod
    def at(
        cls,
        key: Any = None,
        /,
        *,
        timeout: Duration = 5.0,
        node: str = "",
        worker: str = "",
        idempotency_key: str | None = None,
    ) -> Any:
        """Return a reference to the component with this key: ``await Cart.at("anna").add(item)``. The key may be on any
        worker.

        ``timeout``: seconds that each call may take, including all nested calls. ``node`` or ``worker`` selects a
        daemon. With an ``idempotency_key``, any process can repeat an idempotent call and gets the first result.

        Raises ConfigError outside of a running app, and InvalidArgument for a key of the wrong type.
        """
        definition = cls.__quorate__
        if definition is None or (definition.cls is not cls and "__quorate__" not in vars(cls)):
            raise ConfigError(f"{cls.__name__} does not belong to an app: decorate it, as with @app.sharded()")
        return definition.reference(key, timeout, node, worker, idempotency_key)
