"""What the methods of a client do, as flows: one definition for `Client` and its asyncio twin.

Checks arguments, adds the namespace to keys and removes it from results, and turns refusals of the store into typed
errors. Knows nothing of threads and event loops.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final, NoReturn

from quorate._switches import check_switch
from quorate.api import limits
from quorate.api._op import Operation, keys_if_only_gets
from quorate.api.watch_starts import WatchStarts
from quorate.client import full_leases
from quorate.client._keys import keys_of, rows_inside
from quorate.client._requests import BaseBackend
from quorate.client.backend import Backend, ClientSession, Member
from quorate.client.capabilities import QUORATE
from quorate.client.confirmations import Confirmations
from quorate.client.flow import Flow, Pause, done, seconds
from quorate.client.keys import Fence, Key, fence_of, key_of, range_of, value_of
from quorate.client.outcomes import checked, error_of
from quorate.engine.addresses import parse_address
from quorate.errors import (
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    NoQuorum,
    Overloaded,
    QuorateError,
    Rejected,
    RequestTimeout,
    Unsupported,
    batch_error,
    having_done,
)
from quorate.limits import LABEL_BYTES_MAX
from quorate.recipes.context import NOT_PICKLED
from quorate.recipes.endless import is_endless, outlast
from quorate.recipes.release_queue import ReleaseQueue
from quorate.recipes.spare_sessions import SpareSessions
from quorate.store import KeyValue, commands
from quorate.store._store import decode_parts
from quorate.store.views import Expiry, Result, ResultFlag

__all__ = ["TIMEOUT", "Committed", "Core", "Found", "TransactionParts"]


TIMEOUT: Final = 5.0
"""Seconds that a call waits by default."""

DELETE_KEYS: Final = 500
"""Keys of a large range that are deleted in one step."""

READ_BYTES_MAX: Final = 1 << 18
"""With larger values, the cluster's limit for the results of a transaction may apply, which only the log checks."""

CONSISTENCIES: Final = ("linearizable", "local")

# Operations on a ResultFlag run in Python, and those on an int do not.
_SHORT: Final = int(ResultFlag.SHORT)
_SUCCEEDED: Final = int(ResultFlag.SUCCEEDED)


class Found(list[KeyValue]):
    """The rows of a range read, as a list in the order of the keys.

    ``more`` is true if ``limit`` left out keys. ``revision`` is the revision of the read; watch from there.
    """

    def __init__(self, rows: Iterable[KeyValue] = (), *, more: bool = False, revision: int = 0) -> None:
        super().__init__(rows)
        self.more = more
        self.revision = revision


class Committed:
    """The result of a transaction. True if its conditions held.

    ``revision`` is the revision of its writes. ``results`` has one item for each operation of the branch that ran: None
    for a put, a bool for a delete, the sum for an increment, a number for a range delete, a KeyValue or None for a get,
    and a list for a range.
    """

    def __init__(self, succeeded: bool, revision: int, results: tuple[Any, ...] | QuorateError) -> None:
        self.succeeded: Final = succeeded
        self.revision: Final = revision
        self._results = results

    @property
    def results(self) -> tuple[Any, ...]:
        """The result of each operation. Raises Indeterminate if the branch has written, but has read too much."""
        if isinstance(self._results, QuorateError):
            raise self._results
        return self._results

    def __bool__(self) -> bool:
        return self.succeeded

    def __repr__(self) -> str:
        return f"Committed(succeeded={self.succeeded}, revision={self.revision}, results={self._results!r})"


class TransactionParts:
    """The three lists of a transaction, by the methods that fill them."""

    def __init__(self) -> None:
        self._when: list[Any] = []
        self._then: list[Operation[Any]] = []
        self._otherwise: list[Operation[Any]] = []

    def _add(self, to: list[Any], parts: tuple[Any, ...], kind: type) -> None:
        for part in parts:
            if not isinstance(part, kind):
                hint = (
                    "compare something, as op.version(key) == 0" if kind is not Operation else "as op.put(key, value)"
                )
                raise InvalidArgument(f"invalid {kind.__name__.lower()} {part!r}: write {hint}")
            to.append(part)

    def _committed(self, result: Result, prefix: bytes) -> Committed:
        """Return the outcome of this transaction, or raise the error of its result."""
        flags = int(checked(result).flags)
        succeeded = flags & _SUCCEEDED != 0
        branch = self._then if succeeded else self._otherwise
        if flags & _SHORT:
            reason = "its first answer was lost, and its results were too long to be kept; read the keys again"
            return Committed(succeeded, result.revision, _results_error(branch, result.revision, reason))
        answers = decode_parts(result.body, len(prefix))
        try:
            results = [part.part_outcome(one) for part, (_, one) in zip(branch, answers, strict=True)]
        except LimitExceeded as error:
            if not any(part.writes for part in branch):
                raise
            return Committed(succeeded, result.revision, _results_error(branch, result.revision, str(error)))
        return Committed(succeeded, result.revision, tuple(results))

    def __repr__(self) -> str:
        return f"{type(self).__name__}(when={self._when}, then={self._then}, otherwise={self._otherwise})"


