"""The base class of components: key, state, timers, reminders, life-cycle hooks, and references to other components."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, overload

from quorate.app.common.durations import CALL_TIMEOUT, Duration
from quorate.app.model.clock import Alarm
from quorate.app.model.state import State
from quorate.errors import ConfigError

if TYPE_CHECKING:
    from typing import Self

__all__ = ["Component"]


class Home(Protocol):
    """The methods of an activation that its component uses."""

    def every(self, seconds: Duration, function: Callable[[], Awaitable[None]]) -> Alarm: ...
    async def remind(self, name: str, after: Duration | None, at: datetime | None) -> None: ...
    async def forget(self, name: str) -> None: ...
    def send(self, method: object, arguments: tuple[Any, ...], named: dict[str, Any]) -> Awaitable[None]: ...


class Component[K]:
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
        """Convert a stored value that has an earlier schema. Override this method when you increase :attr:`schema`.

        * ``schema``: the version with which the value was stored.
        * ``value``: the stored value as plain lists, dicts, text and numbers.

        Return plain data that fits the current type. Items of maps are not converted.

        >>> class Cart(Component[str]):
        ...     schema = 2
        ...     @classmethod
        ...     def upgrade(cls, schema, value):
        ...         return {"cents": value, "currency": "EUR"} if schema == 1 else value
        >>> Cart.upgrade(1, 1290)
        {'cents': 1290, 'currency': 'EUR'}
        """
        return value

    def every(self, seconds: Duration, function: Callable[[], Awaitable[None]]) -> Alarm:
        """Start a timer that repeats until the key is deactivated: ``self.every(30, self.refresh)``.

        * ``seconds``: the interval, as a number or a timedelta.
        * ``function``: a coroutine function without parameters. It runs as one of the calls of this key.

        Returns the timer, which has ``cancel()``. Use :meth:`remind` for a call that has to outlive the activation.

        Raises InvalidArgument if the interval is not a duration.
        """
        return self._activation.every(seconds, function)

    async def remind(self, name: str, *, after: Duration | None = None, at: datetime | None = None) -> None:
        """Request a call of :meth:`on_reminder`: ``await self.remind("abandoned", after=timedelta(days=1))``.

        * ``name``: text of at most 100 characters that :meth:`on_reminder` receives. It replaces an earlier reminder
          with the same name.
        * ``after``: how long from now, in seconds or as a timedelta.
        * ``at``: when, as a datetime with a time zone. Pass either this or ``after``.

        The reminder is stored until then, and survives the activation, its worker and a restart of the whole app.

        Raises InvalidArgument for an invalid name or time, and ConfigError if the class has no :meth:`on_reminder`.
        """
        await self._activation.remind(name, after, at)

    async def forget(self, name: str) -> None:
        """Delete the reminder called ``name``, if there is one. Raises InvalidArgument for an invalid name."""
        await self._activation.forget(name)

    async def send[**P](self, method: Callable[P, Awaitable[Any]], /, *arguments: P.args, **named: P.kwargs) -> None:
        """Send a message to another component: ``await self.send(Account.at("ben").credit, 500)``.

        * ``method``: a method with ``@call(idempotent=True)``, taken from a reference to a component of this app.
        * ``arguments``, ``named``: the arguments of that method.

        The message is stored like a write. It takes effect in the receiver's state exactly once, after the earlier
        messages from this key to that one.

        Raises InvalidArgument if the method is not idempotent or the arguments do not fit it, Overloaded if the outbox
        of this key is full, and ConfigError unless this component has ``state="store"``.
        """
        await self._activation.send(method, arguments, named)

    async def on_reminder(self, name: str) -> None:
        """Handle a reminder that is due. ``name`` is the one that was passed to :meth:`remind`.

        This method runs as one of the calls of this key, and is called again after a pause if it raises. A reminder may
        be delivered twice if the worker dies in the meantime.
        """

    async def on_activate(self) -> None:
        """Prepare the activation. Called once, before its first call."""

    async def on_deactivate(self, reason: str, deadline: float) -> None:
        """Clean up after the last call. Not called if the process dies.

        * ``reason``: "idle", "moved", "lost", "changed", "erased", "failed" or "stopped".
        * ``deadline``: when the next owner takes over, in seconds of ``time.monotonic()``.
        """

    async def health(self) -> None:
        """Raise an exception if the component cannot do its work."""

    @overload
    @classmethod
    def at[C: Component[None]](
        cls: type[C],
        key: None = None,
        /,
        *,
        timeout: Duration = CALL_TIMEOUT,
        node: str = "",
        worker: str = "",
        idempotency_key: str | None = None,
    ) -> C: ...
    @overload
    @classmethod
    def at(cls, key: K, /, *, timeout: Duration = CALL_TIMEOUT, idempotency_key: str | None = None) -> Self: ...
    @classmethod
    def at(
        cls,
        key: Any = None,
        /,
        *,
        timeout: Duration = CALL_TIMEOUT,
        node: str = "",
        worker: str = "",
        idempotency_key: str | None = None,
    ) -> Any:
        """Return a reference to a component on any worker: ``await Cart.at("anna").add(item)``.

        * ``key``: the key of a sharded component. Singletons and daemons have none.
        * ``timeout``: seconds that each call may take, including its retries and all nested calls. The default of 5
          restarts while the call waits for a dead worker to be replaced; a value that you pass never restarts.
        * ``node``, ``worker``: the name of the node or worker whose daemon is called.
        * ``idempotency_key``: lets any process repeat an idempotent call and get the first result.

        Raises ConfigError outside of a running app, and InvalidArgument for a key of the wrong type or an invalid
        option.
        """
        definition = cls.__quorate__
        if definition is None or (definition.cls is not cls and "__quorate__" not in vars(cls)):
            raise ConfigError(f"{cls.__name__} does not belong to an app: decorate it, as with @app.sharded()")
        return definition.reference(key, timeout, node, worker, idempotency_key)
