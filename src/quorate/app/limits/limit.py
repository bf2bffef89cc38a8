"""What a program declares and uses: ``app.limit()`` returns a :class:`Limit`."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, final

from quorate.app.common.durations import CALL_TIMEOUT, Duration, to_seconds
from quorate.app.core._core import StepContext
from quorate.app.core.records.slots import Declaration
from quorate.app.limits.client import LimitClients, Ticket
from quorate.app.limits.records import PREFIX, Bounds, LimitStatus, check_group, check_priority
from quorate.app.limits.server import LimitServer
from quorate.app.model.context import current
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.functions import wait
from quorate.errors import ConfigError, InvalidArgument, SessionLost, WaitTimeout

__all__ = ["Limit", "LimitBlock", "Rate", "define_server", "open_clients", "retired_limits"]

BOUND_MAX: Final = 1_000_000_000
"""The largest value of ``concurrency=``, ``per_group=`` and the count of a rate."""
TIMEOUT_SECONDS_MIN: Final = 0.25
"""``acquire()`` extends a shorter timeout to this, because even a free permit takes a request to the limit's server."""


@final
@dataclass(frozen=True, init=False)
class Rate:
    """At most ``count`` starts in any window of the duration ``per``: ``q.Rate(50, per=1)``. Raises InvalidArgument."""

    count: int
    per: float

    def __init__(self, count: int, per: Duration = 1.0) -> None:
        if not _is_count(count):
            raise InvalidArgument(
                f"invalid rate of {count!r}: expected a whole number of at least 1; use a longer per= for a slow rate, "
                "and pause() to stop all starts"
            )
        if not (seconds := to_seconds(per, "per")):
            raise InvalidArgument(f"invalid per={per!r}: expected a duration of more than 0 seconds")
        object.__setattr__(self, "count", count)
        object.__setattr__(self, "per", seconds)


def _is_count(value: object) -> bool:
    return type(value) is int and 1 <= value <= BOUND_MAX


@final
class Limit:
    """A bound on the work of all workers together, made by :meth:`App.limit`. It delays work, and never drops any."""

    def __init__(
        self, app: Declarer, name: str, concurrency: int | None, per_group: int | None, rate: Rate | None
    ) -> None:
        if not (isinstance(name, str) and re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name)):
            raise ConfigError(f"invalid name of a limit {name!r}: use 1 to 64 letters, digits, '-' and '_'")
        for option, value in (("concurrency", concurrency), ("per_group", per_group)):
            if value is not None and not _is_count(value):
                raise ConfigError(
                    f"invalid {option}={value!r} of the limit {name}: expected a whole number, at least 1"
                )
        if rate is not None and not isinstance(rate, Rate):
            raise ConfigError(f"invalid rate={rate!r} of the limit {name}: write rate=q.Rate(50, per=1)")
        if not (concurrency or per_group or rate):
            raise ConfigError(f"the limit {name} has no bound: pass concurrency=, per_group= or rate=")
        self.name: Final = name
        self.bounds: Final = Bounds(concurrency, per_group, () if rate is None else ((rate.count, rate.per),))
        self.definition: Final = define_server(app, name)
        self.clients: Final[dict[object, LimitClients]] = {}
        """The limit clients of each worker in this process. The key is ``runtime.threads``, which identifies the
        worker: a worker has several copies of its runtime, but they all share that object."""

    def acquire(self, *, group: str | None = None, priority: int = 0, timeout: Duration | None = None) -> LimitBlock:
        """Hold a permit in a call or a job: ``async with model.acquire():``, or ``with`` in a plain ``def``.

        ``group`` and ``priority`` decide the order of the waiters, and ``timeout`` bounds the wait.

        Raises InvalidArgument. Entering the block raises WaitTimeout, SessionLost if the worker stops during the wait,
        and ConfigError outside of a worker.
        """
        seconds = math.inf if timeout is None else to_seconds(timeout, "timeout", may_be_infinite=True)
        return LimitBlock(self, check_group(group), check_priority(priority), seconds)

    async def pause(self, duration: Duration) -> None:
        """Delay all new starts for ``duration``, for example to obey a ``Retry-After`` header.

        If the limit is already paused for longer, that pause stays.

        Raises InvalidArgument, and the errors of a call to a component.
        """
        await self._server().pause(to_seconds(duration, "duration", may_be_infinite=True))

    async def resume(self) -> None:
        """End a pause. Raises the errors of a call to a component."""
        await self._server().pause(None)

    async def status(self) -> LimitStatus:
        """Return the holders and the waiters. Raises the errors of a call to a component."""
        status: LimitStatus = await self._server().look()
        return status

    def _server(self) -> Any:
        return self.definition.reference(None, CALL_TIMEOUT)

    def __repr__(self) -> str:
        return f"<Limit {self.name}: {self.bounds}>"