def _results_error(branch: list[Operation[Any]], revision: int, reason: str) -> QuorateError:
    if any(part.writes for part in branch):
        return Indeterminate(f"the transaction was applied at revision {revision}, so do not repeat it, but {reason}")
    return Rejected(f"the transaction only read, and {reason}")


def _is_local(consistency: str) -> bool:
    if consistency not in CONSISTENCIES:
        raise InvalidArgument(f"invalid consistency {consistency!r}: expected {' or '.join(map(repr, CONSISTENCIES))}")
    return consistency == "local"


def pairs_of(pairs: Mapping[Any, Any] | Iterable[tuple[Any, Any]]) -> Iterator[tuple[Any, Any]]:
    """Iterate over the (key, value) pairs of a mapping or an iterable."""
    return iter(pairs.items() if isinstance(pairs, Mapping) else pairs)


class Core:
    """A backend and a namespace; most methods return a flow."""

    __slots__ = ("backend", "confirmations", "departures", "prefix", "releases", "spare_sessions", "starts", "timeout")

    def __init__(
        self, backend: Backend, prefix: bytes = b"", timeout: float = TIMEOUT, releases: ReleaseQueue | None = None
    ) -> None:
        self.backend = backend
        self.prefix = prefix
        self.timeout = timeout
        self.releases = releases or ReleaseQueue(timeout)
        self.spare_sessions: dict[tuple[float, bool], SpareSessions] = {}
        self.departures: dict[bytes, tuple[list[bytes], list[bytes]]] = {}
        self.starts = WatchStarts()
        self.confirmations = Confirmations(backend)

    def inside(self, prefix: Key) -> Core:
        """Return a core for a namespace inside this one."""
        core = Core(self.backend, key_of(prefix, self.prefix), self.timeout, self.releases)
        core.spare_sessions = self.spare_sessions
        core.departures = self.departures
        core.starts = self.starts
        core.confirmations = self.confirmations
        return core

    def close(self) -> None:
        """Wait for releases that are under way, and close the backend. Blocks."""
        try:
            self.releases.drain()
        finally:
            self.backend.close()

    def seconds(self, timeout: float | None) -> float:
        """Return the timeout of a call: the one given, or the client's own."""
        return self.timeout if timeout is None else seconds(timeout)

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    def __repr__(self) -> str:
        inside = f", namespace {self.prefix!r}" if self.prefix else ""
        return f"Client {self.backend!r}{inside}"

    # Writing

    def write[T](
        self,
        operation: Operation[T],
        timeout: float | None,
        if_fence: Fence | None = None,
        client_session: ClientSession | None = None,
        at_once: bool = False,
    ) -> Flow[T]:
        """Apply one operation. With ``at_once``, it does not wait for watches that are starting."""
        if not isinstance(operation, Operation):
            raise InvalidArgument(f"invalid operation {operation!r}: expected one such as op.put(key, value)")
        session = 0 if client_session is None else client_session.session
        command = operation.command(self.prefix, fence_of(if_fence, self.prefix), session)
        return operation.outcome((yield from self._send(command, client_session, self.seconds(timeout), at_once)))

    def _send(
        self, command: bytes, client_session: ClientSession | None, timeout: float, at_once: bool = False
    ) -> Flow[Result]:
        if self.starts.is_holding and not at_once:
            return self.starts.write([command], partial(self._send, command, client_session, at_once=True), timeout)
        if client_session is None:
            return self.backend.write(command, timeout, None)
        return self._send_in_session(command, timeout, client_session)

    def _send_in_session(self, command: bytes, timeout: float, client_session: ClientSession) -> Flow[Result]:
        result = yield from self.backend.write(command, timeout, client_session)
        yield from full_leases.catch_up(self.backend, client_session, timeout)
        return result

    def _send_many(
        self, encoded: list[bytes], client_session: ClientSession | None, timeout: float
    ) -> Flow[list[bytes | QuorateError]]:
        if self.starts.is_holding:
            try:
                timeout = yield from self.starts.write(encoded, done, timeout)
            except NoQuorum as error:
                return [error] * len(encoded)
        return (yield from self.backend.write_many(encoded, timeout, client_session))

    def delete_range(
        self,
        start: Key,
        end: Key,
        prefix: Key | None,
        timeout: float | None,
        if_fence: Fence | None,
        client_session: ClientSession | None,
    ) -> Flow[int]:
        """Delete piece by piece until nothing is left.

        The first piece is as large as the cluster allows, because a range that fits into it is deleted as a whole. The
        others are small: all writes wait while a node applies one.
        """
        total = 0
        first, last = range_of(start, end, prefix, self.prefix)
        fence = fence_of(if_fence, self.prefix)
        head: dict[str, Any] = {} if client_session is None else {"session": client_session.session}
        while True:
            command = commands.delete_range(first, last, limit=DELETE_KEYS if total else 0, fence=fence, **head)
            with having_done(f"{total} keys are deleted") if total else contextlib.nullcontext():
                result = checked((yield from self._send(command, client_session, self.seconds(timeout))))
            total += result.number
            if not result.more:
                return total

    def put_many(
        self,
        pairs: Mapping[Any, Any] | Iterable[tuple[Any, Any]],
        timeout: float | None,
        if_fence: Fence | None,
        client_session: ClientSession | None,
    ) -> Flow[list[int]]:
        """Send puts in order, without waiting between them."""
        fence = fence_of(if_fence, self.prefix)
        head: dict[str, Any] = {} if fence is None else {"fence": fence}
        if client_session is not None:
            head.update(session=client_session.session, owned=True)
        prefix = self.prefix
        make = commands.put
        encoded = [make(key_of(key, prefix), value_of(value), **head) for key, value in pairs_of(pairs)]
        replies = yield from self._send_many(encoded, client_session, self.seconds(timeout))
        if client_session is not None:
            yield from full_leases.catch_up(self.backend, client_session, self.seconds(timeout))
        outcomes: list[int | QuorateError] = []
        first: QuorateError | None = None
        for one in replies:
            if isinstance(one, bytes):
                if one[0] == 0:  # Status.OK, without making a Result of each
                    outcomes.append(int.from_bytes(one[2:10], "little"))
                    continue
                error = error_of(Result.decode(one)) or QuorateError("an unexpected result")
            else:
                error = one
            first = first or error
            outcomes.append(error)
        if first is None:
            return outcomes  # type: ignore[return-value]
        written = sum(1 for one in outcomes if isinstance(one, int))
        at = outcomes.index(first)
        raise batch_error(
            first,
            outcomes,
            f"put_many: {written} of {len(outcomes)} pairs were written, pair {at} is the first that was not or may "
            "not have been; .outcomes has a revision or an error for each",
        )

    def commit(
        self,
        parts: TransactionParts,
        timeout: float | None,
        if_fence: Fence | None,
        client_session: ClientSession | None,
        reserve: bool = False,
    ) -> Flow[Committed]:
        """Commit a transaction."""
        prefix, left = self.prefix, self.seconds(timeout)
        if reserve:
            check_switch("reserve", reserve)
        if not (parts._when or parts._otherwise) and client_session is None and if_fence is None:
            began = time.monotonic()
            if (committed := (yield from self._commit_as_read(parts._then, left))) is not None:
                return committed
            left = max(left - (time.monotonic() - began), 0.0)
        conditions = [condition.encoded(prefix) for condition in parts._when]
        then = [operation.part(prefix) for operation in parts._then]
        otherwise = [operation.part(prefix) for operation in parts._otherwise]
        if reserve or client_session is not None:
            flow = self.transact(conditions, then, otherwise, left, if_fence, client_session, reserve)
        else:
            flow = self._send(
                commands.transaction(conditions, then, otherwise, fence=fence_of(if_fence, prefix)), None, left
            )
        return parts._committed((yield from flow), prefix)

    def _commit_as_read(self, operations: list[Operation[Any]], timeout: float) -> Flow[Committed | None]:
        """Run a transaction of gets as a linearizable read, which needs no disk. Return None if that could differ."""
        backend, keys = self.backend, keys_if_only_gets(operations, self.prefix)
        if not keys or len(keys) > QUORATE.transaction_operations or not isinstance(backend, BaseBackend):
            return None
        if self.starts.is_holding or backend.has_unsettled_writes():
            return None  # a transaction sees the writes that the client has sent before
        try:
            revision, rows = yield from backend.get_together(keys, False, timeout)
        except LimitExceeded, Unsupported:
            return None
        if sum([len(row.value) for row in rows if row is not None]) > READ_BYTES_MAX:
            return None
        return Committed(True, revision, tuple(rows_inside(rows, self.prefix)))

    def transact(
        self,
        conditions: list[bytes],
        then: list[bytes],
        otherwise: list[bytes],
        timeout: float | None,
        if_fence: Fence | None = None,
        client_session: ClientSession | None = None,
        reserve: bool = False,
    ) -> Flow[Result]:
        """Commit a transaction whose parts are encoded already."""
        session = 0 if client_session is None else client_session.session
        left = self.seconds(timeout)
        uses_reserve = False
        if reserve and self.backend.capabilities is QUORATE:
            # Before version 4, a store refuses the flag again and again, which holds up the session's other commands.
            deadline = time.monotonic() + left
            status = yield from self.backend.status(left)
            left = max(deadline - time.monotonic(), 0.0)
            uses_reserve = status.get("store", {}).get("version", 1) >= 4
        fence = fence_of(if_fence, self.prefix)
        command = commands.transaction(conditions, then, otherwise, session=session, fence=fence, reserve=uses_reserve)
        return checked((yield from self._send(command, client_session, left)))

    # Reading

    def _confirm(self, consistency: str, max_age: float, timeout: float | None) -> Flow[None]:
        """Make sure that a local read returns nothing older than ``max_age``."""
        if not _is_local(consistency):
            raise InvalidArgument('max_age= is for local reads: pass consistency="local" too, or leave it out')
        if self.backend.age > (limit := seconds(max_age, "max_age")):
            yield from self.confirmations.renew(limit, self.seconds(timeout))

    def get(
        self, key: Key, consistency: str, timeout: float | None, max_age: float | None = None
    ) -> Flow[KeyValue | None]:
        """Return a key, or None."""
        raw = key_of(key, self.prefix)
        if max_age is not None:
            yield from self._confirm(consistency, max_age, timeout)
        row = yield from self.backend.get(raw, _is_local(consistency), self.seconds(timeout))
        return row.without(len(self.prefix)) if self.prefix and row is not None else row

    def get_many(
        self, keys: Iterable[Key], consistency: str, timeout: float | None, max_age: float | None = None
    ) -> Flow[list[KeyValue | None]]:
        """Return a row or None for each key, all of one revision."""
        raw, local, limit = keys_of(keys, self.prefix), _is_local(consistency), self.seconds(timeout)
        if max_age is not None:
            yield from self._confirm(consistency, max_age, timeout)
        return rows_inside((yield from self.backend.get_together(raw, local, limit))[1], self.prefix) if raw else []

    def ttl(self, key: Key, timeout: float | None) -> Flow[float | None]:
        """Return the seconds that a key has left, or None."""
        raw = key_of(key, self.prefix)
        expiry = (yield from self.backend.expiries([raw], False, self.seconds(timeout))).get(raw)
        return None if expiry is None else expiry.remaining

    def range(
        self, start: Key, end: Key, prefix: Key | None, limit: int, consistency: str, timeout: float | None,
        max_age: float | None = None,
    ) -> Flow[Found]:  # fmt: skip
        """Read keys in order, page by page."""
        local = _is_local(consistency)
        first, last = range_of(start, end, prefix, self.prefix)
        if isinstance(limit, bool) or not isinstance(limit, int) or not 0 <= limit < 1 << 32:
            raise InvalidArgument(f"invalid limit {limit!r}: expected an integer from 0 (none) to 2**32 - 1")
        if max_age is not None:
            yield from self._confirm(consistency, max_age, timeout)
        rows = Found()
        while True:
            piece = yield from self.backend.range(
                first, last, limit and limit - len(rows), local, self.seconds(timeout)
            )
            skip = len(self.prefix)
            rows.extend([row.without(skip) for row in piece.rows] if skip else piece.rows)
            rows.revision = rows.revision or piece.revision
            if not piece.more or len(rows) == limit:
                rows.more = piece.more
                return rows
            first = piece.rows[-1].key + b"\x00"

    def count(
        self,
        start: Key,
        end: Key,
        prefix: Key | None,
        consistency: str,
        timeout: float | None,
        max_age: float | None = None,
    ) -> Flow[int]:
        """Count the keys of a range."""
        first, last = range_of(start, end, prefix, self.prefix)
        if max_age is not None:
            yield from self._confirm(consistency, max_age, timeout)
        return (yield from self.backend.count(first, last, _is_local(consistency), self.seconds(timeout)))

    def expiries(self, keys: list[bytes], local: bool, timeout: float | None) -> Flow[dict[bytes, Expiry | None]]:
        """Ask when the keys of a listing expire. See :meth:`quorate.client.backend.Backend.expiries`."""
        expiries = yield from self.backend.expiries([self.prefix + key for key in keys], local, self.seconds(timeout))
        return {key.removeprefix(self.prefix): expiry for key, expiry in expiries.items()}

    def ready(self, timeout: float | None) -> Flow[None]:
        """Wait until the cluster answers and has a quorum."""
        if is_endless(timeout):
            yield from outlast(lambda _: self.ready(TIMEOUT))
            return
        deadline = time.monotonic() + self.seconds(timeout)
        while True:
            left = deadline - time.monotonic()
            try:
                yield from self.backend.barrier(max(left, 0.0))
                return
            except (RequestTimeout, Overloaded) as error:
                # A leader that has just lost its majority does not know yet.
                if left <= 0:
                    raise NoQuorum(
                        "no leader answered in time; a majority of the members must run, and a node that is far "
                        "behind needs a longer timeout to catch up"
                    ) from error
            yield Pause(0.02)

    # Sessions

    def open_session(
        self, ttl: float, label: str, timeout: float | None, full_lease: bool = False
    ) -> Flow[ClientSession]:
        """Open a separate session."""
        if not isinstance(label, str) or len(label.encode(errors="replace")) > LABEL_BYTES_MAX:
            raise InvalidArgument(f"invalid label {label!r}: expected text of at most {LABEL_BYTES_MAX} bytes")
        limit = seconds(ttl, "ttl")
        if not limit:
            raise InvalidArgument(f"invalid ttl {ttl!r}: expected a number of seconds above 0")
        check_switch("full_lease", full_lease)
        open_session = self.backend.open_full_lease if full_lease else self.backend.open_session
        return open_session(limit, label, self.seconds(timeout))

    def on_lost(self, client_session: ClientSession, callback: Callable[[], Any]) -> Callable[[], None]:
        """Call back once when a session is lost."""
        once = threading.Lock()

        def told(event: str) -> None:
            if event == "lost" and once.acquire(blocking=False):
                callback()

        end = self.backend.on_session_event(client_session, told)
        if client_session.state == "lost":  # before it was listened to
            told("lost")
        return end

    # The cluster

    def status(self, timeout: float | None) -> Flow[dict[str, Any]]:
        """Return the status of the node that answers."""
        return self.backend.status(self.seconds(timeout))

    def limits(self, timeout: float | None) -> Flow[dict[str, int]]:
        """Return the store's limits by name."""
        return limits.read(self.backend, self.seconds(timeout))

    def set_limits(self, values: Mapping[str, int], timeout: float | None) -> Flow[None]:
        """Set limits, all or none."""
        return limits.write(self.backend, values, self.seconds(timeout))

    def members(self, timeout: float | None) -> list[Member]:
        """Return the members. Like the next two methods, this blocks."""
        return self.backend.members(self.seconds(timeout))

    def change(
        self, what: str, name: str, address: str = "", timeout: float = 10.0, *,
        promote: bool = False, new: str = "", force: bool = False,
    ) -> None:  # fmt: skip
        """Change the membership."""
        check_switch("promote", promote)
        check_switch("force", force)
        _name_of_member(name)
        if what in ("add", "address", "replace"):
            parse_address(address)
        if what == "replace":
            _name_of_member(new)
        self.backend.change(what, name, address, seconds(timeout), promote=promote, new=new, force=force)

    def transfer(self, name: str | None, timeout: float) -> str:
        """Transfer the leadership to another member."""
        if name is not None:
            _name_of_member(name)
        return self.backend.transfer(name, seconds(timeout))


def _name_of_member(name: str) -> None:
    if not isinstance(name, str) or not name:
        raise InvalidArgument(f"invalid member name {name!r}: expected a str that is not empty")
