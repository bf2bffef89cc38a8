"""A user's class as a state machine of bytes. Knows nothing of clusters, so the simulator uses it too."""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol, cast, overload

from quorate.errors import InvalidArgument
from quorate.replicated.records import FieldNames

__all__ = [
    "NEEDS_MSGSPEC",
    "Failure",
    "Machine",
    "Verdict",
    "check_version",
    "command",
    "commands_of",
    "failure_of",
    "owners",
    "without_guard",
]

NEEDS_MSGSPEC: Final = "a class with @quorate.command needs msgspec: pip install msgspec"


VERSION_MAX: Final = (1 << 32) - 1
_SINCE: Final = "__quorate_since__"


class Owner(Protocol):
    """The replica that a state belongs to."""

    def check_direct_call(self, state: object, name: str) -> None:
        """Raise Rejected if calling this command on the state would bypass the log."""


owners: Final[weakref.WeakValueDictionary[int, Owner]] = weakref.WeakValueDictionary()
"""By the id of the state, because a state may allow neither further attributes nor weak references."""
_guards: Final[weakref.WeakSet[Callable[..., Any]]] = weakref.WeakSet()


@overload
def command[F: Callable[..., Any]](method: F, /) -> F: ...
@overload
def command[F: Callable[..., Any]](*, since: int = 1) -> Callable[[F], F]: ...
def command[F: Callable[..., Any]](method: F | None = None, /, *, since: int = 1) -> F | Callable[[F], F]:
    """Mark a method as a command of a replicated object: see :class:`Replica`.

    Every replica runs it, so it must depend only on the object and its arguments. With ``since``, calls are refused
    until :meth:`Replica.upgrade` has raised the object to that version. A direct call on the state of a replica raises
    Rejected, unless another command makes it.

    >>> @dataclass
    ... class Total:
    ...     value: int = 0
    ...
    ...     @command
    ...     def add(self, amount: int) -> int:
    ...         self.value += amount
    ...         return self.value
    >>> Total().add(2)
    2
    """
    check_version(since)

    def mark(function: F) -> F:
        suspending = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
        if not inspect.isfunction(function) or function.__code__.co_flags & suspending:
            raise InvalidArgument(f"invalid command {function!r}: expected a plain method, without `async` or `yield`")
        setattr(function, _SINCE, since)

        @functools.wraps(function)
        def guard(*arguments: Any, **named: Any) -> Any:
            if arguments and (owner := owners.get(id(arguments[0]))) is not None:
                owner.check_direct_call(arguments[0], function.__name__)
            return function(*arguments, **named)

        _guards.add(guard)
        return cast(F, guard)

    return mark if method is None else mark(method)


def without_guard(method: Any) -> Any:
    """Return a command as a replica calls it: without the check of :func:`command`, but with other decorators."""
    return method.__wrapped__ if method in _guards else method


def check_version(version: int) -> int:
    """Return a valid version of an object, or raise InvalidArgument."""
    if type(version) is not int or not 1 <= version <= VERSION_MAX:
        raise InvalidArgument(f"invalid version {version!r}: expected an integer from 1 to {VERSION_MAX:,}")
    return version


def commands_of(cls: object) -> dict[str, int]:
    """Return the name of each command of a class, with the version that it needs."""
    return {
        name: getattr(member, _SINCE)
        for base in reversed(getattr(cls, "__mro__", ()))
        for name, member in vars(base).items()
        if inspect.isfunction(member) and hasattr(member, _SINCE)
    }


@dataclass(frozen=True)
class Failure:
    """The result of a command that has raised an exception."""

    error: Exception


def failure_of(error: Exception) -> Failure:
    """Return the result for a command's exception. Raise the exception if other replicas may not have met it."""
    if isinstance(error, (MemoryError, RecursionError)):
        raise error
    return Failure(error)


class Verdict(NamedTuple):
    """How the snapshot of another replica relates to this replica's state at the same place."""

    differing: list[str]  # the names of fields
    dropped: list[str]  # the paths in those fields that the writer did not know
    has_unknown: bool  # whether it has values for which this code has no field


class Machine:
    """Runs an object that has ``apply``, ``snapshot`` and ``restore``. `typed.py` has the subclass for commands."""

    encoding = "bytes"
    version = 1
    """The highest version of the object that this code can run."""
    code = ""
    """Equal for classes with the same fields and commands. Empty if snapshots cannot be compared."""

    def __init__(self, state: Any) -> None:
        self.state = state
        self.used: set[str] = set()  # names of the commands that were applied since the last upgrade
        self.upgraded_fields: FieldNames = {}  # what that upgrade has stored

    @property
    def fields(self) -> FieldNames:
        """The fields of this code, for an upgrade to store."""
        return {}

    @property
    def shape(self) -> str:
        """Equal for states that have the same fields at every depth. Empty if those are not known."""
        return ""

    @property
    def lacks_values(self) -> str:
        """Why this code could not put all values of the log into a snapshot. Empty if it can."""
        return ""

    def mistakes(self) -> list[str]:
        """Return the likely mistakes in the class, before any command has run."""
        return []

    def upgrade(self, fields: FieldNames) -> None:
        """Forget what only code of earlier versions needs."""
        self.used.clear()
        self.upgraded_fields = fields

    def encode(self, method: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[bytes, int]:
        """Return the command for a call, and the version that it needs."""
        raise InvalidArgument(f"{type(self.state).__name__} has no method with @quorate.command; use propose(bytes)")

    def check(self, command: bytes) -> int:
        """Return the version that a command needs. Raises InvalidArgument if replicas could not decode it."""
        return 1

    def apply(self, index: int, command: bytes) -> Any:
        """Return the result of a command, or its :class:`Failure`. After an exception, the state is unusable."""
        try:
            return self.state.apply(index, command)
        except Exception as error:
            return failure_of(error)

    def detach(self, result: Any) -> Any:
        """Return a result in the form that the caller gets."""
        return result

    def snapshot(self) -> bytes:
        """Return the encoded state."""
        return bytes(memoryview(self.state.snapshot()))

    def check_snapshot(self, data: bytes) -> bool:
        """Raise an exception if a snapshot is known to lose data. Return False if it changes types or an order."""
        return True

    def restore(self, data: bytes, used: list[str], shape: str = "") -> None:
        """Replace the state by a snapshot, which the commands with these names have produced."""
        self.state.restore(data)

    def compare(self, ours: bytes, theirs: bytes, shape: str = "") -> Verdict:
        """Compare two snapshots. ``shape`` is that of the second. Any thread may call this."""
        return Verdict([], [], False)