@final
class LimitBlock:
    """The result of :meth:`Limit.acquire`; a context manager for one block."""

    def __init__(self, limit: Limit, group: str, priority: int, seconds: float) -> None:
        self._limit = limit
        self._group_and_priority = group, priority
        self._timeout_seconds = seconds
        self._ticket: Ticket | None = None
        self._clients: LimitClients | None = None

    async def __aenter__(self) -> None:
        limit, context = self._limit, current.get()
        runtime = limit.definition.runtime()
        if context is not None and context.barrier is not None:
            # Wait until the changes that this code can see are durable. A workflow's run() must use limit= and not
            # acquire(), so there barrier() rejects the call, which leaves the run stuck.
            await context.barrier()
        clients = limit.clients.get(runtime.threads)
        if clients is None or runtime.loop is not asyncio.get_running_loop():
            raise ConfigError(
                f"a permit of the limit {limit.name} belongs to a worker's session: use acquire() in a call, a job or "
                "the event loop of `async with app.run(...)`"
            )
        if self._ticket is not None:
            raise ConfigError(f"this permit of the limit {limit.name} is in use: call acquire() for each block")
        granted: asyncio.Future[bool] = runtime.loop.create_future()

        def notify() -> None:
            if ticket.is_granted and not granted.done():
                granted.set_result(True)
                clients.waiters.pop(granted, None)

        name = "acquire()" if context is None else ": ".join([*context.chain[-1:], context.name])
        ticket = clients.by_component[limit.definition.name].ask(
            name, *self._group_and_priority, runtime.clock.now(), notify
        )
        self._ticket, self._clients = ticket, clients
        if isinstance(context, StepContext) and (limit.bounds.concurrency or limit.bounds.per_group):
            clients.tickets_of_steps[ticket] = context.step
        clients.waiters[granted] = context
        try:
            seconds = None if self._timeout_seconds == math.inf else max(self._timeout_seconds, TIMEOUT_SECONDS_MIN)
            if not (await asyncio.wait([granted], timeout=seconds))[0] and not granted.done():
                raise WaitTimeout(f"the limit {limit.name} had no free permit within {self._timeout_seconds:g} s")
            if not granted.result():
                raise SessionLost(f"the worker stopped while this code waited for a permit of the limit {limit.name}")
        except BaseException:
            clients.waiters.pop(granted, None)
            self._release()
            raise
        ticket.start()

    async def __aexit__(self, *exception: object) -> None:
        self._release()

    def _release(self) -> None:
        if self._ticket is not None and self._clients is not None:
            self._clients.tickets_of_steps.pop(self._ticket, None)
            self._ticket.release()
            self._ticket = None

    def __enter__(self) -> None:
        wait(self.__aenter__())

    def __exit__(self, *exception: object) -> None:
        wait(self.__aexit__())


def define_server(app: Declarer, name: str) -> Definition:
    """Return the definition of the internal singleton component that grants a limit's permits."""
    cls = type(PREFIX + name, (LimitServer,), {})
    return Definition(app, cls, Declaration("singleton"), pipeline=True, is_internal=True)


def retired_limits(
    app: Declarer, definitions: Mapping[str, Definition], declarations: Mapping[str, Declaration]
) -> dict[str, Definition]:
    """Return the component definitions of the limits that other versions of the program declare, but not this one.

    This worker has to host them too. Otherwise the runs in their queues might never be admitted.
    """
    names = [
        name
        for name, declaration in declarations.items()
        if name.startswith(PREFIX) and declaration.kind == "singleton"
    ]
    return {name: define_server(app, name.removeprefix(PREFIX)) for name in names if name not in definitions}


@contextlib.contextmanager
def open_clients(clients: LimitClients, limits: Mapping[str, Limit]) -> Iterator[None]:
    """Add a client for each limit that a worker hosts. ``acquire()`` uses these clients until the block ends."""
    threads = clients.host.environment.runtime.threads
    for name, definition in clients.host.definitions.items():
        if name.startswith(PREFIX):
            limit = limits.get(name.removeprefix(PREFIX))
            clients.add(definition, Bounds() if limit is None else limit.bounds)
    for limit in limits.values():
        limit.clients[threads] = clients
    try:
        yield
    finally:
        clients.refuse_waiters()
        for limit in limits.values():
            del limit.clients[threads]
