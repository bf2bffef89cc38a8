"""The options of permits in one object, and the checks of arguments that recipes share."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Any, Final

from quorate._switches import check_switch
from quorate.client.flow import seconds
from quorate.client.keys import Key, name_of
from quorate.errors import InvalidArgument
from quorate.recipes.context import RecipeContext
from quorate.recipes.endless import LONG_SECONDS, wait_limit
from quorate.store.views import PermitKind

__all__ = ["PermitOptions", "count_of", "lease_of", "permit_options", "wait_seconds"]


@dataclass(slots=True)
class PermitOptions:
    """Which permit a handle acquires, how much of it, and on which terms. Made by :func:`permit_options`.

    Treat it as read-only. It is not frozen because that makes it several times as slow to create.
    """

    context: RecipeContext
    kind: PermitKind
    noun: str  # what messages call it
    name: bytes  # with the namespace
    lease: float  # seconds
    timeout: float  # seconds that an acquisition waits by default, if it raises after them
    patience: float  # the same if it returns False, which a program may overlook: only a timeout of its own limits that
    reentrant: bool = False
    max_hold: float | None = None  # seconds
    on_suspect: Callable[[], Any] | None = None
    on_lost: Callable[[str], Any] | None = None
    capacity: int = 1
    background_release: bool = False
    full_lease: bool = False
    units: int = 1
    value: bytes = b""  # visible to others while the permit is held

    def claiming(self, noun: str, units: int) -> PermitOptions:
        """Return a copy for one holder. This is several times as fast as ``dataclasses.replace``."""
        options = PermitOptions(*_values_of(self))
        options.noun, options.units = noun, units
        return options

    @property
    def shown_name(self) -> str:
        """The name as the user gave it."""
        return self.name[len(self.context.prefix) :].decode(errors="backslashreplace")

    @property
    def label(self) -> str:
        """What messages call this permit, with its name."""
        return f"{self.noun} {self.shown_name!r}"


_values_of: Final = attrgetter(*(field.name for field in fields(PermitOptions)))


def permit_options(
    context: RecipeContext,
    kind: PermitKind,
    noun: str,
    name: Key,
    *,
    lease: float = 10.0,
    timeout: float | None = None,
    reentrant: bool = False,
    max_hold: float | None = None,
    on_suspect: Callable[[], Any] | None = None,
    on_lost: Callable[[str], Any] | None = None,
    capacity: int = 1,
    background_release: bool = False,
    full_lease: bool = False,
) -> PermitOptions:
    """Return checked options. Raises InvalidArgument."""
    if reentrant:
        check_switch("reentrant", reentrant)
    if background_release:
        check_switch("background_release", background_release)
    if full_lease:
        check_switch("full_lease", full_lease)
    patience = math.inf if timeout is None else wait_seconds(timeout, math.inf)
    return PermitOptions(
        context,
        kind,
        noun,
        name_of(name, context.prefix),
        lease_of(lease),
        context.timeout if timeout is None or timeout is True else patience,
        patience,
        bool(reentrant),
        None if max_hold is None else lease_of(max_hold, "max_hold"),
        on_suspect,
        on_lost,
        capacity,
        bool(background_release),
        full_lease,
    )


def lease_of(lease: float, argument: str = "lease") -> float:
    """Return a lease in seconds. Raises InvalidArgument; the cluster has bounds of its own.

    >>> lease_of(10)
    10.0
    >>> lease_of(0)
    Traceback (most recent call last):
    quorate.errors.InvalidArgument: invalid lease 0: expected a number of seconds above 0
    """
    if type(lease) is float and 0.0 < lease <= LONG_SECONDS:  # the usual case saves a call
        return lease
    try:
        limit = 0.0 if isinstance(lease, bool) else seconds(lease)
    except InvalidArgument:
        limit = 0.0
    if not limit:
        raise InvalidArgument(f"invalid {argument} {lease!r}: expected a number of seconds above 0")
    return limit


def wait_seconds(timeout: float | None, default: float) -> float:
    """Return the seconds that an acquisition waits, which may be infinite.

    True and False mean what they mean to `threading.Lock.acquire`: wait as long as usual, and try once.
    """
    if timeout is False:
        return 0.0
    return default if timeout is None or timeout is True else wait_limit(timeout)


def count_of(count: int, argument: str, maximum: int = 1_000_000) -> int:
    """Return a count of at least 1. Raises InvalidArgument.

    >>> count_of(0, "number of permits")
    Traceback (most recent call last):
    quorate.errors.InvalidArgument: invalid number of permits 0: expected an integer from 1 to 1000000
    """
    if isinstance(count, bool) or not isinstance(count, int) or not 1 <= count <= maximum:
        raise InvalidArgument(f"invalid {argument} {count!r}: expected an integer from 1 to {maximum}")
    return count
