"""The types for an HTTP router's ``expose`` list and ``authorize`` callback. This module does not need FastAPI."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Any, Literal, NamedTuple, TypeAlias, final, get_args

from quorate._switches import refuse_boolean
from quorate.app.model import context
from quorate.errors import ConfigError, InvalidArgument

__all__ = ["Allow", "HttpCall", "RunRequest", "request"]

RequestName: TypeAlias = Literal["start", "status", "result", "cancel", "resume", "list"]


@final
@dataclass(frozen=True, slots=True)
class RunRequest:
    """One kind of request to a workflow, such as "status", that a router exposes. :func:`request` creates it."""

    workflow: object
    name: RequestName

    def __repr__(self) -> str:
        return f"q.request({getattr(self.workflow, '__qualname__', self.workflow)}, {self.name!r})"


def request(workflow: object, name: RequestName) -> RunRequest:
    """Name one request of a workflow for the ``expose`` of a router: ``expose=[q.request(Review, "status")]``.

    * ``workflow``: the class of the workflow, or a task.
    * ``name``: "start", "status", "result", "cancel", "resume" or "list". Listing the class itself in ``expose``
      exposes the first four.

    Raises ConfigError for another name.
    """
    if name not in get_args(RequestName):
        raise ConfigError(f"invalid request {name!r}: expected one of {', '.join(get_args(RequestName))}")
    return RunRequest(workflow, name)


@final
class HttpCall(NamedTuple):
    """What an HTTP request asks for. ``key`` and ``arguments`` are the parsed values that the call will use.

    For a workflow, ``key`` is the id of the run, and ``method`` is "start" (with the argument "input"), "status",
    "result", "cancel", "resume", "signals/NAME" (with the argument "value") or "outputs/NAME". For "list", ``key`` is
    None. The "start" of a task has the arguments of its function.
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
    * ``group``, ``priority``: the options of ``start``, if the request starts a run. A "list" request returns the
      runs of this ``group``, and is refused without one.

    Raises InvalidArgument for an empty principal or a value of the wrong type, and LimitExceeded for long headers.
    """

    principal: str
    _: KW_ONLY
    headers: Mapping[str, str] | None = None
    group: str | None = None
    priority: int | None = None

    def __post_init__(self) -> None:
        if not (isinstance(self.principal, str) and self.principal):
            raise InvalidArgument(f"invalid principal {self.principal!r}: expected text that is not empty")
        group, priority = self.group, self.priority
        if not ((group is None or isinstance(group, str)) and (priority is None or isinstance(priority, int))):
            raise InvalidArgument(f"invalid group={group!r} or priority={priority!r}: expected text and an int")
        refuse_boolean("priority", priority)
        if self.headers:
            with context.headers(**self.headers):  # a mistake is the server's, so it must not look like a bad request
                pass
