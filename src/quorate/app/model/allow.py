"""What the ``authorize`` function of an HTTP router receives and returns. This module does not need FastAPI."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple, final

from quorate.errors import InvalidArgument

__all__ = ["Allow", "HttpCall"]


@final
class HttpCall(NamedTuple):
    """What an HTTP request asks for. ``key`` and ``arguments`` are the parsed values that the call will use.

    For a workflow, ``key`` is the id of the run, and ``method`` is "start" (with the argument "input"), "status",
    "result", "cancel", "signals/NAME" (with the argument "value") or "outputs/NAME".
    """

    component: str
    key: Any
    method: str
    arguments: Mapping[str, Any]


@final
@dataclass(frozen=True, slots=True)
class Allow:
    """The permission for one HTTP request: ``return q.Allow(user.id)``.

    * ``principal``: the user or service that asks. Each principal has its own idempotency keys.
    * ``headers``: travel with the call, as those of :func:`headers` do.
    * ``group``, ``priority``: the options of ``start``, if the request starts a run.

    Raises InvalidArgument unless ``principal`` is text that is not empty.
    """

    principal: str
    _: KW_ONLY
    headers: Mapping[str, str] | None = None
    group: str | None = None
    priority: int | None = None

    def __post_init__(self) -> None:
        if not (isinstance(self.principal, str) and self.principal):
            raise InvalidArgument(f"invalid principal {self.principal!r}: expected text that is not empty")
