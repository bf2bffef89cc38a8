"""An operator's connection to an app. It needs none of the app's code, and opening it writes nothing."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any, Final, final

import msgspec

from quorate.aio import Client
from quorate.app.admin.requests import Change, Request
from quorate.app.calling.caller import Caller
from quorate.app.core._core import Deadlines
from quorate.app.core.records.failures import decode_error
from quorate.app.core.records.slots import Declaration
from quorate.app.core.records.wire import ADMIN, Call, Failure, Reply
from quorate.app.jobs.control import JobControl
from quorate.app.model.extensions import Extensions
from quorate.app.placement.certificates import Certificates
from quorate.app.placement.copies import ClusterStamps
from quorate.app.placement.table import SECRET, Worker
from quorate.app.placement.tunnels import new_tunnel
from quorate.app.placement.watcher import TableWatcher
from quorate.app.placement.writers import Writers
from quorate.app.stores.binding import CLUSTER, StoreRecord, postgres_of
from quorate.app.transport.peers import Peers
from quorate.app.transport.tokens import Prover
from quorate.errors import Indeterminate, InvalidArgument, Moved, QuorateError, RequestTimeout, Unreachable

__all__ = ["APPS", "Admin", "NoWorker", "app_names", "listed", "open_admin"]


APPS: Final = ".quorate/app/"
RETRY_SECONDS: Final = 0.1


class NoWorker(Unreachable):
    """No worker has answered. Any other Unreachable was sent by a worker, for example because its store is down."""


async def app_names(client: Client) -> list[str]:
    """Return the names of the apps in a cluster."""
    names: list[str] = []
    start = APPS
    while rows := await client.range(start, f"{APPS}~", limit=1):
        names.append(rows[0].key.decode(errors="replace").removeprefix(APPS).partition("/")[0])
        start = f"{APPS}{names[-1]}0"  # skips all keys that begin with NAME/
    return names


def listed(names: Iterable[str]) -> str:
    """Join names for an error message."""
    return ", ".join(sorted(names)) or "none"


@contextlib.asynccontextmanager
async def open_admin(client: Client, name: str) -> AsyncIterator[Admin]:
    """Connect to an app. Raises InvalidArgument if it does not exist."""
    secret = await client.get(f"{APPS}{name}/{SECRET}")
    if secret is None:  # list the apps only on failure, because a grant may cover this app alone
        known = listed(await app_names(client))
        raise InvalidArgument(f"app {name!r} has never run in this cluster; expected one of {known}")
    admin = Admin(client, name, secret.value)
    await admin.watcher.start()
    try:
        yield admin
    finally:
        await admin.close()


@final
class Admin:
    """The live ``table`` of an app, a ``client`` in its namespace, and connections to its workers."""

    def __init__(self, cluster: Client, name: str, secret: bytes) -> None:
        self.name: Final = name
        self.cluster: Final = cluster
        self.client: Final = cluster.namespace(f"{APPS}{name}/")
        self.watcher: Final = TableWatcher(self.client)
        self.table: Final = self.watcher.table
        self.timeout: Final[float] = cluster._core.timeout
        self._secret = secret
        self._tunnel = new_tunnel(cluster)
        self._certificates = Certificates(self.client, self.watcher)
        self._prover = Prover(Writers(self.client, self.table), is_eager=False)
        self._peers: dict[bool, Peers] = {}
        self._callers: dict[Peers, Caller] = {}
        self._store_name: tuple[StoreRecord, str] | None = None
        self._failed_at: dict[str, float] = {}
        self._answers: weakref.WeakSet[QuorateError] = weakref.WeakSet()
        """The errors that workers have sent."""

    async def close(self) -> None:
        """Stop watching the table, and disconnect from the workers."""
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self.watcher.stop)
            if self._tunnel is not None:
                stack.push_async_callback(self._tunnel.close)
            await asyncio.gather(*(peers.close() for peers in self._peers.values()))

    async def is_current(self) -> bool:
        """Return False if the app has been removed since. Raises if the cluster does not answer."""
        row = await self.client.get(SECRET)
        return row is not None and row.value == self._secret

    async def store_name(self) -> str:
        """Return the name of the app's store for display.

        If the store is the database that this client is connected to, the name has the address that this client uses,
        which may differ from the recorded address.
        """
        record = await StoreRecord.read(self.client)
        if self._store_name is None or self._store_name[0] != record:
            service = postgres_of(self.client)
            if service is None or service.database.shown == record.shown:
                return record.shown
            async with record.open_database(self.client, self.name, CLUSTER) as catalog:
                self._store_name = record, record.shown if catalog is None else catalog.shown
        return self._store_name[1]

    def declaration(self, component: str) -> Declaration:
        """Return the declaration of a component. Raises InvalidArgument."""
        if component not in self.table.declarations:
            raise InvalidArgument(f"unknown component {component!r}; expected one of {listed(self.table.declarations)}")
        return self.table.declarations[component]

    def workers(self) -> list[Worker]:
        """Return the workers. Those that failed to answer come last."""
        return sorted(self.table.workers.values(), key=lambda worker: self._failed_at.get(worker.name, 0.0))

    async def check_may_write(self) -> None:
        """Raise AccessDenied for a read-only grant, before any worker has to refuse a change."""
        await self.client.delete("write-check")

    def jobs(self) -> JobControl:
        """Return the app's jobs."""
        return JobControl(self.name, self.caller(), self.table)

    def caller(self) -> Caller:
        """Return a caller for Quorate's own components."""
        peers = self._peers_for(checks_stamp=True)
        if peers not in self._callers:
            self._callers[peers] = Caller(self.watcher, peers, Extensions())
        return self._callers[peers]

    async def ask_any[T](self, request: Request, result: type[T], among: Callable[[Worker], bool] = bool) -> T:
        """Send a read to one worker after another, until one answers. Raises NoWorker, or a worker's error."""
        reason, deadline = "none is running", time.monotonic() + 2 * self.timeout
        answered: QuorateError | None = None
        for worker in filter(among, self.workers()):
            try:
                return await self.ask(worker, request, result, self.timeout)
            except (Unreachable, Indeterminate) as error:
                reason = str(error)
                if error in self._answers:
                    answered = Unreachable(f"the worker {worker.name} cannot read the state: {error}")
            self._failed_at[worker.name] = time.monotonic()
            if time.monotonic() >= deadline:
                break
        raise answered or NoWorker(f"no worker of the app {self.name} answers: {reason}")

    async def change(self, request: Change) -> Any:
        """Send a change to the owner of its key. Retries only if the change certainly was not applied."""
        await self.check_may_write()
        address, deadline = request.address, time.monotonic() + self.timeout
        refusal: QuorateError = Unreachable(
            f"slot {address.slot} of {address.component} has no owner, and only its owner can change a key: start a "
            "worker with `quorate app run MODULE:APP`"
        )
        while (seconds := deadline - time.monotonic()) > 0:
            claim = self.table.claim(address.component, address.slot)
            if claim is not None and (worker := self.table.workers.get(claim.worker)) is not None:
                try:
                    return await self.ask(worker, request, object, seconds)
                except (Moved, Unreachable) as error:
                    refusal = error
            await self.watcher.change(RETRY_SECONDS)
        raise refusal

    async def ask[T](
        self, worker: Worker, request: Request, result: type[T], seconds: float, *, checks_stamp: bool = True
    ) -> T:
        """Send a request to one worker.

        ``checks_stamp=False`` skips the check that the worker uses this cluster and not a copy of it, such as a
        restored dump; see ``transport/stamps.py``.
        """
        call = Call(0, ADMIN, b"", 0, 0, seconds, msgspec.msgpack.encode(request))
        peer = await self._peers_for(checks_stamp).connect(worker.name, worker.route, call.seconds)
        answer = await peer.ask(call, time.monotonic() + call.seconds)
        if isinstance(answer, Reply):
            return msgspec.msgpack.decode(answer.value, type=result)
        if isinstance(answer, Failure):
            error = decode_error(answer)
            self._answers.add(error)
            raise error
        if isinstance(answer, QuorateError):
            raise answer
        peer.forget(call.id)
        raise RequestTimeout(f"the worker {worker.name} did not answer in time; the request may have taken effect")

    def _peers_for(self, checks_stamp: bool) -> Peers:
        peers = self._peers.get(checks_stamp)
        if peers is None:
            name, deadlines = f"operator {socket.gethostname()} {os.getpid()}", Deadlines(asyncio.get_running_loop())
            stamps = ClusterStamps(self.client, self.table) if checks_stamp else None
            peers = Peers(self.name, name, self._secret, deadlines, None, stamps, self._tunnel, self._prover)
            peers.encryption_of = self._certificates.encryption_of
            self._peers[checks_stamp] = peers
            # The tunnel cannot detect that a worker has died. So create a Caller, which watches the table and closes
            # the connections to dead workers.
            if self._tunnel is not None:
                self._callers[peers] = Caller(self.watcher, peers, Extensions())
        return peers
