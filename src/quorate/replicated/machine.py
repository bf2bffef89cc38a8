"""A user's class as a state machine of bytes. Knows nothing of clusters, so the simulator uses it too."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, TypeVar, overload

from quorate.errors import InvalidArgument

__all__ = ["NEEDS_MSGSPEC", "Failure", "Machine", "check_version", "command", "commands_of", "failure_of"]

NEEDS_MSGSPEC: Final = "a class with @quorate.command needs msgspec: pip install msgspec"

F = TypeVar("F", bound=Callable[..., Any])

VERSION_MAX: Final = (1 << 32) - 1
_SINCE: Final = "__quorate_since__"


@overload
def command(method: F, /) -> F: ...
@overload
def command(*, since: int = 1) -> Callable[[F], F]: ...
def command(method: F | None = None, /, *, since: int = 1) -> F | Callable[[F], F]:
    """Mark a method as a command of a replicated object: see :class:`Replica`.

    Every replica runs it, so it must depend only on the object and its arguments. With ``since``, calls are refused
    until :meth:`Replica.upgrade` has raised the object to that version.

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
        return function

    return mark if method is None else mark(method)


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


class Machine:
    """Runs an object that has ``apply``, ``snapshot`` and ``restore``. `typed.py` has the subclass for commands."""

    encoding = "bytes"
    version = 1
    """The highest version of the object that this code can run."""
    code = ""
    """Equal for machines whose snapshots can be compared. Empty if they cannot."""

    def __init__(self, state: Any) -> None:
        self.state = state
        self.used: set[str] = set()  # names of the commands that were applied since the last upgrade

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

    def check_snapshot(self, data: bytes) -> None:
        """Raise an exception if a snapshot is known not to restore the present state."""

    def restore(self, data: bytes, used: list[str]) -> None:
        """Replace the state by a snapshot, which the commands with these names have produced."""
        self.state.restore(data)

    def compare(self, ours: bytes, theirs: bytes) -> list[str]:
        """Return the names of the fields that are known to differ between two snapshots."""
        return []
