"""Queues of work: each item goes to one consumer, first in, first out, and again if that consumer did not finish.

The keys of a name, in the order of its items:

    i/<item>      how often it was delivered; <item> is (a revision, the producer, a number)
    i/<item>/c    a claim: a consumer works on it; the key belongs to the session of that consumer
    d/<item>      its value
    w/<waiter>    a consumer that waits; the key belongs to its session; <waiter> is (a revision, a token)
    o/<name>      the item that was put once under a name
    e/<item>      when that was, and the name

An item without a claim is free. A consumer that dies returns its items by dying, to their old places, and no state has
to be repaired. The revision in the name of an item is read linearizably before the item is put, so every item that was
put before has a smaller name. Items that are put at the same time may come in either order.

A consumer claims only the first free item, so that items leave in order. It never claims a later one, even if another
consumer is about to claim the first. If that one is slow, a third could get the first item after the later one.

Consumers that wait form a line (consumer_line.py), and only the first one claims an item. A consumer that loses the
race for an item joins the line too, because otherwise every consumer would try to claim every item of a backlog. So an
item costs a constant number of requests, however many consumers there are. If the first consumer leaves an item
unclaimed because its process is paused, the next one takes the item and removes the paused one from the line. That
consumer still gets an item when it continues, but the others no longer wait for it.

A consumer looks for the first free item with a linearizable read, because an earlier item may just have been returned.
But if a local read shows no earlier item at all, none can be returned, and one that appears later was put at the same
time. So a consumer that had the front of the queue to itself the last time tries a local read first.

The items that consumers work on are at the front of the queue. A consumer does not read past them each time. It
guesses where the free items begin, and counts the keys before that place: if there are twice as many below ``i/`` as
below ``d/``, each of these items has a claim.
"""

from __future__ import annotations

import functools
import itertools
import os
import time
from collections.abc import Iterable
from typing import Final, NoReturn, final

from quorate.client.backend import ClientSession
from quorate.client.flow import Flow
from quorate.client.keys import Key, Value, key_of, value_of
from quorate.errors import (
    InvalidArgument,
    LimitExceeded,
    NotHappened,
    QuorateError,
    Rejected,
    RequestTimeout,
    SessionLost,
    batch_error,
)
from quorate.limits import ONCE_NAME_MAX
from quorate.recipes.consumer_line import Place
from quorate.recipes.context import NOT_PICKLED, RecipeContext
from quorate.recipes.endless import is_endless, outlast
from quorate.recipes.keep_alive import keep_session
from quorate.recipes.names import Name, new_token, query_seconds, take_back, transact, wait_for_events
from quorate.recipes.occupancy import occupy, vacate
from quorate.recipes.options import lease_of
from quorate.store import commands
from quorate.store.views import EventKind, WatchEvent

__all__ = ["Delivery", "WorkQueue", "values_of"]

CHUNK_ITEMS: Final = 60
"""Items that are put in one transaction: each has two keys, and a transaction has up to 128 operations."""
CHUNK_BYTES: Final = 4 << 20
PAGE_ROWS: Final = 16
"""Rows that are read at once in search of a free item. Each further page is four times as large."""
RECENT_REVISIONS: Final = 16
"""How far a consumer looks back for the latest claim."""
CLAIM_ATTEMPTS: Final = 2
"""Races for an item that a consumer may lose before it joins the line."""
COUNTS: Final = 4
"""Attempts to count while other consumers acknowledge items."""
POLL_SECONDS: Final = 30.0
"""The long-poll timeout of a wait for items."""
TURN_SECONDS: Final = 0.25
"""How long a consumer leaves a free item to each consumer ahead of it."""
BEHIND_SECONDS: Final = 10.0
"""How often the consumers behind the front of the line check whether all consumers at the front are paused."""
ONCE_SECONDS: Final = 3600.0
"""How long a name under which an item was put once is remembered."""

ACKNOWLEDGED: Final = "acknowledged"
RETURNED: Final = "returned"


