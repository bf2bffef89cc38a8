"""The store in plain Python, simple and slow. The compiled store must give the same results.

An operation is the name of a function of `quorate.store.commands` with its keyword arguments, so that both stores get
the same input.
"""

from __future__ import annotations

import operator
import re
from dataclasses import dataclass, field
from typing import Any

from quorate.store import commands
from quorate.store.views import RWLOCK_CAPACITY, EventKind, Limit, PermitKind, ResultFlag, Status

Operation = tuple[str, dict[str, Any]]
RELATIONS = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    ">": operator.gt,
    "<=": operator.le,
    ">=": operator.ge,
}


def encode(operation: Operation) -> bytes:
    name, arguments = operation
    if name == "transaction":
        arguments = dict(arguments)
        arguments["compares"] = [commands.compare(*compare) for compare in arguments["compares"]]
        for branch in ("then", "otherwise"):
            arguments[branch] = [getattr(commands, "do_" + part)(**fields) for part, fields in arguments[branch]]
    return getattr(commands, name)(**arguments)


@dataclass
class Key:
    value: bytes
    create: int
    mod: int
    version: int
    session: int
    client: bytes = b""
    ttl_ms: int = 0
    since: int = 0  # the revision at which a time to live began, if an increment wrote the key

    @property
    def cohort(self) -> tuple[int, int]:
        return self.since or self.mod, self.ttl_ms


@dataclass
class Place:
    session: int
    acquisition: int
    units: int
    queued_at: int
    value: bytes
    token: int = 0


@dataclass
class Permit:
    kind: int
    capacity: int
    id: int
    queue: list[Place] = field(default_factory=list)
    token: int = 0
    idle_since: int = 0
    reason: bytes = b""

    @property
    def holders(self) -> list[Place]:
        return sorted((place for place in self.queue if place.token), key=lambda place: (place.token, place.queued_at))

    @property
    def waiters(self) -> list[Place]:
        return [place for place in self.queue if not place.token]

    @property
    def held(self) -> int:
        return sum(place.units for place in self.holders)


@dataclass
class Session:
    ttl_ms: int
    nonce: bytes
    label: bytes = b""
    applied: int = 0
    mark: int = 0
    results: dict[int, tuple[Status, ResultFlag, int, int]] = field(default_factory=dict)


class Refused(Exception):
    def __init__(self, status: Status, number: int = 0) -> None:
        super().__init__(status, number)
        self.status = status
        self.number = number


