"""Rendezvous: parties arrive until all are there, and then continue together. The logic of both barriers, as flows.

The keys of a name: ``state`` holds the number of the current round, and ``a/<round>/<token>`` is one party that arrived
in it. An arrival belongs to the session of its process, so a party that dies is gone. Any party that sees that all have
arrived writes the next state, which names them. So one log entry decides a round, and every party reads there whether
it took part. A party that is not named arrives again in the next round.

A party that gives up writes ``left``. A state is written only if neither ``state`` nor ``left`` has changed since the
arrivals were counted. So no party is counted that was told that it had left.

    state of a barrier          b"4 5f… 9a…"     round 4 gathers; these were in round 3
    state of a double barrier   b"4 in 5f… 9a…"  these are inside in round 4
                                b"5"             all have left, and round 5 gathers

If more parties use a name than a round needs, further rounds may replace a state before a slow party has read it. On
Quorate's nodes, that party finds the state in the history of the key. Other services may not report it. There, a party
first copies the state that it wants to replace to one of the keys ``p/<number>``, which are reused in turn.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Final, final

from quorate.client.backend import ClientSession
from quorate.client.flow import Flow
from quorate.client.keys import Key
from quorate.errors import Indeterminate, LimitExceeded, NotHappened, QuorateError, Rejected, SessionLost
from quorate.limits import BARRIER_PARTIES_MAX
from quorate.recipes.context import RecipeContext
from quorate.recipes.endless import is_endless, is_temporary, outlast
from quorate.recipes.names import Name, new_token, query_seconds, take_back, transact, wait_for_events
from quorate.recipes.options import count_of, lease_of
from quorate.store import KeyValue, commands
from quorate.store.views import EventKind

__all__ = ["Party", "Rendezvous"]

POLL_SECONDS: Final = 1.0
"""How often a waiting party checks by itself, in case the one that should have decided the round has died."""
KEPT_ROUNDS: Final = 1000
KEPT_PARTIES: Final = 20_000
"""The most past rounds whose states are copied, and the most parties that those name together."""


@dataclass(frozen=True)
class _State:
    """The value of the key ``state``."""

    round: int
    is_inside: bool
    parties: list[bytes]
    revision: int  # of the key, or 0 if it does not exist
    value: bytes = b""


@dataclass(frozen=True)
class Party:
    """A party that took part in a round. ``place`` is 0 for the one that arrived first."""

    place: int
    round: int
    token: bytes
    client_session: ClientSession


@final
class Rendezvous:
    """The logic of a barrier. With ``stay``, parties that have met are inside until all have left."""

    __slots__ = ("_context", "_lease", "_left_key", "_name", "_state_key", "_stay", "parties")

    def __init__(self, context: RecipeContext, kind: str, name: Key, parties: int, lease: float, *, stay: bool) -> None:
        self.parties: Final = count_of(parties, "number of parties", BARRIER_PARTIES_MAX)
        self._name = Name(context, kind, name, str(parties))
        self._lease = lease_of(lease)
        self._context = context
        self._state_key = self._name.key(b"state")
        self._left_key = self._name.key(b"left")
        self._stay = stay

    def arrive(self, timeout: float | None) -> Flow[Party]:
        """Arrive, and wait for the others.

        Raises NotHappened if they do not arrive in time. After that, and after any other error, this party has left.
        Raises SessionLost if the session was lost meanwhile; the others may have continued with this party.
        """
        if is_endless(timeout):
            return (yield from outlast(lambda limit: self._arrive(limit, recovers=True)))
        return (yield from self._arrive(self._context.seconds(timeout), recovers=False))

    def _arrive(self, limit: float, *, recovers: bool) -> Flow[Party]:
        take_part = self._take_part_or_recover if recovers else self._take_part
        deadline = time.monotonic() + limit
        client_session = self._context.backend.pooled(self._lease)
        while True:
            state = yield from self._read(deadline)
            if state.is_inside:
                yield from self._name.check(query_seconds(self._context, deadline))
                is_late = time.monotonic() >= deadline
                yield from self._wait_until_all_left(state, deadline)
                if is_late:
                    raise NotHappened(f"{self._name}: parties of the last round are still inside after {limit:g} s")
                continue
            yield from self._finish_departures(state, deadline)
            token = new_token()
            try:
                place = yield from take_part(state, token, client_session, deadline)
                if place is not None:
                    return Party(place, state.round, token, client_session)
            except BaseException:
                self._withdraw(state, token, client_session)
                raise
            if time.monotonic() >= deadline:
                raise NotHappened(
                    f"{self._name}: fewer than {self.parties} parties arrived within {limit:g} s; this one has left"
                )

    def leave(self, party: Party, timeout: float | None) -> Flow[None]:
        """Leave, and wait until all have left. Raises NotHappened if they have not in time; this party has left."""
        if is_endless(timeout):
            return (yield from outlast(lambda limit: self.leave(party, limit)))
        limit = self._context.seconds(timeout)
        deadline = time.monotonic() + limit
        delete = [commands.do_delete(self._arrival_key(party.round, party.token))]
        try:
            yield from transact(self._context, [], delete, limit, party.client_session)
        except SessionLost:
            pass  # its arrival was deleted with the session
        except BaseException:
            take_back(self._context, party.client_session, [], delete)
            raise
        while True:
            state = yield from self._read(deadline)
            if state.round != party.round or not state.is_inside:
                return None
            is_late = time.monotonic() >= deadline
            yield from self._wait_until_all_left(state, deadline)
            if is_late:
                raise NotHappened(
                    f"{self._name}: other parties are still inside after {limit:g} s; this one has left, and may call "
                    "leave() again to keep waiting"
                )

    def abandon(self, party: Party) -> None:
        """Leave without waiting."""
        take_back(
            self._context, party.client_session, [], [commands.do_delete(self._arrival_key(party.round, party.token))]
        )

    def waiting(self, timeout: float | None) -> Flow[int]:
        """Return how many parties have arrived in the current round."""
        limit = self._context.seconds(timeout)
        yield from self._name.check(limit)
        state = yield from self._read(time.monotonic() + limit)
        if state.is_inside:
            return 0
        return (yield from self._context.backend.count(*self._arrivals(state.round), False, limit))

    def _arrival_key(self, number: int, token: bytes) -> bytes:
        return self._name.key(b"a/%016x/%s" % (number, token))

    def _arrivals(self, number: int) -> tuple[bytes, bytes]:
        return self._name.span(b"a/%016x/" % number)

    def _is_current(self, state: _State) -> bytes:
        return commands.compare(self._state_key, "mod_revision", "==", state.revision)

    def _is_decision(self, later: _State, state: _State) -> bool:
        """Return whether a state names the parties of the round that gathered in ``state``."""
        return later.revision > state.revision and later.round == state.round + (0 if self._stay else 1)

    @property
    def _copies_states(self) -> bool:
        return self._context.backend.capabilities.service != "quorate"

    def _copy_key(self, number: int) -> bytes:
        return self._name.key(b"p/%x" % (number % min(KEPT_ROUNDS, KEPT_PARTIES // self.parties)))

    def _read(self, deadline: float) -> Flow[_State]:
        row = yield from self._context.backend.get(self._state_key, False, query_seconds(self._context, deadline))
        return _State(0, False, [], 0) if row is None else self._parse(row.value, row.mod_revision)

    def _parse(self, value: bytes, revision: int) -> _State:
        number, _, rest = value.partition(b" ")
        words = rest.split()
        is_inside = words[:1] == [b"in"]
        try:
            return _State(int(number), is_inside, words[1:] if is_inside else words, revision, value)
        except ValueError:
            raise self._name.foreign_value(self._state_key, value) from None

    def _take_part(
        self, state: _State, token: bytes, client_session: ClientSession, deadline: float
    ) -> Flow[int | None]:
        """Return the place of this party in the round.

        Return None if it did not take part: the round was over when it arrived, or it has left again.
        """
        context = self._context
        arrive = [commands.do_put(self._arrival_key(state.round, token), b"", owned=True)]
        outcome = yield from self._name.write(
            [self._is_current(state)], arrive, query_seconds(context, deadline), client_session
        )
        if not outcome.succeeded:
            return None
        after = outcome.revision
        is_decided = False
        while True:
            if client_session.state not in ("opening", "open"):
                reason = client_session.loss or client_session.state
                raise SessionLost(f"the session was lost while waiting for {self._name}: {reason}")
            yield from self._decide(state)
            left = deadline - time.monotonic()
            if left <= 0:
                if is_decided:
                    raise Indeterminate(f"{self._name}: the round is decided, but no node could say how")
                if (yield from self._leave_round(state, token, client_session)):
                    return None
                is_decided = True  # meanwhile, with or without this party
                left = context.timeout
                deadline = time.monotonic() + left
            try:
                page = yield from wait_for_events(
                    context, self._state_key, self._state_key + b"\0", after, min(left, POLL_SECONDS)
                )
            except Rejected as closed:  # which would say that no round counts this party
                raise SessionLost(f"the session was lost while waiting for {self._name}: {closed}") from closed
            if page is None:
                continue
            if page.compacted:  # on other services, also if a later party of this client has begun the watch
                latest = yield from self._read(deadline)
                if latest.revision == state.revision and page.first_available > after:
                    after = page.first_available
                    continue
                parties = yield from self._parties_of(state, latest, deadline)
            elif put := next((event for event in page.events if event.kind is EventKind.PUT), None):
                parties = yield from self._parties_of(state, self._parse(put.value, put.revision), deadline)
            else:
                after = page.complete
                continue
            if parties is None and self._stay and client_session.held():
                parties = []  # the round would have lasted until this party had left
            if parties is None:
                raise Indeterminate(f"{self._name}: the history of this round is not kept any more")
            if token in parties:
                return parties.index(token)
            if self._stay:
                take_back(context, client_session, [], [commands.do_delete(self._arrival_key(state.round, token))])
            return None

    def _take_part_or_recover(
        self, state: _State, token: bytes, client_session: ClientSession, deadline: float
    ) -> Flow[int | None]:
        """Like :meth:`_take_part`, but raise a temporary error only if the round does not count this party.

        A party that was counted must not arrive again: it would wait for parties that have gone on.
        """
        try:
            return (yield from self._take_part(state, token, client_session, deadline))
        except QuorateError as error:
            if not is_temporary(error):
                raise
            parties = yield from outlast(lambda _: self._leave_or_read_round(state, token))
            if token not in parties:
                raise
            return parties.index(token)

    def _leave_or_read_round(self, state: _State, token: bytes) -> Flow[list[bytes]]:
        """Leave a round without the session of the arrival. If the round is decided, return its parties."""
        context, key = self._context, self._state_key
        _, depart = self._departure(state, token)
        if (yield from transact(context, [self._is_current(state)], depart, context.timeout)).succeeded:
            return []
        deadline = time.monotonic() + context.timeout
        parties = yield from self._parties_of(state, (yield from self._read(deadline)), deadline)
        if parties is None:
            page = yield from context.backend.events(key, key + b"\0", state.revision, False, context.timeout)
            if page.events:
                first = self._parse(page.events[0].value, page.events[0].revision)
                parties = yield from self._parties_of(state, first, deadline)
        return parties or []  # if the history is gone too, the party joins the next round

    def _parties_of(self, state: _State, later: _State, deadline: float) -> Flow[list[bytes] | None]:
        """Return the parties of the round that gathered in ``state``, or None if no later state names them."""
        if self._is_decision(later, state):
            return later.parties
        if self._copies_states:
            key = self._copy_key(state.round)
            row = yield from self._context.backend.get(key, False, query_seconds(self._context, deadline))
            if row is not None and self._is_decision(copy := self._parse(row.value, row.mod_revision), state):
                return copy.parties
        return None

    def _keep_copy(self, state: _State, timeout: float) -> Flow[None]:
        """Copy a state that is about to be replaced. This is a write of its own, because Consul's are small."""
        if self._copies_states and state.parties:
            key = self._copy_key(state.round if self._stay else state.round - 1)
            yield from transact(self._context, [self._is_current(state)], [commands.do_put(key, state.value)], timeout)

    def _decide(self, state: _State) -> Flow[None]:
        """End the round, if all parties have arrived."""
        backend = self._context.backend
        limit = self._context.timeout
        start, end = self._arrivals(state.round)
        try:
            # Local reads contain the writes of this client, so the last party to arrive counts all others.
            if (yield from backend.count(start, end, True, limit)) < self.parties:
                return
            left = yield from backend.get(self._left_key, False, limit)
            rows: list[KeyValue] = []
            while True:
                page = yield from backend.range(start, end, 0, False, limit)
                rows += page.rows
                if not page.more:
                    break
                start = page.rows[-1].key + b"\0"
            if len(rows) < self.parties:
                return
            rows.sort(key=lambda row: row.create_revision)
            tokens = [row.key.rpartition(b"/")[2] for row in rows[: self.parties]]
            nobody_left = commands.compare(
                self._left_key, "mod_revision", "==", left.mod_revision if left is not None else 0
            )
            when = [self._is_current(state), nobody_left]
            yield from self._keep_copy(state, limit)
            yield from self._write_decision(state, when, tokens)
        except NotHappened, Indeterminate:
            pass  # no node can answer now; the next look tries again

    def _write_decision(self, state: _State, when: list[bytes], tokens: list[bytes]) -> Flow[None]:
        """Write the state that names the parties of a round. Unless they stay, delete all arrivals of the round."""
        context, parties = self._context, b" ".join(tokens)
        if self._stay:
            put = commands.do_put(self._state_key, b"%d in %s" % (state.round, parties))
            yield from transact(context, when, [put], context.timeout)
            return
        put = commands.do_put(self._state_key, b"%d %s" % (state.round + 1, parties))
        arrivals = self._arrivals(state.round)
        try:
            yield from transact(context, when, [put, commands.do_delete_range(*arrivals)], context.timeout)
        except LimitExceeded:
            # Consul deletes few keys in one transaction. An arrival that stays counts in no later round, and ends with
            # its session.
            if (yield from transact(context, when, [put], context.timeout)).succeeded:
                yield from context.backend.write(commands.delete_range(*arrivals), context.timeout)

    def _wait_until_all_left(self, state: _State, deadline: float) -> Flow[None]:
        """Wait until all parties have left or the deadline is over. Open the next round if no party has done so."""
        context, backend = self._context, self._context.backend
        after = state.revision
        start, end = self._arrivals(state.round)
        while True:
            # A local count may be old. A linearizable 0 is final, because no party enters a round that has begun.
            if not (yield from backend.count(start, end, True, query_seconds(context, deadline))) and not (
                yield from backend.count(start, end, False, query_seconds(context, deadline))
            ):
                yield from self._keep_copy(state, query_seconds(context, deadline))
                open_next = [commands.do_put(self._state_key, b"%d" % (state.round + 1))]
                yield from transact(context, [self._is_current(state)], open_next, query_seconds(context, deadline))
                return
            left = deadline - time.monotonic()
            if left <= 0:
                return
            page = yield from wait_for_events(
                context, self._state_key, self._state_key + b"\0", after, min(left, POLL_SECONDS)
            )
            if page is not None:
                if page.events or page.compacted:
                    return
                after = page.complete

    def _departure(self, state: _State, token: bytes) -> tuple[list[bytes], list[bytes]]:
        """Return the transaction with which a party leaves a round that is not decided."""
        arrival = self._arrival_key(state.round, token)
        when = [self._is_current(state), commands.compare(arrival, "version", ">", 0)]
        return when, [commands.do_delete(arrival), commands.do_put(self._left_key, token)]

    def _leave_round(self, state: _State, token: bytes, client_session: ClientSession) -> Flow[bool]:
        """Leave because the time is over. Return False if the round is decided."""
        when, then = self._departure(state, token)
        try:
            return (yield from transact(self._context, when, then, self._context.timeout, client_session)).succeeded
        except (NotHappened, LimitExceeded) as error:  # it is counted until it has left
            raise self._could_not_leave(error) from error

    def _withdraw(self, state: _State, token: bytes, client_session: ClientSession) -> None:
        """Leave without waiting, even if the round was decided with this party."""
        arrival, departures = self._arrival_key(state.round, token), self._context.departures
        when, then = departures[arrival] = self._departure(state, token)
        take_back(self._context, client_session, when, then, lambda: departures.pop(arrival, None))
        if self._stay:
            take_back(self._context, client_session, [], [commands.do_delete(arrival)])

    def _finish_departures(self, state: _State, deadline: float) -> Flow[None]:
        """Delete this client's withdrawn arrivals in the round, so that a party that waits again is counted once.

        They are usually gone by now, but a full database refuses even a deletion.
        """
        context, (start, end) = self._context, self._arrivals(state.round)
        for arrival, (when, then) in dict(context.departures).items():
            if start <= arrival < end:
                try:
                    yield from transact(context, when, then, query_seconds(context, deadline))
                except (NotHappened, LimitExceeded) as error:
                    raise self._could_not_leave(error) from error

    def _could_not_leave(self, error: Exception) -> Indeterminate:
        return Indeterminate(f"{self._name}: others may continue with this party, which could not leave: {error}")

    def __repr__(self) -> str:
        return f"{self._name} of {self.parties} parties"