@final
class Delivery:
    """An item that one consumer works on. ``end`` says how it ended, or is None."""

    def __init__(
        self, name: Name, client_session: ClientSession, item: bytes, token: bytes, deliveries: int, value: bytes
    ) -> None:
        self.name: Final = name
        self.client_session: Final = client_session
        self.id: Final = item
        self.token: Final = token
        self.deliveries: Final = deliveries
        self.value: Final = value
        self.end: str | None = None
        self.possible_end: str | None = None  # it was requested, and its outcome is not known
        self._keep_alive: Final = keep_session(name.context, client_session)
        occupy(client_session, token)

    @property
    def claim(self) -> bytes:
        """The key of the claim."""
        return self.name.key(b"i/%s/c" % self.id)

    def held(self) -> bool:
        """Return whether certainly no other consumer has the item, by the local clock."""
        return self.end is None and self.possible_end is None and self.client_session.held()

    def give_back(self) -> None:
        """Return the item to the queue without waiting, unless the delivery has ended."""
        if self.end is None:
            end = self._request(RETURNED)
            _release_claim(self.name, self.client_session, self.id, self.token)
            self._ended(end)  # last, so that a call after an interruption releases the claim

    def finish(self, end: str, timeout: float | None) -> Flow[None]:
        """End the delivery: ``end`` is ACKNOWLEDGED or RETURNED."""
        if self.end is not None:
            raise Rejected(f"the item was {self.end} before")
        then = [commands.do_delete(self.claim)]
        if end == ACKNOWLEDGED:
            then += [commands.do_delete(self.name.key(prefix + self.id)) for prefix in (b"i/", b"d/")]
        context = self.name.context
        is_mine = [commands.compare(self.claim, "value", "==", self.token)]
        before = self.possible_end
        self._request(end)
        try:
            outcome = yield from transact(context, is_mine, then, context.seconds(timeout), self.client_session)
        except SessionLost:
            self._ended("given to other consumers, because the session was lost")
            raise
        except NotHappened, LimitExceeded:
            self.possible_end = before
            raise
        if outcome.succeeded or before == end:
            self._ended(end)
            return
        self._ended(before or "taken away by hand")
        raise Rejected(f"the item was {self.end} before")

    def _request(self, end: str) -> str:
        """Note that this end is about to be requested, and return how the delivery may have ended by then."""
        self.possible_end = end if self.possible_end in (None, end) else f"{ACKNOWLEDGED} or {RETURNED}"
        return self.possible_end

    def _ended(self, end: str) -> None:
        self.end = end
        self._keep_alive.end()
        vacate(self.name.context.backend, self.client_session, self.token)

    def __repr__(self) -> str:
        state = self.end or ("held" if self.held() else "not certainly held")
        return f"{self.id.decode()} of {self.name}, delivery {self.deliveries}, {state}"


def _release_claim(name: Name, client_session: ClientSession, item: bytes, token: bytes) -> None:
    claim = name.key(b"i/%s/c" % item)
    is_mine = [commands.compare(claim, "value", "==", token)]
    leave = functools.partial(vacate, name.context.backend, client_session, token)
    take_back(name.context, client_session, is_mine, [commands.do_delete(claim)], leave)


