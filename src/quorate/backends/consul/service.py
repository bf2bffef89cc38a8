"""Consul as a service, over its HTTP interface.

**Revisions** are Consul's indexes: `CreateIndex` and `ModifyIndex` of a key. Consul ignores a write of an equal value,
so that the put would have no new revision. So each write also changes the *flags* of the key.

**Sessions** have no health checks, because a check may end the session of a healthy client (patroni#522). Consul ends a
session after one to two times its time to live without a renewal, or earlier; `guard.py` deals with that.

`names.py` stores the keys as text, and `watch.py` follows them.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import queue
import random
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, final

from quorate.backends.consul.guard import OPERATIONS_MAX, Guard, lock_delay
from quorate.backends.consul.names import id_of, key_of, name_of, names_of, path_of, request_of, row_of, rows_of
from quorate.backends.consul.watch import ConsulWatch
from quorate.backends.consul.wire import Agents, Answer
from quorate.backends.reply import Reply, carry, failed, no_pause
from quorate.backends.service import OWN, Committed, Feed, Found, KeyReserved, KeyRow, Use, Write
from quorate.backends.service import Session as ServiceSession
from quorate.backends.tls import context_of
from quorate.backends.urls import ServiceUrl
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Flow
from quorate.engine.slot import Slot
from quorate.errors import (
    AccessDenied,
    ConfigError,
    Indeterminate,
    LimitExceeded,
    NoQuorum,
    Overloaded,
    QuorateError,
    Rejected,
    SessionLost,
)

__all__ = ["Consul", "ConsulSession", "id_of"]

CAPABILITIES: Final = Capabilities(
    service="consul", exactly_once=True, watch="latest", version=False, transaction_operations=20,
    value_max=390_000, ttl_range=(10.0, 86_400.0), keepalive="thread", same_host_exit=False,
)  # fmt: skip
RENEW_SHARE: Final = 1 / 5
"""The time between two renewals, as a share of the time to live."""
MARGIN_SHARE: Final = 1 / 10
"""The margin for different clock speeds, as a share of the time to live."""
SILENCE_SHARE: Final = 1 / 3
"""The time to wait for an agent before the next one is tried, as a share of the time to live."""
PAUSE_SECONDS: Final = 0.1
"""Seconds between attempts while no agent answers."""


def _check_size(operations: int) -> None:
    if operations > OPERATIONS_MAX:
        raise LimitExceeded(
            f"Consul takes {OPERATIONS_MAX} operations in one transaction, and this one needs at least {operations}; "
            "write fewer keys at once"
        )


def _least_ttl(words: str) -> float:
    """Return the shortest time to live that a refusal names, or 0.

    >>> _least_ttl("Invalid Session TTL '10000000000', must be between [1m30s=24h0m0s]")
    90.0
    """
    units = {"h": 3600.0, "m": 60.0, "s": 1.0, "ms": 0.001}
    duration = words.partition("between [")[2].partition("=")[0]
    return sum(float(number) * units[unit] for number, unit in re.findall(r"([\d.]+)(ms|h|m|s)", duration))


@final
class ConsulSession:
    """See :class:`~quorate.backends.service.Session`."""

    def __init__(self, service: Consul, ttl: float, label: str, report: Callable[[str], None], use: Use) -> None:
        self.opened: Final[Reply[ServiceSession]] = Reply()
        self.over = False
        self.id = 0
        self.ttl = ttl
        self.name = ""  # its name in Consul
        self.report: Final = report
        self.watches: Final[set[ConsulWatch]] = set()
        self.label: Final = label
        self.use: Final = use
        self.guard: Final = Guard(self, service)
        self._service = service
        self._agents = service.agents
        self._confirmed = 0.0  # when the last acknowledged renewal was sent
        self._asking = Slot(True)  # taken while the session is created or renewed
        self._next = 0.0
        self._closed: Reply[None] | None = None

    @property
    def deadline(self) -> float:
        return min(self._confirmed + self.ttl * (1 - MARGIN_SHARE), self.guard.deadline)

    def soon(self, call: Callable[[], Any]) -> None:
        """Call in a thread that sends requests, which can then send the first request without a thread switch."""
        self._agents.soon(call)

    # Renewal, called by the keeper

    def renew(self, now: float) -> float:
        """Create or renew the session if it is due. Return when to call again."""
        if now >= self._next and self._asking.take():
            self._next = now + self.ttl * RENEW_SHARE
            if self.name:
                asked = self._agents.ask("PUT", f"/v1/session/renew/{self.name}")
                asked.then(lambda answered: self._renewed(answered, now))
            elif self.use is Use.READING:
                # Only a single key is refused without the right to read it. A range would just seem empty.
                self.get((), fresh=False).then(self._probed)
            else:
                delay = lock_delay(self.ttl) if self.use is Use.PRIVATE else 0.0
                asked = self._service.create_session(self.label, self.ttl, delay)
                asked.then(lambda answered: self._created(answered, now))
        if not self._asking:  # if the request fails, the next one is due at once
            return now + PAUSE_SECONDS
        return max(self._next, now + PAUSE_SECONDS)

    def _probed(self, answered: Reply[Found]) -> None:
        self._asking.put(True)
        if answered.error is None:
            self.opened.set(self)
        elif isinstance(answered.error, (NoQuorum, Overloaded, Indeterminate)):
            self._next = 0.0
        else:
            self.opened.fail(answered.error)
            self.lose()

    def _created(self, answered: Reply[Answer], sent: float) -> None:
        if isinstance(answered.error, (NoQuorum, Indeterminate)):
            # If the session was created, it has no keys and expires.
            self._next = 0.0
            self._asking.put(True)
            return
        if answered.error is not None:
            self._service.least_ttl = _least_ttl(str(answered.error)) or self._service.least_ttl
            self.opened.fail(answered.error)
            self.close()
            return
        answer = answered.wait()
        if answer.status == 404:
            self.opened.fail(self._not_consul())
            self.close()
            return
        self.name = answer.body["ID"]
        self.id, self._confirmed = id_of(self.name), sent
        self._asking.put(True)
        if self.over:
            self._service.end(self, Reply())
        self.opened.set(self)

    def _not_consul(self) -> ConfigError:
        return ConfigError(f"{self._service.url.shown} is not an agent of Consul: it answers with HTTP 404")

    def _renewed(self, answered: Reply[Answer], sent: float) -> None:
        self._asking.put(True)
        if answered.error is not None:
            self._next = 0.0  # try again at once, with another agent if there is one
        elif answered.wait().status == 404:
            self.lose()
        else:
            self._confirmed = max(self._confirmed, sent)

    def lose(self) -> None:
        """Handle the end of the session in Consul."""
        if not self.over:
            self.guard.keep_reservations()
            self.close()
            self.report("lost")

    def close(self) -> Reply[None]:
        if self._closed is None:
            self.over = True
            self._closed = Reply()
            self.opened.fail(SessionLost("the Consul session is over"))
            self.guard.close()
            self._service.end(self, self._closed)
            for watch in list(self.watches):
                watch.end()
        return self._closed

    # Reading

    def _ask(self, method: str, path: str, body: Any = None) -> Reply[Answer]:
        if self.over:
            return failed(SessionLost("the Consul session is over", outcome=Indeterminate("it may have been done")))
        return self._agents.ask(method, path, body)

    def _read(self, name: str, query: str, fresh: bool) -> Flow[Answer]:
        """Read at least a name, or with the query "recurse" or "keys" at least all names that begin with it."""
        while True:
            is_strict = self._service.is_strict
            try:
                answer: Answer = yield self._ask(
                    "GET", path_of(name, query, is_strict) + ("consistent" if fresh else "")
                )
            except Rejected as error:
                if is_strict or not self._service.learn_strictness(error):
                    raise
            else:
                if answer.status == 404 and not answer.revision:
                    raise self._not_consul()
                return answer

    def get(self, keys: Sequence[bytes], *, fresh: bool, stamped: bool = False) -> Reply[Found]:
        return carry(self._get(keys, fresh), no_pause)

    def _get(self, keys: Sequence[bytes], fresh: bool) -> Flow[Found]:
        # The index of a key that never existed is the latest index.
        items, revision = yield from self._items(keys or [self._service.absent], fresh)
        rows = {row.key: row for row in rows_of(items.values(), b"", b"")}
        return Found([rows.get(key) or KeyRow(key) for key in keys], revision)

    def _items(self, keys: Iterable[bytes], fresh: bool) -> Flow[tuple[dict[str, dict[str, Any]], int]]:
        """Return what Consul stores under the names of some keys, and the revision."""
        asked = {name: carry(self._read(name, "", fresh), no_pause) for key in keys for name in names_of(key)}
        items: dict[str, dict[str, Any]] = {}
        revisions = []
        for name, reply in asked.items():
            answer = yield reply
            revisions.append(answer.revision)
            items.update((name, item) for item in answer.body or () if item["Key"] == name)
        return items, min(revisions, default=0)

    def range(self, start: bytes, end: bytes, *, limit: int, fresh: bool, keys_only: bool = False) -> Reply[Found]:
        return carry(self._range(start, end, limit, fresh, keys_only), no_pause)

    def deletable(self, start: bytes, end: bytes, limit: int) -> Reply[Found]:
        # Keys are deleted one by one, because blocking queries for a part of a deleted tree may not wake up.
        return self.range(start, end, limit=limit, fresh=True, keys_only=True)

    def _range(self, start: bytes, end: bytes, limit: int, fresh: bool, keys_only: bool) -> Flow[Found]:
        name, query = request_of(start, end)
        answer = yield from self._read(name, "keys" if keys_only else query, fresh)
        if keys_only:
            keys = sorted(set(map(key_of, answer.body or ())))
            rows = [KeyRow(key) for key in keys if start <= key and (not end or key < end)]
        else:
            rows = rows_of(answer.body or (), start, end)
        return Found(rows[:limit] if limit else rows, answer.revision, 0 < limit < len(rows))

    # Writing

    def commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], look: tuple[bytes, bytes] | None = None
    ) -> Reply[Committed]:
        return carry(self._commit({row.key: row for row in expected}, writes, look), no_pause)

    def remove_marker(self, marker: KeyRow, session: int, *, was_held: bool) -> Reply[bool]:
        return carry(self.guard.remove_marker(marker, session, was_held), no_pause)

    def _names(self, keys: Iterable[bytes]) -> Flow[dict[bytes, list[str]]]:
        """Return the names in use for keys that another program may have stored under a second name."""
        ambiguous = [key for key in keys if len(names_of(key)) > 1]
        items, _ = yield from self._items(ambiguous, True)
        return {key: names for key in ambiguous if (names := [name for name in names_of(key) if name in items])}

    def _commit(
        self, guards: dict[bytes, KeyRow], writes: Sequence[Write], look: tuple[bytes, bytes] | None = None
    ) -> Flow[Committed]:
        known: dict[bytes, KeyRow] = {}  # rows that were read after Consul refused a write without a guard
        _check_size(len(writes))
        names = yield from self._names([*guards, *(write.key for write in writes)])
        markers = yield from self.guard.prepare(writes)
        while True:
            operations = [*self._operations(guards, writes, known, names), *markers]
            if look is not None:
                operations.append((look[0], {"Verb": "get-tree", "Key": name_of(look[0])}))
            _check_size(len(operations))
            answer = yield self._ask("PUT", "/v1/txn", [{"KV": operation} for _, operation in operations])
            if answer.status == 200:
                break
            for error in answer.body["Errors"]:
                key, what = operations[error["OpIndex"]][0], error["What"]
                if "invalid session" in what:
                    raise SessionLost("Consul has ended the session")
                if "ermission denied" in what:
                    raise AccessDenied(f"Consul says: {what}; check the token of the URL, and its policies")
                if what.endswith("due to lock delay"):
                    raise KeyReserved(
                        f"the key {name_of(key)!r} belonged to a session that was lost, and stays reserved for one "
                        "lease of that session; try again later"
                    )
                if key in guards:
                    return Committed(0)
                if "held" not in what:
                    raise Rejected(f"Consul says: {what}")
                (known[key],) = (yield from self._get([key], True)).rows
        self.guard.committed(writes)
        results = [each["KV"] for each in answer.body["Results"] or ()]
        written = {each["Key"]: each for each in results}
        # The results of the range come last and replace those of the writes.
        seen = None if look is None else tuple(rows_of(written.values(), *look))
        rows = []
        for write in writes:
            if write.value is None:
                rows.append(KeyRow(write.key))
                continue
            row = row_of(write.key, write.value, written[(names.get(write.key) or names_of(write.key))[0]])
            if row.session and not write.owned:
                # The key was written without a read and still belongs to a session. Write it again without one.
                again = yield from self._commit({row.key: row}, [write])
                row = again.rows[0] if again.revision else row
            rows.append(row)
        return Committed(max((each["ModifyIndex"] for each in results), default=0), tuple(rows), seen)

    def _operations(
        self,
        guards: dict[bytes, KeyRow],
        writes: Sequence[Write],
        known: dict[bytes, KeyRow],
        names: dict[bytes, list[str]],
    ) -> Iterator[tuple[bytes, dict[str, Any]]]:
        """Yield the operations of a transaction with their keys."""

        def operation(key: bytes, verb: str, **more: Any) -> tuple[bytes, dict[str, Any]]:
            return key, {"Verb": verb, "Key": names[key][0] if key in names else name_of(key), **more}

        def check(row: KeyRow) -> tuple[bytes, dict[str, Any]]:
            if row.exists:
                return operation(row.key, "check-index", Index=row.mod_revision)
            return operation(row.key, "check-not-exists")

        written = {write.key for write in writes}
        for row in guards.values():
            if row.key not in written:
                yield check(row)
        for write in writes:
            guard = guards.get(write.key)
            before = guard or known.get(write.key) or KeyRow(write.key)
            if write.value is None:
                if guard is not None:
                    yield check(guard)
                if before.exists or guard is None:
                    for name in names.get(write.key) or [name_of(write.key)]:
                        yield operation(write.key, "delete", Key=name)
                continue
            data = {"Value": base64.b64encode(write.value).decode(), "Flags": self._service.flags()}
            keeps_owner = before.session == (self.id if write.owned else 0)
            if guard is not None and keeps_owner:
                yield operation(write.key, "cas", Index=before.mod_revision, **data)
                continue
            if guard is not None:
                yield check(guard)
            if write.owned:
                if before.session not in (0, self.id):
                    yield operation(write.key, "delete")  # only its owner could release it
                yield operation(write.key, "lock", Session=self.name, **data)
            elif before.session:
                yield operation(write.key, "unlock", Session=before.stamp, **data)
            else:
                yield operation(write.key, "set", **data)

    # Watching

    def watch(self, start: bytes, end: bytes, after: int, feed: Feed) -> Callable[[], None]:
        watch = ConsulWatch(self._service, self.watches, start, end, feed)
        if self.over or self._service.over:
            watch.end()
        else:
            watch.begin()
        return watch.stop


@final
class Consul:
    """See :class:`~quorate.backends.service.Service`."""

    reads_in_session = False
    page_rows = 0

    def __init__(self, url: ServiceUrl) -> None:
        self.url: Final = url
        self.agents: Final = Agents(
            url.hosts,
            context_of(url),
            url.password or url.user,
            self._handle_failure,
            self._handle_recovery,
            url.options.get("server_name"),
        )
        self.uses_catalog: Final = url.switch("catalog", False)
        self.own: Final = url.namespace.encode() + OWN
        self.absent: Final = self.own + b"absent"
        self.least_ttl = 0.0
        self.is_strict = False  # whether an agent has refused the characters of a path
        self._destroying: set[ConsulSession] = set()  # sessions for which an attempt is under way
        self._flags = itertools.count(random.getrandbits(62))
        self._sessions: dict[ConsulSession, None] = {}
        self._ending: dict[
            ConsulSession, tuple[Reply[None], float]
        ] = {}  # sessions to destroy, and when they have expired
        self._suspended = False
        self.over = False
        self._signals: queue.SimpleQueue[None] = queue.SimpleQueue()  # a value wakes the keeper
        self._starts = Slot(True)  # taken by the call that starts the threads

    @property
    def capabilities(self) -> Capabilities:
        return CAPABILITIES

    @property
    def trouble(self) -> str:
        return self.agents.trouble

    def flags(self) -> int:
        """Return a number that most likely differs from the current flags of a key."""
        return next(self._flags)

    def learn_strictness(self, error: QuorateError) -> bool:
        """Return whether an error refuses the characters of a path, and avoid them from now on."""
        is_refused = "invalid key name" in str(error)
        self.is_strict |= is_refused
        return is_refused

    def create_session(self, label: str, ttl: float, delay: float) -> Reply[Answer]:
        """Create a session in Consul, without renewing it."""
        body = {
            "Name": label,
            "TTL": f"{ttl * 1000:.0f}ms",
            "Behavior": "delete",
            "LockDelay": f"{delay * 1000:.0f}ms",
            "NodeChecks": [],
            "Checks": [],  # the name of NodeChecks before version 1.7
        }
        return self.agents.ask("PUT", "/v1/session/create", body)

    def open(
        self, ttl: float, label: str, report: Callable[[str], None], use: Use = Use.SHARED
    ) -> Reply[ServiceSession]:
        return self.start_session(ttl, label, report, use).opened

    def start_session(self, ttl: float, label: str, report: Callable[[str], None], use: Use) -> ConsulSession:
        """Return a session that is being opened."""
        session = ConsulSession(self, ttl, label, report, use)
        self.agents.timeout = min(self.agents.timeout, max(ttl * SILENCE_SHARE, 0.5))
        self._sessions[session] = None
        self._signals.put(None)
        if self._starts.take():
            threading.Thread(target=self._keep, name="quorate-consul-keeper", daemon=True).start()
        return session

    def _keep(self) -> None:
        """Keep the sessions alive."""
        while not self.over:
            now = time.monotonic()
            due = [session.renew(now) for session in list(self._sessions)]
            due += [now + PAUSE_SECONDS * 5 for session in list(self._ending) if self._destroy(session)]
            try:
                self._signals.get(timeout=min(due, default=now + 60.0) - now)
            except queue.Empty:
                pass
        self.agents.close()

    def end(self, session: ConsulSession, ended: Reply[None]) -> None:
        """Destroy a session now, or as soon as an agent answers again."""
        self._sessions.pop(session, None)
        if not session.name:
            ended.set(None)
            return
        self._ending[session] = ended, time.monotonic() + session.ttl * 2
        self._destroy(session)
        self._signals.put(None)

    def _destroy(self, session: ConsulSession) -> bool:
        """Try to destroy a session. Return whether to try again."""
        ended, until = self._ending.get(session, (None, 0.0))
        if ended is None:
            return False
        if time.monotonic() >= until:
            self._ending.pop(session, None)  # it has expired
            ended.set(None)
            return False

        def destroy() -> Flow[None]:
            with contextlib.suppress(AccessDenied, Rejected):
                yield from session.guard.release_keys()
            yield self.agents.ask("PUT", f"/v1/session/destroy/{session.name}")

        def take(answered: Reply[None]) -> None:
            self._destroying.discard(session)
            if not isinstance(answered.error, (NoQuorum, Indeterminate)):
                self._ending.pop(session, None)
                ended.set(None)

        if session not in self._destroying:
            self._destroying.add(session)
            carry(destroy(), no_pause).then(take)
        return True

    def _handle_failure(self) -> None:
        """Handle the failure of an agent."""
        for session in list(self._sessions):
            for watch in list(session.watches):
                watch.interrupt()
        if self.agents.failures >= len(self.url.hosts) and not self._suspended:
            self._suspended = True
            self._report("suspended")

    def _handle_recovery(self) -> None:
        """Handle an answer after failures."""
        if self._suspended:
            self._suspended = False
            self._report("connected")

    def _report(self, what: str) -> None:
        for session in list(self._sessions):
            if session.opened.done:
                session.report(what)

    def status(self) -> Reply[dict[str, Any]]:
        return carry(self._status(), no_pause)

    def _status(self) -> Flow[dict[str, Any]]:
        try:
            version = (yield self.agents.ask("GET", "/v1/agent/self")).body["Config"]["Version"]
        except AccessDenied as error:
            if "ACL not found" in str(error):
                raise
            version = ""  # it needs the right to read the agent
        return {
            "service": "consul",
            "version": version,
            "servers": [f"{host}:{port}" for host, port in self.url.hosts],
            "connected": not self._suspended,
        }

    def close(self) -> None:
        self.over = True
        self._signals.put(None)
        if self._starts.take():  # otherwise the keeper does it
            self.agents.close()
        for session in list(self._sessions):  # of a client that was collected without close()
            for watch in list(session.watches):
                watch.stop()
