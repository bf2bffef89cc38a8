"""Chooses the machine for a user's class, and imports msgspec only for a class with commands."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from quorate._process.fork_delay import lazy_import
from quorate.errors import ConfigError, InvalidArgument
from quorate.replicated.machine import NEEDS_MSGSPEC, Machine, commands_of

__all__ = ["machine_of"]


def machine_of(cls: Callable[[], Any]) -> Machine:
    """Return a machine in its initial state. Raises InvalidArgument if the class cannot be replicated."""
    if isinstance(cls, type) and commands_of(cls):
        try:
            with lazy_import():
                from quorate.replicated.typed import TypedMachine
        except ImportError:
            raise ConfigError(NEEDS_MSGSPEC) from None
        return TypedMachine(cls)
    state = cls() if callable(cls) else None
    if not all(hasattr(state, name) for name in ("apply", "snapshot", "restore")):
        raise InvalidArgument(
            f"cannot replicate {cls!r}: expected a class with @quorate.command methods, or with apply, snapshot and "
            "restore"
        )
    return Machine(state)
