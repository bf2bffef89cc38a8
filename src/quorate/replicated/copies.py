"""Reports the copies that a command makes with ``dataclasses.replace`` and its like, so that they keep unknown values.

These functions copy the fields that the class has, and offer no hook. So for as long as the command runs, the names by
which it calls them are bound to wrappers. That happens only while a state has unknown values, and only for commands
whose code names such a function. For all other threads, a wrapper just calls its function.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeAlias

from quorate._forks import after_fork
from quorate.engine.interrupts import guarded
from quorate.replicated.bytecode import Binding

__all__ = ["watching_copies"]

OnCopy: TypeAlias = Callable[[int, Any], None]
"""Takes the id of an object, and its copy."""

_DEEPCOPY: Final = copy.deepcopy
_lock = guarded(threading.RLock())  # the replicas of a process share the modules


@contextlib.contextmanager
def watching_copies(bindings: list[Binding], on_copy: OnCopy) -> Iterator[None]:
    """Report each copy that this thread makes through these names."""
    with _lock:
        functions = [binding.value for binding in bindings]
        try:
            for (namespace, name), function in zip(bindings, functions, strict=True):
                namespace[name] = _wrap(function, on_copy, threading.get_ident())
            yield
        finally:
            for (namespace, name), function in zip(bindings, functions, strict=True):
                namespace[name] = function


def _wrap(function: Callable[..., Any], on_copy: OnCopy, thread: int) -> Callable[..., Any]:
    @functools.wraps(function)
    def copy_one(*arguments: Any, **named: Any) -> Any:
        result = function(*arguments, **named)
        if threading.get_ident() == thread:
            on_copy(id(next(iter(arguments or named.values()))), result)
        return result

    @functools.wraps(function)
    def copy_deeply(x: Any, memo: dict[int, Any] | None = None) -> Any:
        is_outermost = not memo
        memo = {} if memo is None else memo
        result = function(x, memo)
        if threading.get_ident() == thread:
            for original, duplicate in memo.items() if is_outermost else [(id(x), result)]:
                on_copy(original, duplicate)
        return result

    return copy_deeply if function is _DEEPCOPY else copy_one


def _reset_in_child() -> None:
    global _lock
    _lock = guarded(threading.RLock())


after_fork(_reset_in_child)
