"""The context of a running call: its app, its deadline, and the calls that led to it."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from quorate.app.running import Running

__all__ = ["Context", "current"]


class Context(msgspec.Struct, frozen=True, eq=False):
    """The context in which the code of a component runs. Tasks that it starts inherit the context.

    ``deadline`` is in seconds of ``time.monotonic()``. ``chain`` lists the components whose calls are in progress,
    outermost first: a call to one of them would wait for itself.
    """

    running: Running
    deadline: float | None = None
    chain: tuple[str, ...] = ()


current: Final[ContextVar[Context | None]] = ContextVar("quorate.app", default=None)
