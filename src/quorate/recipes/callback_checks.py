"""Refuses a callback that could never run. It may not be called for months, and a failure then would only be logged."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from types import FunctionType, MethodType
from typing import Any, Final

from quorate.errors import InvalidArgument

__all__ = ["check_callback", "check_holder_callbacks"]

_SUSPENDS: Final = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


def check_callback(name: str, callback: Callable[..., Any], parameters: tuple[str, ...], can_await: bool) -> None:
    """Raise InvalidArgument if a call with these parameters could never run the callback's code.

    >>> check_callback("on_lost", 7, ("reason",), False)
    Traceback (most recent call last):
    quorate.errors.InvalidArgument: invalid on_lost 7: expected a function that takes (reason)
    """
    if not _is_plain(callback, len(parameters)) and (mistake := _mistake_in(callback, parameters, can_await)):
        raise InvalidArgument(f"invalid {name} {callback!r}: {mistake}")


def check_holder_callbacks(
    on_suspect: Callable[..., Any] | None, on_lost: Callable[..., Any] | None, can_await: bool
) -> None:
    """Check the callbacks that every lock-like recipe has."""
    if on_suspect is not None:
        check_callback("on_suspect", on_suspect, (), can_await)
    if on_lost is not None:
        check_callback("on_lost", on_lost, ("reason",), can_await)


def _is_plain(callback: object, arguments: int) -> bool:
    """Recognize the usual callback without ``inspect.signature``, which takes longer than making a lock."""
    if isinstance(callback, MethodType):
        callback, arguments = callback.__func__, arguments + 1
    if not isinstance(callback, FunctionType):
        return False
    code = callback.__code__
    return code.co_argcount == arguments and not code.co_kwonlyargcount and not code.co_flags & _SUSPENDS


def _mistake_in(callback: Callable[..., Any], parameters: tuple[str, ...], can_await: bool) -> str | None:
    expected = f"expected a function that takes ({', '.join(parameters)})"
    if not callable(callback):
        return expected
    for function in (callback, type(callback).__call__):
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            return "it yields values, so its code would not run; use `return` instead"
        if inspect.iscoroutinefunction(function) and not can_await:
            return "a synchronous client cannot await it; use quorate.aio, or pass a plain function"
    try:
        signature = inspect.signature(callback, follow_wrapped=False)  # a decorator may supply arguments
    except TypeError, ValueError:
        return None  # many built-in functions have no signature
    try:
        signature.bind(*parameters)
    except TypeError:
        return f"{expected}, but it takes {signature}"
    return None
