"""Consul as a service, over its HTTP interface.

**Revisions** are Consul's indexes: `CreateIndex` and `ModifyIndex` of a key. Consul ignores a write of an equal value,
so that the put would have no new revision. So each write also changes the *flags* of the key.

**Keys** are text in Consul. Bytes that are not UTF-8, and "%", are written as "%" and two digits.

**Sessions** have no health checks, because a check may end the session of a healthy client (patroni#522), and no lock
delay. Consul ends a session after one to two times its time to live without a renewal.

**Watches** are blocking queries, each with its own connection and thread. They report the latest state, and may skip
states in between (consul#4519).
"""

from __future__ import annotations

import base64
import codecs
import itertools
import logging
import queue
import random
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, final
from urllib.parse import quote, unquote_to_bytes

from quorate.backends.consul_wire import Agents, Answer, Connection
from quorate.backends.reply import Reply, carry, failed
from quorate.backends.service import Committed, Feed, Found, Row, Write
from quorate.backends.service import Session as ServiceSession
from quorate.backends.tls import context_of
from quorate.backends.urls import ServiceUrl
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Flow
from quorate.client.keys import prefix_end
from quorate.engine.slot import Slot
from quorate.errors import (
    AccessDenied,
    ConfigError,
    Indeterminate,
    LimitExceeded,
    NoQuorum,
    QuorateError,
    Rejected,
    SessionLost,
)

__all__ = ["Consul", "id_of", "name_of"]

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
WATCH_SECONDS: Final = 60
"""The timeout of a blocking query. Consul adds up to a sixteenth."""
PAUSE_SECONDS: Final = 0.1
"""Seconds between attempts while no agent answers."""
OPERATIONS_MOST: Final = 64
"""The most operations of a transaction."""

_log = logging.getLogger("quorate.backends")

# Names


def name_of(key: bytes) -> str:
    """Return the name of a key in Consul.

    >>> name_of(b"config/rate"), name_of("caf\\xe9".encode()), name_of(b"100%/\\xff")
    ('config/rate', 'café', '100%25/%FF')
    """
    text = key.replace(b"%", b"%25").decode("utf-8", "surrogateescape")
    return re.sub("[\\udc80-\\udcff]", lambda found: f"%{ord(found[0]) - 0xDC00:02X}", text)


def _key_of(name: str) -> bytes | None:
    """Return the key of a name, or None if no key has this name."""
    key = unquote_to_bytes(name)
    return key if name_of(key) == name else None


def _path_of(start: bytes, end: bytes) -> str:
    """Return the path of a request that reads at least a range. Consul can only read keys and prefixes.

    Consul redirects paths such as "a//b". The prefix ends before such a part.
    """
    single = end == start + b"\0"
    length = len(start)
    while not single and (last := prefix_end(start[:length])) and (not end or end > last):
        length -= 1
    decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
    decoder.decode(start[:length])
    length -= len(decoder.getstate()[0])  # without the start of an incomplete character
    name = name_of(start[:length])
    unclean = re.search(r"(^|(?<=/))(/|\.{1,2}(/|$))", name)
    if single and unclean is None and name == name_of(start) and name:
        return f"/v1/kv/{quote(name)}?"
    return f"/v1/kv/{quote(name if unclean is None else name[: unclean.start()])}?recurse&"


def id_of(session: str) -> int:
    """Return the id of a session as a number."""
    return int(session.replace("-", "")[:16], 16) >> 1 or 1


def _row(key: bytes, value: bytes, found: dict[str, Any]) -> Row:
    """Convert a row of Consul. Its stamp is the name of its session. Consul has no versions."""
    created, changed, session = found["CreateIndex"], found["ModifyIndex"], found.get("Session")
    return Row(key, value, created, changed, 1 if created == changed else 2, id_of(session) if session else 0, session)


def _rows(answer: Answer, start: bytes, end: bytes) -> list[Row]:
    """Return the rows of an answer that are in a range."""
    return _rows_of(answer.body or (), start, end)


def _rows_of(all_found: Iterable[dict[str, Any]], start: bytes, end: bytes) -> list[Row]:
    rows = []
    for found in all_found:
        key = _key_of(found["Key"])
        if key is not None and start <= key and (not end or key < end):
            rows.append(_row(key, base64.b64decode(found["Value"] or b""), found))
    rows.sort(key=lambda row: row.key)
    return rows