class Model:
    def __init__(self, limits: dict[Limit, int]) -> None:
        self.index = 0
        self.version = 1
        self.client = b""
        self.limits = dict(limits)
        self.keys: dict[bytes, Key] = {}
        self.sessions: dict[int, Session] = {}
        self.permits: dict[bytes, Permit] = {}
        self.revoked: dict[tuple[int, int], tuple[bytes, int, bytes]] = {}
        self.events: list[tuple[int, EventKind, bytes, int, int, int]] = []

    # ---- entries ------------------------------------------------------------------------------------------------

    def apply(self, operation: Operation) -> tuple[Status, ResultFlag, int, int]:
        """Apply an operation. Return status, flags, revision and number."""
        name, arguments = operation
        arguments = dict(arguments)
        self.index += 1
        self.moves: list[tuple[Any, bool, int]] = []  # the results of this operation's moves
        session = arguments.get("session", 0)
        self.client = self.client_of(session)
        number = arguments.pop("number", None)
        mark = arguments.pop("mark", 0)
        writes = [(name, arguments), *arguments.get("then", []), *arguments.get("otherwise", [])]
        with_ttl = {kind for kind, fields in writes if kind != "session_open" and fields.get("ttl_ms")}
        if (self.version < 5 and (with_ttl or name == "expire_keys")) or (self.version < 6 and "increment" in with_ttl):
            return Status.MALFORMED, ResultFlag(0), self.index, 0
        used = {word for compare in arguments.get("compares", []) for word in compare[1:3]}
        used |= {kind for kind, _ in writes}
        if self.version < 7 and used & {"number", "digits", "<=", ">=", "move"}:
            return Status.MALFORMED, ResultFlag(0), self.index, 0
        if session and session not in self.sessions:
            return Status.SESSION_LOST, ResultFlag(0), self.index, 0
        if number is not None:
            owner = self.sessions[session]
            if mark <= owner.applied:
                owner.mark = max(owner.mark, mark)
                owner.results = {n: result for n, result in owner.results.items() if n > owner.mark}
            if number <= owner.mark:
                return Status.BELOW_MARK, ResultFlag(0), self.index, owner.mark
            if number <= owner.applied:
                status, flags, revision, was = owner.results[number]
                return status, flags | ResultFlag.REPLAYED, revision, was
            if number != owner.applied + 1:
                return Status.GAP, ResultFlag(0), self.index, owner.applied + 1
            if number - owner.mark > self.limits[Limit.SESSION_RESULTS]:
                return Status.WINDOW_FULL, ResultFlag(0), self.index, self.limits[Limit.SESSION_RESULTS]
        self.flags = ResultFlag(0)
        try:
            fence = arguments.pop("fence", None)
            if fence is not None and not self.holds(*fence):
                raise Refused(Status.FENCED)
            status, result = Status.OK, getattr(self, "do_" + name)(**arguments)
        except Refused as refused:
            status, result = refused.status, refused.number
        answer = status, self.flags, self.index, result
        if number is not None:
            owner.applied = number
            owner.results[number] = answer
        return answer

    def event(self, kind: EventKind, name: bytes, session: int = 0, acquisition: int = 0, token: int = 0) -> None:
        self.events.append((self.index, kind, name, session, acquisition, token))

    def holds(self, name: bytes, token: int) -> bool:
        return name in self.permits and any(place.token == token for place in self.permits[name].holders)

    # ---- clients ------------------------------------------------------------------------------------------------

    def client_of(self, session: int) -> bytes:
        """Return the name of a session's client, or an empty name."""
        session_row = self.sessions.get(session)
        name, at, _ = session_row.label.partition(b"@") if session_row else (b"", b"", b"")
        return name if at and self.version >= 3 else b""

    def clients(self) -> dict[str, tuple[int, int, int]]:
        """Return the numbers of sessions, permits and bytes of each client."""
        places = [place for permit in self.permits.values() for place in permit.queue]
        usage = {}
        for name in {self.client_of(session) for session in self.sessions} | {row.client for row in self.keys.values()}:
            own = [session for session in self.sessions if self.client_of(session) == name]
            usage[name.decode()] = (
                len(own),
                sum(place.session in own for place in places) + sum(session in own for session, _ in self.revoked),
                sum(
                    self.cost(key, row.value, row.ttl_ms, row.since)
                    for key, row in self.keys.items()
                    if row.client == name
                )
                + sum(len(place.value) for place in places if place.session in own),
            )
        usage.pop("", None)
        return usage

    def cost(self, key: bytes, value: bytes, ttl_ms: int, since: int) -> int:
        return 56 + len(key) + len(value) + (80 + len(key) if ttl_ms else 0) + (8 if since else 0)

    def check_client(self, limit: Limit, more: int) -> None:
        if self.client and more > 0:
            column = (Limit.CLIENT_SESSIONS, Limit.CLIENT_PERMITS, Limit.CLIENT_BYTES).index(limit)
            if self.clients().get(self.client.decode(), (0, 0, 0))[column] + more > self.limits[limit]:
                raise Refused(Status.LIMIT, limit)

    # ---- keys ---------------------------------------------------------------------------------------------------

    def check_puts(self, puts: list[tuple[bytes, bytes, int, int, int]]) -> None:
        """Check the limits for several puts, whose keys all differ."""
        fresh = owned = more = 0
        for key, value, owner, ttl_ms, since in puts:
            if len(key) > self.limits[Limit.KEY_BYTES]:
                raise Refused(Status.LIMIT, Limit.KEY_BYTES)
            if len(value) > self.limits[Limit.VALUE_BYTES]:
                raise Refused(Status.LIMIT, Limit.VALUE_BYTES)
            fresh += key not in self.keys
            if key not in self.keys and len(self.keys) + fresh > self.limits[Limit.KEYS]:
                raise Refused(Status.LIMIT, Limit.KEYS)
            if owner and (key not in self.keys or self.keys[key].session != owner):
                owned += 1
                if sum(row.session == owner for row in self.keys.values()) + owned > self.limits[Limit.SESSION_KEYS]:
                    raise Refused(Status.LIMIT, Limit.SESSION_KEYS)
            old = self.keys.get(key)
            before = self.cost(key, old.value, old.ttl_ms, old.since) if old and old.client == self.client else 0
            grows = self.cost(key, value, ttl_ms, since) - before
            if grows > 0:
                more += grows
                self.check_client(Limit.CLIENT_BYTES, more)

    def write(self, key: bytes, value: bytes, owner: int, ttl_ms: int = 0, since: int = 0) -> None:
        old = self.keys.get(key)
        create, version = (old.create, old.version + 1) if old else (self.index, 1)
        self.keys[key] = Key(value, create, self.index, version, owner, self.client, ttl_ms, since)
        self.event(EventKind.PUT, key, owner)

    def remove(self, key: bytes, kind: EventKind = EventKind.DELETE) -> int:
        if key not in self.keys:
            return 0
        self.event(kind, key, self.keys.pop(key).session)
        return 1

    def number(self, key: bytes) -> int | None:
        text = self.keys[key].value if key in self.keys else b"0"
        return int(text) if re.fullmatch(rb"-?[0-9]{1,19}", text) and -(2**63) <= int(text) < 2**63 else None

    def sum(self, key: bytes, by: int) -> int:
        if (number := self.number(key)) is None:
            raise Refused(Status.NOT_A_NUMBER)
        total = number + by
        if not -(2**63) <= total < 2**63:
            raise Refused(Status.OVERFLOW)
        return total

    def do_put(self, key: bytes, value: bytes, session: int = 0, owned: bool = False, ttl_ms: int = 0) -> int:
        self.check_puts([(key, value, session if owned else 0, ttl_ms, 0)])
        self.write(key, value, session if owned else 0, ttl_ms)
        return 0

    def do_expire_keys(self, cohorts: list[tuple[int, int]]) -> int:
        return sum(
            self.remove(key, EventKind.EXPIRE)
            for cohort in cohorts
            for key, row in sorted(self.keys.items())
            if row.ttl_ms and row.cohort == cohort
        )

    def do_delete(self, key: bytes, session: int = 0) -> int:
        return self.remove(key)

    def do_delete_range(self, start: bytes, end: bytes = b"", limit: int = 0, session: int = 0) -> int:
        keys = sorted(key for key in self.keys if key >= start and (not end or key < end))
        most = min(limit or 1 << 62, self.limits[Limit.DELETE_RANGE_KEYS])
        for key in keys[:most]:
            self.remove(key)
        if len(keys) > most:
            self.flags |= ResultFlag.MORE
        return min(len(keys), most)

    def do_compare_and_set(
        self, key: bytes, value: bytes, mod_revision: int, session: int = 0, owned: bool = False, ttl_ms: int = 0
    ) -> int:
        mod = self.keys[key].mod if key in self.keys else 0
        if mod != mod_revision:
            raise Refused(Status.COMPARE_FAILED, mod)
        return self.do_put(key, value, session, owned, ttl_ms)

    def incremented(
        self, key: bytes, by: int, session: int, owned: bool = False, ttl_ms: int = 0
    ) -> tuple[bytes, bytes, int, int, int]:
        """Return the arguments of ``write`` for an increment."""
        old = self.keys.get(key)
        since, kept_ms = old.cohort if old and (old.ttl_ms or self.version < 7) else (self.index, ttl_ms)
        keeps = ttl_ms or (self.version >= 7 and not owned)
        lifetime = (kept_ms, since) if keeps and kept_ms else (0, 0)
        return key, b"%d" % self.sum(key, by), session if owned else 0, *lifetime

    def do_increment(self, key: bytes, by: int = 1, session: int = 0, owned: bool = False, ttl_ms: int = 0) -> int:
        put = self.incremented(key, by, session, owned, ttl_ms)
        self.check_puts([put])
        self.write(*put)
        return int(self.keys[key].value) % 2**64

    def compare(self, position: int, key: bytes, target: str, relation: str, operand: Any) -> bool:
        row = self.keys.get(key)
        left: Any
        if target in ("value", "digits"):
            if row is None:
                return relation == "!="
            left = row.value if target == "value" else self.number(key)
            if left is None:
                left, operand = row.value, b"%d" % operand
        elif target == "number":
            if (left := self.number(key)) is None:
                raise Refused(Status.NOT_A_NUMBER, position)
        else:
            left = getattr(row, {"mod_revision": "mod", "create_revision": "create"}.get(target, target)) if row else 0
        return RELATIONS[relation](left, operand)

    def do_transaction(self, compares: list[Any], then: list[Any], otherwise: list[Any], session: int = 0) -> int:
        most = self.limits[Limit.TRANSACTION_OPERATIONS]
        if max(len(compares), len(then), len(otherwise)) > most:
            raise Refused(Status.LIMIT, Limit.TRANSACTION_OPERATIONS)
        succeeded = all(self.compare(position, *compare) for position, compare in enumerate(compares, 1))
        branch = then if succeeded else otherwise
        puts = []
        for name, fields in branch:  # the first refused part decides the result
            owner = session if fields.get("owned") else 0
            if name == "put":
                puts.append((fields["key"], fields["value"], owner, fields.get("ttl_ms", 0), 0))
            elif name == "increment":
                puts.append(self.incremented(session=session, **fields))
            self.check_puts(puts)
        if succeeded:
            self.flags |= ResultFlag.SUCCEEDED
        deletes_left = self.limits[Limit.DELETE_RANGE_KEYS]
        for name, fields in branch:
            owner = session if fields.get("owned") else 0
            if name == "put":
                self.write(fields["key"], fields["value"], owner, fields.get("ttl_ms", 0))
            elif name == "increment":
                self.write(*self.incremented(session=session, **fields))
            elif name == "delete":
                self.remove(fields["key"])
            elif name == "delete_range":
                flags = self.flags
                deletes_left -= self.do_delete_range(**fields)
                self.flags = flags
            elif name == "move":
                self.moves.append(self.move(fields["routes"], min(fields["limit"], deletes_left), fields["stamp"]))
                deletes_left -= len(self.moves[-1][0])
        return len(branch)

    def move(self, routes: list[tuple[bytes, bytes, bytes]], most: int, stamp: bytes) -> tuple[Any, bool, int]:
        """Return the new keys with their old values, whether keys are left, and the limit that has stopped the move."""
        candidates = [
            (key.removeprefix(source), number, key, row, target)
            for number, (source, target, _) in enumerate(routes)
            for key, row in self.keys.items()
            if key.startswith(source)
        ]
        moved, limit = [], 0
        for rest, _, key, row, target in sorted(candidates)[:most]:
            if self.keys.get(key) is not row:
                continue
            before = self.cost(key, row.value, row.ttl_ms, row.since) if row.client == self.client else 0
            try:
                if len(target + rest) > self.limits[Limit.KEY_BYTES]:
                    raise Refused(Status.LIMIT, Limit.KEY_BYTES)
                if len(stamp + row.value) > self.limits[Limit.VALUE_BYTES]:
                    raise Refused(Status.LIMIT, Limit.VALUE_BYTES)
                self.check_client(Limit.CLIENT_BYTES, self.cost(target + rest, stamp + row.value, 0, 0) - before)
            except Refused as refused:
                limit = refused.number
                break
            self.remove(key)
            self.write(target + rest, stamp + row.value, 0)
            moved.append((target + rest, row.value))
        has_more = False
        for source, _, marker in routes:
            if any(key.startswith(source) for key in self.keys):
                has_more = True
            else:
                self.remove(marker)
        return moved, has_more, limit

    # ---- sessions -----------------------------------------------------------------------------------------------

    def do_session_open(self, nonce: bytes, ttl_ms: int, label: bytes = b"") -> int:
        for id, session in self.sessions.items():
            if session.nonce == nonce:
                self.flags |= ResultFlag.REPLAYED
                return id
        for limit, wrong in (
            (Limit.SESSION_TTL_MIN_MS, ttl_ms < self.limits[Limit.SESSION_TTL_MIN_MS]),
            (Limit.SESSION_TTL_MAX_MS, ttl_ms > self.limits[Limit.SESSION_TTL_MAX_MS]),
            (Limit.SESSIONS, len(self.sessions) >= self.limits[Limit.SESSIONS]),
        ):
            if wrong:
                raise Refused(Status.LIMIT, limit)
        name, at, _ = label.partition(b"@")
        self.client = name if at and self.version >= 3 else b""
        self.check_client(Limit.CLIENT_SESSIONS, 1)
        self.sessions[self.index] = Session(ttl_ms, nonce, label)
        return self.index

    def places_of(self, session: int) -> list[tuple[bytes, Place]]:
        places = [(name, place) for name, permit in self.permits.items() for place in permit.queue]
        return sorted(
            ((name, place) for name, place in places if place.session == session), key=lambda item: item[1].acquisition
        )

    def do_session_end(self, session_: int, reason: int) -> int:
        if session_ not in self.sessions:
            raise Refused(Status.NOT_FOUND)
        own = self.places_of(session_)
        revoked = [key for key in self.revoked if key[0] == session_]
        owned = sorted(key for key, row in self.keys.items() if row.session == session_)
        for name, place in own:
            self.permits[name].queue.remove(place)
            if place.token:
                self.event(EventKind.RELEASE, name, place.session, place.acquisition, place.token)
        for name, _ in own:
            if name in self.permits:
                self.hand_over(name)
        for key in owned:
            self.remove(key, EventKind.EXPIRE)
        for session in revoked:
            del self.revoked[session]
        del self.sessions[session_]
        return len(own) + len(revoked) + len(owned)

    # ---- permits ------------------------------------------------------------------------------------------------

    def find(self, session: int, acquisition: int) -> tuple[bytes, Place] | None:
        return next((item for item in self.places_of(session) if item[1].acquisition == acquisition), None)

    def hand_over(self, name: bytes) -> None:
        permit = self.permits[name]
        for place in permit.waiters:
            if permit.held + place.units > permit.capacity:
                break
            place.token = permit.token = self.index
            self.event(EventKind.GRANT, name, place.session, place.acquisition, place.token)
        if not permit.queue and not permit.idle_since:
            permit.idle_since = self.index
        idle = sorted(
            (item for item in self.permits.items() if item[1].idle_since),
            key=lambda item: (item[1].idle_since, item[1].id),
        )
        for forgotten, _ in idle[: max(0, len(idle) - self.limits[Limit.IDLE_PERMITS])]:
            del self.permits[forgotten]

    def do_acquire(
        self,
        name: bytes,
        session: int,
        acquisition: int,
        kind: int,
        capacity: int,
        units: int,
        wait: bool,
        value: bytes,
    ) -> int:
        if (session, acquisition) in self.revoked:
            raise Refused(Status.REVOKED_BY_FORCE, self.revoked[session, acquisition][1])
        match = self.find(session, acquisition)
        if match:
            permit, place = self.permits[match[0]], match[1]
            if match[0] != name or permit.kind != kind:
                raise Refused(Status.ACQUISITION_CONFLICT)
            if permit.capacity != capacity:
                raise Refused(Status.CAPACITY_MISMATCH, permit.capacity)
            if place.units != units:
                upgrade = kind == PermitKind.RWLOCK and place.units == 1
                raise Refused(Status.UPGRADE_REFUSED if upgrade else Status.ACQUISITION_CONFLICT)
            if not place.token:
                raise Refused(Status.QUEUED, place.queued_at)
            self.flags |= ResultFlag.GRANTED
            return place.token
        fresh = name not in self.permits
        permit = self.permits.get(name) or Permit(kind, capacity, self.index)
        free = not permit.waiters and permit.held + units <= permit.capacity
        own = len(self.places_of(session)) + sum(key[0] == session for key in self.revoked)
        for status, number, wrong in (
            (Status.KIND_MISMATCH, permit.kind, permit.kind != kind),
            (Status.CAPACITY_MISMATCH, permit.capacity, permit.capacity != capacity),
            (Status.WOULD_BLOCK, 0, not free and not wait),
            (Status.LIMIT, Limit.PERMITS, fresh and len(self.permits) >= self.limits[Limit.PERMITS]),
            (Status.LIMIT, Limit.SESSION_PERMITS, own >= self.limits[Limit.SESSION_PERMITS]),
            (
                Status.LIMIT,
                Limit.PERMIT_WAITERS,
                not free and len(permit.waiters) >= self.limits[Limit.PERMIT_WAITERS],
            ),
        ):
            if wrong:
                raise Refused(status, number)
        self.check_client(Limit.CLIENT_PERMITS, 1)
        self.check_client(Limit.CLIENT_BYTES, len(value))
        self.permits[name] = permit
        permit.idle_since = 0
        permit.queue.append(Place(session, acquisition, units, self.index, value))
        if not free:
            self.event(EventKind.WAIT, name, session, acquisition)
            raise Refused(Status.QUEUED, self.index)
        permit.queue[-1].token = permit.token = self.index
        self.flags |= ResultFlag.GRANTED
        self.event(EventKind.GRANT, name, session, acquisition, self.index)
        return self.index

    def leave_queue(self, session: int, acquisition: int, waiting_too: bool) -> int:
        if (session, acquisition) in self.revoked:
            raise Refused(Status.REVOKED_BY_FORCE, self.revoked.pop((session, acquisition))[1])
        match = self.find(session, acquisition)
        if match is None or not (match[1].token or waiting_too):
            raise Refused(Status.NOT_HELD)
        name, place = match
        self.permits[name].queue.remove(place)
        if place.token:
            self.event(EventKind.RELEASE, name, session, acquisition, place.token)
        self.hand_over(name)
        return place.token

    def do_release(self, session: int, acquisition: int) -> int:
        return self.leave_queue(session, acquisition, False)

    def do_cancel(self, session: int, acquisition: int) -> int:
        return self.leave_queue(session, acquisition, True)

    def do_holder_value(self, value: bytes, session: int, acquisition: int) -> int:
        place = self.find(session, acquisition)
        if place is None or not place[1].token:
            raise Refused(Status.NOT_HELD)
        self.check_client(Limit.CLIENT_BYTES, len(value) - len(place[1].value))
        place[1].value = value
        self.event(EventKind.VALUE, place[0], session, acquisition, place[1].token)
        return place[1].token

    def do_force_release(self, name: bytes, reason: bytes, token: int = 0, session: int = 0) -> int:
        if name not in self.permits:
            raise Refused(Status.NOT_FOUND)
        permit = self.permits[name]
        released = [place for place in permit.holders if token in (0, place.token)]
        if not released:
            raise Refused(Status.NOT_HELD)
        for place in released:
            permit.queue.remove(place)
            self.revoked[place.session, place.acquisition] = name, place.token, reason
            self.event(EventKind.REVOKE, name, place.session, place.acquisition, place.token)
        permit.reason = reason
        self.hand_over(name)
        return len(released)

    # ---- the cluster --------------------------------------------------------------------------------------------

    def do_set_limits(self, limits: dict[Limit, int], session: int = 0) -> int:
        for limit in limits:
            if limit >= Limit.CLIENT_SESSIONS and self.version < 3:
                raise Refused(Status.INVALID, limit)
        self.limits.update(limits)
        return 0

    def do_found(self, origin: bytes, clock: int) -> int:
        """Found an empty store. From here on, ``index`` is the revision."""
        self.index = clock
        return self.do_set_version(7)

    def do_set_version(self, version: int) -> int:
        if version < self.version:
            raise Refused(Status.INVALID, self.version)
        self.version = version
        return version


__all__ = ["RWLOCK_CAPACITY", "Model", "Operation", "encode"]
