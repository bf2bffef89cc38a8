"""The permit queue as flows: requesting a permit, waiting for it, releasing it and withdrawing the request.

Locks, semaphores, read-write locks and elections are permits of different kinds and capacities. Knows nothing of them,
nor of threads and event loops.

A request is identified by its session and an acquisition number. The number is chosen before anything is sent and is
unique in this process, so a repeated request gets the same answer. Everything that ends a wait, including Ctrl-C and
the cancellation of a task, submits a withdrawal behind the request in the same session. So nothing is left behind.
"""

from __future__ import annotations

import functools
import itertools
import time
from typing import Final

from quorate.client import full_leases
from quorate.client.backend import ClientSession
from quorate.client.flow import Flow, Pause
from quorate.client.outcomes import checked
from quorate.errors import (
    Indeterminate,
    LimitExceeded,
    LockLost,
    NoQuorum,
    NotHappened,
    NotLeader,
    Overloaded,
    RequestTimeout,
    SessionLost,
)
from quorate.recipes._grant import Grant, granted_token, is_ok
from quorate.recipes.context import RecipeContext
from quorate.recipes.grant_watcher import newest_watcher, revocation
from quorate.recipes.occupancy import occupy, vacate
from quorate.recipes.options import PermitOptions
from quorate.recipes.undo import undo
from quorate.store import commands
from quorate.store.views import Result, Status

__all__ = ["acquire", "release", "wall_ms", "withdraw"]

SLICE_SECONDS: Final = 2.0
"""How long one query for a grant stays open, and so how late a waiter learns that its session is lost."""
RETRY_SECONDS: Final = 0.02
"""Pause of a waiter when no node can answer."""

_acquisitions = itertools.count(1)


def acquire(options: PermitOptions, timeout: float, client_session: ClientSession | None = None) -> Flow[Grant | None]:
    """Request a permit and wait for its grant. Return None if it is not granted within ``timeout`` seconds.

    A timeout of 0 tries once. Unless the permit is granted, the request is withdrawn.

    Without ``client_session`` the request uses the session that all recipes with this lease share. If that session is
    lost meanwhile, the request starts again in a new one, at the end of the queue. Raises Rejected if the name has
    another kind or capacity, SessionLost if the given session is over, and LimitExceeded, NoQuorum and the like.
    """
    context = options.context
    # A single try is a question like any other, so it has the time of one.
    deadline = time.monotonic() + (timeout or context.timeout)
    wait, is_repeated = timeout > 0, False
    while True:
        if client_session is not None:
            session = client_session
        elif options.full_lease:
            session = context.backend.pooled_full_lease(options.lease)
        else:
            session = context.backend.pooled(options.lease)
        if context.releases.is_used:
            yield from context.releases.wait_for_other_session(options.name, session, deadline)
        try:
            grant = yield from _request(options, session, wait, deadline)
            if grant is not None:
                return grant  # with no call in between: Ctrl-C strikes at calls, and nobody would release this grant
            # On PostgreSQL, only clients end a dead holder's session, and this one may be the only client.
            outlast = getattr(session, "outlast_dead_holders", None)
            if is_repeated or outlast is None or not (yield from outlast(options.name)):
                return None
            wait, is_repeated, deadline = False, True, time.monotonic() + context.timeout
        except LockLost:
            raise
        except SessionLost as lost:
            refused = context.backend.refusal(session)
            if refused is not None:
                raise refused from lost
            if client_session is not None:
                raise
            if time.monotonic() >= deadline:
                raise NotHappened(f"the session was lost while waiting for {options.label}: {lost}") from lost
        yield Pause(RETRY_SECONDS)