def _never(seconds: float, call: Callable[[], Any]) -> None:
    raise AssertionError("these flows never pause")


@final
class _Session:
    """See :class:`~quorate.backends.service.Session`."""

    def __init__(self, service: Consul, ttl: float, label: str, report: Callable[[str], None]) -> None:
        self.opened: Final[Reply[ServiceSession]] = Reply()
        self.over = False
        self.id = 0
        self.ttl = ttl
        self.name = ""  # its name in Consul
        self.report: Final = report
        self.watches: Final[set[_Watch]] = set()
        self._label = label
        self._service = service
        self._agents = service.agents
        self._confirmed = 0.0  # when the last acknowledged renewal was sent
        self._asking = Slot(True)  # taken while the session is created or renewed
        self._next = 0.0
        self._closed: Reply[None] | None = None

    @property
    def deadline(self) -> float:
        return self._confirmed + self.ttl * (1 - MARGIN_SHARE)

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
            else:
                asked = self._agents.ask(
                    "PUT",
                    "/v1/session/create",
                    {
                        "Name": self._label,
                        "TTL": f"{self.ttl * 1000:.0f}ms",
                        "Behavior": "delete",
                        "LockDelay": "0s",
                        "NodeChecks": [],
                        "Checks": [],  # the name of NodeChecks before version 1.7
                    },
                )
                asked.then(lambda answered: self._created(answered, now))
        return max(self._next, now + PAUSE_SECONDS)

    def _created(self, answered: Reply[Answer], sent: float) -> None:
        if isinstance(answered.error, (NoQuorum, Indeterminate)):
            # If the session was created, it has no keys and expires.
            self._next = 0.0
            self._asking.put(True)
            return
        if answered.error is not None:
            self.opened.fail(answered.error)
            self.close()
            return
        answer = answered.wait()
        if answer.status == 404:
            self.opened.fail(ConfigError(f"{self._service.url.shown} is no agent of Consul: it answers with HTTP 404"))
            self.close()
            return
        self.name = answer.body["ID"]
        self.id, self._confirmed = id_of(self.name), sent
        self._asking.put(True)
        if self.over:
            self._service.end(self, Reply())
        self.opened.set(self)

    def _renewed(self, answered: Reply[Answer], sent: float) -> None:
        self._asking.put(True)
        if answered.error is not None:
            self._next = 0.0  # try again at once, with another agent if there is one
        elif answered.wait().status == 404:
            if not self.over:
                self.close()
                self.report("lost")
        else:
            self._confirmed = max(self._confirmed, sent)

    def close(self) -> Reply[None]:
        if self._closed is None:
            self.over = True
            self._closed = Reply()
            self._service.end(self, self._closed)
            for watch in list(self.watches):
                watch.end()
        return self._closed

    # Reading

    def _ask(self, method: str, path: str, body: Any = None) -> Reply[Answer]:
        if self.over:
            return failed(SessionLost("the Consul session is over", outcome=Indeterminate("it may have been done")))
        return self._agents.ask(method, path, body)

    def _read(self, start: bytes, end: bytes, fresh: bool) -> Reply[Answer]:
        return self._ask("GET", _path_of(start, end) + ("consistent" if fresh else ""))

    def get(self, keys: Sequence[bytes], *, fresh: bool, stamped: bool = False) -> Reply[Found]:
        return carry(self._get(keys, fresh), _never)

    def _get(self, keys: Sequence[bytes], fresh: bool) -> Flow[Found]:
        # The index of a key that never existed is the latest index.
        asked = [(key, self._read(key, key + b"\0", fresh)) for key in keys or [self._service.absent]]
        rows = []
        revisions = []
        for key, reply in asked:
            answer = yield reply
            revisions.append(answer.revision)
            rows += _rows(answer, key, key + b"\0") or [Row(key)]
        return Found(rows if keys else [], min(revisions))

    def range(self, start: bytes, end: bytes, *, limit: int, fresh: bool, keys_only: bool = False) -> Reply[Found]:
        return carry(self._range(start, end, limit, fresh, keys_only), _never)

    def _range(self, start: bytes, end: bytes, limit: int, fresh: bool, keys_only: bool) -> Flow[Found]:
        if keys_only:
            path = _path_of(start, end).replace("?recurse&", "?keys&")
            answer = yield self._ask("GET", path + ("consistent" if fresh else ""))
            keys = sorted(key for name in answer.body or () if (key := _key_of(name)) is not None)
            rows = [Row(key) for key in keys if start <= key and (not end or key < end)]
        else:
            answer = yield self._read(start, end, fresh)
            rows = _rows(answer, start, end)
        return Found(rows[:limit] if limit else rows, answer.revision, 0 < limit < len(rows))

    # Writing

    def commit(
        self, expected: Sequence[Row], writes: Sequence[Write], look: tuple[bytes, bytes] | None = None
    ) -> Reply[Committed]:
        return carry(self._commit({row.key: row for row in expected}, writes, look), _never)

    def _commit(
        self, guards: dict[bytes, Row], writes: Sequence[Write], look: tuple[bytes, bytes] | None = None
    ) -> Flow[Committed]:
        known: dict[bytes, Row] = {}  # rows that were read after Consul refused a write without a guard
        while True:
            operations = list(self._operations(guards, writes, known))
            if look is not None:
                operations.append((look[0], {"Verb": "get-tree", "Key": name_of(look[0])}))
            if len(operations) > OPERATIONS_MOST:
                raise LimitExceeded(
                    f"Consul takes {OPERATIONS_MOST} operations in one transaction, and this one needs "
                    f"{len(operations)}; write fewer keys at once"
                )
            answer = yield self._ask("PUT", "/v1/txn", [{"KV": operation} for _, operation in operations])
            if answer.status == 200:
                break
            for error in answer.body["Errors"]:
                key, what = operations[error["OpIndex"]][0], error["What"]
                if "invalid session" in what:
                    raise SessionLost("Consul has ended the session")
                if "ermission denied" in what:
                    raise AccessDenied(f"Consul says: {what}; check the token of the URL, and its policies")
                if key in guards:
                    return Committed(0)
                if "held" not in what:
                    raise Rejected(f"Consul says: {what}")
                (known[key],) = (yield from self._get([key], True)).rows
        results = [each["KV"] for each in answer.body["Results"] or ()]
        written = {each["Key"]: each for each in results}
        # The results of the range come last and replace those of the writes.
        seen = None if look is None else tuple(_rows_of(written.values(), *look))
        rows = []
        for write in writes:
            if write.value is None:
                rows.append(Row(write.key))
                continue
            row = _row(write.key, write.value, written[name_of(write.key)])
            if row.session and not write.owned:
                # The key was written without a read and still belongs to a session. Write it again without one.
                again = yield from self._commit({row.key: row}, [write])
                row = again.rows[0] if again.revision else row
            rows.append(row)
        return Committed(max((each["ModifyIndex"] for each in results), default=0), tuple(rows), seen)

    def _operations(
        self, guards: dict[bytes, Row], writes: Sequence[Write], known: dict[bytes, Row]
    ) -> Iterator[tuple[bytes, dict[str, Any]]]:
        """Yield the operations of a transaction with their keys."""

        def operation(key: bytes, verb: str, **more: Any) -> tuple[bytes, dict[str, Any]]:
            return key, {"Verb": verb, "Key": name_of(key), **more}

        def check(row: Row) -> tuple[bytes, dict[str, Any]]:
            if row.exists:
                return operation(row.key, "check-index", Index=row.mod_revision)
            return operation(row.key, "check-not-exists")

        written = {write.key for write in writes}
        for row in guards.values():
            if row.key not in written:
                yield check(row)
        for write in writes:
            guard = guards.get(write.key)
            before = guard or known.get(write.key) or Row(write.key)
            if write.value is None:
                if guard is not None:
                    yield check(guard)
                if before.exists or guard is None:
                    yield operation(write.key, "delete")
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
        watch = _Watch(self, self._service, start, end, feed)
        self.watches.add(watch)
        if self.over or self._service.over:
            watch.end()
        else:
            watch.begin()
        return watch.stop