@final
class WorkQueue:
    """What a queue does."""

    __slots__ = ("_numbers", "_producer_tokens", "context", "free_from", "has_free_front", "lease", "name")

    def __init__(self, context: RecipeContext, name: Key, lease: float) -> None:
        self.context = context
        self.name = Name(context, "queue", name)
        self.lease = lease_of(lease)
        self._producer_tokens: dict[int, bytes] = {}  # tokens by pid, so that forks do not overwrite each other's items
        self._numbers = itertools.count(1)
        self.free_from = b""  # consumers worked on all items before this name when one looked last
        self.has_free_front = False  # the very first item was free then

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    def _producer_token(self) -> bytes:
        """Return the token that identifies this producer in the names of its items. Each process gets its own."""
        return self._producer_tokens.get(os.getpid()) or self._producer_tokens.setdefault(os.getpid(), new_token())

    def _new_item(self, revision: int, producer: bytes) -> bytes:
        """Return the name of a new item, behind all that this object named at this revision or before."""
        return b"%016x-%s-%010x" % (revision, producer, next(self._numbers))

    def put(self, values: list[bytes], timeout: float | None) -> Flow[list[str]]:
        """Put items behind all that were put before, and return their ids."""
        deadline = time.monotonic() + self.context.seconds(timeout)
        revision = yield from self.context.backend.barrier(query_seconds(self.context, deadline))
        producer = self._producer_token()
        items = [self._new_item(revision, producer) for _ in values]
        service = self.context.backend.capabilities
        most_items = min(CHUNK_ITEMS, service.transaction_operations // 2)
        # Other services limit a transaction as they limit a value.
        most_bytes = CHUNK_BYTES if service.service == "quorate" else service.value_max // 2
        done = 0
        while done < len(values):
            parts, size, end = [], 0, done
            while end < len(values) and end - done < most_items and (end == done or size < most_bytes):
                parts.append(commands.do_put(self.name.key(b"i/" + items[end]), b"0"))
                parts.append(commands.do_put(self.name.key(b"d/" + items[end]), values[end]))
                size += len(values[end])
                end += 1
            try:
                yield from self.name.write([], parts, query_seconds(self.context, deadline))
            except QuorateError as error:
                if len(values) == 1:
                    raise
                outcomes = [*(item.decode() for item in items[:done]), *[error] * (len(values) - done)]
                failure = batch_error(error, outcomes, f"put_many: {done} of {len(values)} items were put before")
                raise failure from failure.__cause__
            done = end
        return [item.decode() for item in items]

    def put_once(self, value: bytes, once: Key, timeout: float | None) -> Flow[str]:
        """Put an item, unless one was put under this name. Return the id of the one that exists."""
        raw = key_of(once)
        if len(raw) > ONCE_NAME_MAX:
            raise InvalidArgument(f"invalid once: expected a name of at most {ONCE_NAME_MAX} bytes, not {len(raw)}")
        context, backend = self.context, self.context.backend
        deadline = time.monotonic() + context.seconds(timeout)
        mark = self.name.key(b"o/" + raw)
        now = time.time_ns() // 1_000_000
        while True:
            revision = yield from backend.barrier(query_seconds(context, deadline))
            start, end = self.name.span(b"e/")
            old = yield from backend.range(start, end, 2, True, query_seconds(context, deadline))
            item = self._new_item(revision, self._producer_token())
            then = [
                commands.do_put(self.name.key(b"i/" + item), b"0"),
                commands.do_put(self.name.key(b"d/" + item), value),
                commands.do_put(mark, item),
                commands.do_put(start + item, b"%d %s" % (now, raw)),
            ]
            for row in old.rows:  # each put forgets up to two old names, so there are never many
                put_at, _, other = row.value.partition(b" ")
                if not put_at.isdigit():
                    then.append(commands.do_delete(row.key))  # another program wrote it, and it would stay first
                elif other != raw and now - int(put_at[:20]) > ONCE_SECONDS * 1000:
                    then += [commands.do_delete(row.key), commands.do_delete(self.name.key(b"o/" + other))]
            is_unused = [commands.compare(mark, "version", "==", 0)]
            outcome = yield from self.name.write(is_unused, then, query_seconds(context, deadline))
            if outcome.succeeded:
                return item.decode()
            existing = yield from backend.get(mark, False, query_seconds(context, deadline))
            if existing is not None:
                if len(existing.value) != len(item) or not existing.value.isascii():
                    raise self.name.foreign_value(mark, existing.value)
                return existing.value.decode()

    def size(self, timeout: float | None) -> Flow[int]:
        """Return how many items are not acknowledged."""
        limit = self.context.seconds(timeout)
        count = yield from self.context.backend.count(*self.name.span(b"d/"), False, limit)
        if not count:
            yield from self.name.check(limit, local=True)
        return count

    def take(self, timeout: float | None, taken: list[Delivery] | None = None) -> Flow[Delivery | None]:
        """Return the next item, or None if there is none in time.

        The item is also added to ``taken``, so that a caller can give it back if an interruption loses the result.
        """
        if timeout is None or is_endless(timeout):
            return (yield from outlast(lambda limit: self.take(limit, taken)))
        deadline = time.monotonic() + self.context.seconds(timeout)
        consumer = Consumer(self, deadline, [] if taken is None else taken)
        try:
            return (yield from consumer.take())
        except BaseException:
            consumer.withdraw()
            raise


class Consumer:
    """One consumer on its way to an item."""

    def __init__(self, queue: WorkQueue, deadline: float, taken: list[Delivery]) -> None:
        self.taken = taken
        self.queue = queue
        self.context = queue.context
        self.name = queue.name
        self.lease = queue.lease
        self.deadline = deadline
        self.client_session: ClientSession | None = None
        self.place: Place | None = None  # in the line of consumers that wait
        self.claiming: tuple[bytes, bytes] | None = None  # the item and the token of a claim that may have succeeded
        self.has_free_front = False  # its own last search found the very first item

    def _query_seconds(self) -> float:
        return query_seconds(self.context, self.deadline)

    def take(self) -> Flow[Delivery | None]:
        """Claim the first free item. Join the line if there is none, or if other consumers are faster."""
        local = False
        attempts = 0
        while True:
            paused = yield from self._wait_for_turn()
            client_session = self.context.backend.pooled(self.lease)
            if client_session is not self.client_session:
                self.client_session, self.place, paused = client_session, None, []
            is_first_look = not local and not attempts and self.queue.has_free_front
            item, revision = yield from self._first_free(is_first_look or (local and time.monotonic() < self.deadline))
            if is_first_look and not self.has_free_front:
                item, revision = yield from self._first_free(False)
            local = True
            try:
                if item is not None:
                    delivery = yield from self._claim(item, paused)
                    if delivery is not None:
                        return delivery
                    attempts += 1
                    local = False
                if time.monotonic() >= self.deadline and not (is_first_look and self.has_free_front):
                    yield from self.name.check(self._query_seconds())
                    self.withdraw()
                    return None
                if self.place is None:
                    if item is None or attempts >= CLAIM_ATTEMPTS:
                        yield from self._join_line(revision)
                elif item is None and not paused:
                    local = yield from self._wait_for_item(revision)
            except SessionLost as lost:  # with everything that belonged to it
                self.place = self.claiming = None
                if time.monotonic() >= self.deadline:
                    raise NotHappened(f"the session was lost while waiting for {self.name}: {lost}") from lost

    def _wait_for_turn(self) -> Flow[list[bytes]]:
        """Wait until this consumer is first in line or out of time, or until the consumers ahead seem to be paused.

        Return the places of the paused consumers.
        """
        place = self.place
        is_item_free = False
        overdue = None  # the first place of the line, if its consumer has had time to claim a free item
        while place is not None and time.monotonic() < self.deadline and self._has_session():
            yield from place.refresh()
            if not place.front or place.front[0] == overdue:
                return place.front
            overdue = None
            if is_item_free:
                is_item_free = False
                if not (yield from place.wait(TURN_SECONDS * len(place.front))):
                    overdue = place.front[0]
            elif not (yield from place.wait(TURN_SECONDS if place.is_at_front else BEHIND_SECONDS)):
                # The line does not move: either there are no items, or its first consumer is paused.
                item, revision = yield from self._first_free(True)
                is_item_free = item is not None
                if item is None and place.is_at_front:
                    is_item_free = yield from self._wait_for_item(revision)
        return []

    def _has_session(self) -> bool:
        """Return whether the client still uses the session that owns the place of this consumer."""
        return self.context.backend.pooled(self.lease) is self.client_session

    def _first_free(self, local: bool) -> Flow[tuple[bytes | None, int]]:
        """Return the first free item, if there is one, and the revision from which to watch for more."""
        backend = self.context.backend
        start, end = self.name.span(b"i/")
        skip = len(start)
        last: bytes | None = None  # the next row shows whether this item has a claim
        revision, service = 0, backend.capabilities.service
        # ZooKeeper and Consul send all names below a prefix anyway.
        limit = PAGE_ROWS if service in ("quorate", "etcd", "postgresql") else 0
        while True:
            page = yield from backend.range(start, end, limit, local, self._query_seconds(), keys_only=True)
            for row in page.rows:
                if row.key.endswith(b"/c"):
                    last = None
                elif last is None:
                    last = row.key[skip:]
                else:
                    break
            else:
                if page.more:
                    start = page.rows[-1].key + b"\0"
                    if not revision:
                        revision = page.revision
                        resume = yield from self._skip_claimed(last or start[skip:], revision)
                        if resume is not None:
                            start, last = self.name.key(b"i/" + resume), None
                    limit *= 4
                    continue
            self.queue.has_free_front = self.has_free_front = (
                last is not None and not revision and last == page.rows[0].key[skip:] and service == "quorate"
            )
            if page.rows:
                self.queue.free_from = max(self.queue.free_from, last or page.rows[-1].key[skip:] + b"\0")
            return last, revision or page.revision

    def _skip_claimed(self, first: bytes, revision: int) -> Flow[bytes | None]:
        """Return a later name from which to search for a free item, or None to continue at ``first``."""
        if self.context.backend.capabilities.service != "quorate":  # other services count by reading
            return None
        start, end = self.name.span(b"i/")
        recent = yield from wait_for_events(self.context, start, end, max(revision - RECENT_REVISIONS, 1), 0.0)
        names = [event.name[len(start) :] for event in recent.events] if recent is not None else []
        guess = max([self.queue.free_from, *(name.removesuffix(b"/c") for name in names if name.endswith(b"/c"))])
        return guess if first < guess and (yield from self._all_claimed(first, guess)) else None

    def _all_claimed(self, first: bytes, end: bytes) -> Flow[bool]:
        """Return whether consumers work on all items from ``first`` up to ``end``, as far as counting can tell.

        The values are counted before the items and claims. So the numbers can match by accident only if an item was
        put in between, and a consumer that waits is woken by that.
        """
        backend = self.context.backend

        def count(prefix: bytes) -> Flow[int]:
            keys = self.name.key(prefix + first), self.name.key(prefix + end)
            return backend.count(*keys, True, self._query_seconds())

        items = yield from count(b"d/")
        for _ in range(COUNTS):
            if (yield from count(b"i/")) == 2 * items:
                return True
            before, items = items, (yield from count(b"d/"))
            if items == before:
                break
        return False

    def _claim(self, item: bytes, paused: list[bytes]) -> Flow[Delivery | None]:
        """Claim an item, and remove the ``paused`` places from the line. Return None if another consumer was faster."""
        assert self.client_session is not None, "a consumer has a session before it looks for items"
        token = new_token()
        index = self.name.key(b"i/" + item)
        claim = index + b"/c"
        is_free = [commands.compare(index, "version", ">", 0), commands.compare(claim, "version", "==", 0)]
        then = [commands.do_increment(index, 1), commands.do_put(claim, token, owned=True)]
        if self.place is not None:
            then += [commands.do_delete(key) for key in (*paused, self.place.key)]
        self.claiming = (item, token)
        try:
            outcome = yield from transact(self.context, is_free, then, self._query_seconds(), self.client_session)
        except NotHappened, LimitExceeded:
            self.claiming = None
            raise
        except RequestTimeout:
            if time.monotonic() < self.deadline:
                raise
            self.withdraw()
            return None
        if not outcome.succeeded:
            self.claiming = None
            return None
        self.place = None
        # A local read is enough: the node that answered has applied the claim, and the value never changes.
        row = yield from self.context.backend.get(self.name.key(b"d/" + item), True, self.context.timeout)
        if row is None:  # deleted by hand
            take_back(self.context, self.client_session, [], [commands.do_delete(index), commands.do_delete(claim)])
            self.claiming = None
            return None
        if not self.client_session.held():
            raise SessionLost("the session was lost before the item arrived")  # another consumer may have it by now
        delivery = Delivery(self.name, self.client_session, item, token, outcome.parts[0], row.value)
        self.taken.append(delivery)
        self.claiming = None
        return delivery

    def _join_line(self, revision: int) -> Flow[None]:
        """Stand behind the consumers that wait already: their keys have smaller revisions."""
        assert self.client_session is not None, "a consumer has a session before it waits"
        place = self.place = Place(self.name, revision, new_token(), self.deadline)
        try:
            put = [commands.do_put(place.key, b"", owned=True)]
            yield from self.name.write([], put, self._query_seconds(), self.client_session)
        except NotHappened, LimitExceeded:
            self.place = None
            raise

    def _wait_for_item(self, after: int) -> Flow[bool]:
        """Wait until an item becomes free after a revision. Return False if the wait ended for another reason."""
        start, end = self.name.span(b"i/")
        while (left := self.deadline - time.monotonic()) > 0:
            page = yield from wait_for_events(self.context, start, end, after, min(left, POLL_SECONDS))
            if page is None:
                continue
            if page.compacted or not self._has_session():
                return False
            if any(_frees_item(event) for event in page.events):
                return True
            after = page.complete
        return False

    def withdraw(self) -> None:
        """Leave nothing behind: neither a place in the line nor a claim."""
        if self.client_session is None:
            return
        if self.claiming is not None:
            _release_claim(self.name, self.client_session, *self.claiming)
        if self.place is not None:
            take_back(self.context, self.client_session, [], [commands.do_delete(self.place.key)])
        self.claiming = self.place = None


def _frees_item(event: WatchEvent) -> bool:
    """Return whether an item became free: a new one, or one whose claim was released."""
    if event.name.endswith(b"/c"):
        return event.kind is not EventKind.PUT
    return event.kind is EventKind.PUT and event.version == 1


def values_of(values: Iterable[Value]) -> list[bytes]:
    """Return the values of several items. Raises InvalidArgument."""
    if isinstance(values, (str, bytes, bytearray, memoryview)):
        raise InvalidArgument("invalid values: put_many() expects a list of bytes; use put() for one item")
    return [value_of(value) for value in values]