def _request(options: PermitOptions, client_session: ClientSession, wait: bool, deadline: float) -> Flow[Grant | None]:
    """Request the permit once, in one session."""
    context, name = options.context, options.name
    acquisition = next(_acquisitions)
    command = commands.acquire(
        name, session=1, acquisition=acquisition, kind=options.kind, capacity=options.capacity, units=options.units,
        wait=wait, value=options.value, now_ms=wall_ms(),
    )  # fmt: skip
    queued = False
    try:
        left = deadline - time.monotonic()
        _, encoded = yield client_session.submit(command, left if left > 0.0 else 0.0)
        token = granted_token(encoded)
        queued = token > 0
        if not token:
            result = checked(Result.decode(encoded))
            if result.status is Status.WOULD_BLOCK:
                return None
            queued = True
            token = yield from _wait_for_grant(options, client_session, acquisition, result.revision, deadline)
            if not token:
                withdraw(context, client_session, acquisition)
                return None
        if options.units == options.capacity and (previous := newest_watcher(context, name)) is not None:
            yield from previous.superseded(token)
        if options.full_lease:
            yield from full_leases.catch_up(context.backend, client_session, context.timeout)
        occupy(client_session, acquisition)
        if not client_session.held():
            # A paused process learns of its own grant late, and another one may hold the permit by now.
            raise SessionLost(f"the session was lost before the grant of {options.label} was known")
        return Grant(name, client_session, acquisition, token, options.units)
    except RequestTimeout:
        withdraw(context, client_session, acquisition)
        if wait and time.monotonic() >= deadline:
            return None
        raise
    except (NotHappened, LimitExceeded) as error:
        if queued or isinstance(error, LimitExceeded):  # a full database may have kept the entry of a refused request
            withdraw(context, client_session, acquisition)
        # Plain NotHappened: the request was not sent in time. An unreachable cluster raises a subclass.
        if wait and type(error) is NotHappened and time.monotonic() >= deadline:
            return None
        raise
    except BaseException:
        withdraw(context, client_session, acquisition)
        raise


def _wait_for_grant(
    options: PermitOptions, client_session: ClientSession, acquisition: int, since: int, deadline: float
) -> Flow[int]:
    """Return the token when the permit is granted, or 0 at the deadline."""
    while True:
        left = deadline - time.monotonic()
        if left <= 0:
            return 0
        if client_session.state not in ("open", "opening"):
            raise SessionLost(
                f"the session was lost while waiting for {options.label}: {client_session.loss or client_session.state}"
            )
        try:
            standing = yield from options.context.backend.granted(
                client_session.session, acquisition, since, min(left, SLICE_SECONDS)
            )
        except NotLeader, NoQuorum, Overloaded, Indeterminate:
            # No node can answer now. The request stays in the replicated queue, so nothing is missed.
            yield Pause(max(min(RETRY_SECONDS, left), 0.0))
            continue
        if standing is None:
            raise SessionLost(f"the session ended while waiting for {options.label}")
        if standing.state == "revoked":
            raise LockLost(revocation(standing))
        if standing.token:
            return standing.token


def release(options: PermitOptions, grant: Grant, timeout: float, *, lingers: bool = False) -> Flow[None]:
    """Release a permit. Raises LockLost if it was not held any more.

    After any other error the permit is released in the background, as soon as the cluster can be reached. With
    ``lingers``, the session waits about a millisecond for its next command, so that both share a commit.
    """
    client_session = grant.client_session
    submit = client_session.submit
    if lingers:
        submit = getattr(client_session, "submit_lingering", submit)  # other services commit each command separately
    before = grant.over
    grant.over = before or "it was released"
    try:
        _, encoded = yield submit(commands.release(session=1, acquisition=grant.acquisition), timeout)
    except SessionLost as lost:
        grant.over = before or client_session.loss or str(lost)
        raise LockLost(f"{options.label} was lost before its release: {grant.over}", outcome=lost.outcome) from None
    except BaseException:
        withdraw(options.context, client_session, grant.acquisition)
        raise
    finally:
        vacate(options.context.backend, client_session, grant.acquisition)
    if is_ok(encoded):
        return
    result = Result.decode(encoded)
    if result.status is Status.NOT_HELD:
        grant.over = before or "its session has ended"
        raise LockLost(f"{options.label} was lost before its release: {grant.over}")
    try:
        checked(result)
    except LockLost as lost:
        grant.over = str(lost)
        raise


def withdraw(context: RecipeContext, client_session: ClientSession, acquisition: int) -> None:
    """Withdraw a request or release its permit in the background, in any state. See :func:`undo`."""
    leave = functools.partial(vacate, context.backend, client_session, acquisition)
    undo(context.backend, client_session, commands.cancel(session=1, acquisition=acquisition), leave)


def wall_ms() -> int:
    """Return the time of day in milliseconds. It is shown to operators; nothing is decided by it."""
    return time.time_ns() // 1_000_000