@final
class _Watch:
    """Repeats blocking queries for a range. Consul answers when something has changed."""

    def __init__(self, session: _Session, service: Consul, start: bytes, end: bytes, feed: Feed) -> None:
        self._session = session
        self._start = start
        self._end = end
        self._feed = feed
        self._alive = Slot(True)  # taken by the call that ends it
        self._connection = Connection(service.agents, leaves=False)

    def begin(self) -> None:
        threading.Thread(target=self._follow, name="quorate-consul-watch", daemon=True).start()

    def _follow(self) -> None:
        path = _path_of(self._start, self._end) + f"wait={WATCH_SECONDS}s&index="
        index = 0
        while self._alive:
            try:
                answer = self._connection.ask("GET", f"{path}{index}", timeout=WATCH_SECONDS * 1.2)
            except (NoQuorum, Indeterminate):
                time.sleep(PAUSE_SECONDS)
                continue
            except QuorateError as error:
                _log.warning("a range cannot be watched: %s", error)
                self.end()
                break
            if self._alive and answer.revision != index:
                self._feed.reset(_rows(answer, self._start, self._end), answer.revision, answer.revision)
            # The index restarts when the servers are restored from a backup.
            index = answer.revision if answer.revision >= index else 0
        self._connection.close()

    def interrupt(self) -> None:
        """Repeat the query, possibly with another agent."""
        self._connection.interrupt()

    def stop(self) -> None:
        """End the watch on request of its caller."""
        if self._alive.take():
            self._session.watches.discard(self)
            self._connection.interrupt()

    def end(self) -> None:
        """End the watch after an error, and report it to the feed."""
        if self._alive:
            self.stop()
            self._feed.ended()


