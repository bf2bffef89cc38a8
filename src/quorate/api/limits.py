"""The store's limits: what a cluster holds at most, read and changed while it runs.

Limits change what commands come to, so they are part of the replicated state: set once, they hold on every node.
"""

from __future__ import annotations

import difflib
import time
from collections.abc import Mapping

from quorate.client.backend import Backend
from quorate.client.flow import Flow, Pause
from quorate.client.outcomes import checked
from quorate.errors import InvalidArgument, NeverSupported, RequestTimeout, Unsupported
from quorate.store import commands
from quorate.store.commands import limit_range
from quorate.store.views import Limit, Status

__all__ = ["limit_named", "read", "write"]


def limit_named(name: str) -> Limit:
    """The limit of a name such as ``session_keys``.

    >>> limit_named("session_key")
    Traceback (most recent call last):
    quorate.errors.InvalidArgument: unknown limit 'session_key': did you mean 'session_keys'?
    """
    names = [limit.name.lower() for limit in Limit]
    if name.lower() in names:
        return Limit[name.upper()]
    near = difflib.get_close_matches(name.lower(), names, 1)
    advice = f"did you mean {near[0]!r}?" if near else f"the limits are {', '.join(names)}"
    raise InvalidArgument(f"unknown limit {name!r}: {advice}")


def read(backend: Backend, timeout: float) -> Flow[dict[str, int]]:
    """All limits by name, at least as new as what was acknowledged before the call."""
    _check(backend)
    deadline = time.monotonic() + timeout
    revision = yield from backend.barrier(timeout)
    while True:
        status = yield from backend.status(max(deadline - time.monotonic(), 0.0))
        if status["revision"] >= revision:
            return {limit.name.lower(): status["limits"][str(int(limit))] for limit in Limit}
        if time.monotonic() >= deadline:
            raise RequestTimeout("the node that answers did not catch up with the cluster within the timeout")
        yield Pause(0.01)


def write(backend: Backend, values: Mapping[str, int], timeout: float) -> Flow[None]:
    """Sets limits, all or none."""
    _check(backend)
    limits: dict[int, int] = {}
    for name, value in values.items():
        limit = limit_named(name)
        _, least, most = limit_range(limit)
        if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= most:
            raise InvalidArgument(f"invalid limit {name}={value!r}: expected an integer from {least:,} to {most:,}")
        limits[int(limit)] = value
    if not limits:
        raise InvalidArgument("no limit given: write for example set_limits(session_keys=20_000)")
    result = yield from backend.write(commands.set_limits(limits), timeout)
    if result.status is Status.INVALID and result.number >= Limit.CLIENT_SESSIONS:
        raise Unsupported("the cluster has limits for clients only after all members have run; start them")
    if result.status is Status.INVALID:
        raise InvalidArgument("session_ttl_min_ms must not be above session_ttl_max_ms")
    checked(result)


def _check(backend: Backend) -> None:
    service = backend.capabilities.service
    if service != "quorate":
        raise NeverSupported(
            f"these are limits of Quorate's own store; those of {service} are set in its configuration"
        )