@final
class Consul:
    """See :class:`~quorate.backends.service.Service`."""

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
        self.absent: Final = f"{url.namespace}.quorate/backend/absent".encode()
        self._flags = itertools.count(random.getrandbits(62))
        self._sessions: dict[_Session, None] = {}
        self._ending: dict[_Session, tuple[Reply[None], float]] = {}  # sessions to destroy, and when they have expired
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

    def open(self, ttl: float, label: str, report: Callable[[str], None]) -> Reply[ServiceSession]:
        session = _Session(self, ttl, label, report)
        self.agents.timeout = min(self.agents.timeout, max(ttl * SILENCE_SHARE, 0.5))
        self._sessions[session] = None
        self._signals.put(None)
        if self._starts.take():
            threading.Thread(target=self._keep, name="quorate-consul-keeper", daemon=True).start()
        return session.opened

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

    def end(self, session: _Session, ended: Reply[None]) -> None:
        """Destroy a session now, or as soon as an agent answers again."""
        self._sessions.pop(session, None)
        if not session.name:
            ended.set(None)
            return
        self._ending[session] = ended, time.monotonic() + session.ttl * 2
        self._destroy(session)
        self._signals.put(None)

    def _destroy(self, session: _Session) -> bool:
        """Try to destroy a session. Return whether to try again."""
        ended, until = self._ending.get(session, (None, 0.0))
        if ended is None:
            return False
        if time.monotonic() >= until:
            self._ending.pop(session, None)  # it has expired
            ended.set(None)
            return False

        def take(answered: Reply[Answer]) -> None:
            if not isinstance(answered.error, (NoQuorum, Indeterminate)):
                self._ending.pop(session, None)
                ended.set(None)

        self.agents.ask("PUT", f"/v1/session/destroy/{session.name}").then(take)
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
        reply: Reply[dict[str, Any]] = Reply()

        def take(answered: Reply[Answer]) -> None:
            if answered.error is not None:
                reply.fail(answered.error)
                return
            reply.set(
                {
                    "service": "consul",
                    "version": answered.wait().body["Config"]["Version"],
                    "servers": [f"{host}:{port}" for host, port in self.url.hosts],
                    "connected": not self._suspended,
                }
            )

        self.agents.ask("GET", "/v1/agent/self").then(take)
        return reply

    def close(self) -> None:
        self.over = True
        self._signals.put(None)
        if self._starts.take():  # otherwise the keeper does it
            self.agents.close()
        for session in list(self._sessions):  # of a client that was collected without close()
            for watch in list(session.watches):
                watch.stop()
