"""The compiled store against the model in plain Python, in random histories with snapshots."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from effort import effort
from quorate.store import Store, commands
from quorate.store._store import decode_parts
from quorate.store.views import RWLOCK_CAPACITY, Limit, PermitKind, Status
from store.store_model import Model, Operation, encode

KEYS = st.sampled_from(
    [b"a", b"a/1", b"a/2", b"a/\x00", b"a/longer/path/1", b"a/longer/path/2", b"b", b"\xff", b"n1", b"n2"]
)
VALUES = st.sampled_from(
    [b"", b"0", b"7", b"-12", b"x", b"9223372036854775807", b"-9223372036854775808", b"v" * 40, b"w" * 80]
)
PREFIXES = st.sampled_from([b"a", b"a/", b"a/longer/path/", b"n", b"b", b"c"])
ROUTES = st.lists(st.tuples(PREFIXES, PREFIXES, st.just(b"") | KEYS), min_size=1, max_size=3)
NAMES = st.sampled_from([b"lock", b"pool", b"rw", b"lock", b"pool", b"rw", b"lock2", b"chief"])
INCREMENTS = st.sampled_from([1, -1, 100, 2**63 - 1, -(2**63)])
SMALL_LIMITS = {
    Limit.KEYS: 8,
    Limit.VALUE_BYTES: 60,
    Limit.KEY_BYTES: 15,
    Limit.DELETE_RANGE_KEYS: 3,
    Limit.TRANSACTION_OPERATIONS: 3,
    Limit.SESSIONS: 4,
    Limit.SESSION_KEYS: 3,
    Limit.SESSION_RESULTS: 3,
    Limit.SESSION_PERMITS: 4,
    Limit.PERMITS: 4,
    Limit.PERMIT_WAITERS: 3,
    Limit.IDLE_PERMITS: 1,
}
SMALL_LIMITS_OF_CLIENTS = {Limit.CLIENT_SESSIONS: 2, Limit.CLIENT_PERMITS: 3, Limit.CLIENT_BYTES: 150}


class StoreAgainstModel(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.store = Store()
        self.model = Model(self.store.limits)
        self.log: list[bytes] = []
        self.watch = self.store.watch(after=0, permits=True)
        self.watched: list[Any] = []
        self.watched_from = 0
        self.cohorts = {(1, 1)}  # all that ever existed, and one that never does

    def apply(self, operation: Operation) -> Any:
        command = encode(operation)
        assert commands.validate(command, known_version=7 if operation[0] == "found" else 1) is None
        self.log.append(command)
        if operation[0] == "session_end":
            # The model's envelope also has a `session`, so the argument needs another name there.
            arguments = dict(operation[1])
            operation = "session_end", {"session_": arguments["session"], "reason": arguments["reason"]}
        expected = self.model.apply(operation)
        result = self.store.apply(len(self.log), 1, command)
        assert (result.status, result.flags, result.revision, result.number) == expected, operation
        if self.model.moves:
            assert [part for _, part in decode_parts(result.body)][-len(self.model.moves) :] == self.model.moves
        self.cohorts |= {row.cohort for row in self.model.keys.values() if row.ttl_ms}
        return result

    @initialize(small=st.booleans(), sessions=st.integers(1, 4), version=st.sampled_from([None, 1, 2, 3, 4, 5, 6, 7]))
    def begin(self, small: bool, sessions: int, version: int | None) -> None:
        if version is None:
            self.apply(("found", {"origin": b"o" * 16, "clock": 1_800_000_000_000_000}))
            self.watch = self.store.watch(after=0, permits=True)
        else:
            self.apply(("set_version", {"version": version}))
        if small:
            self.apply(("set_limits", {"limits": SMALL_LIMITS}))
            self.apply(("set_limits", {"limits": SMALL_LIMITS_OF_CLIENTS}))
        for nonce in range(1, sessions + 1):
            self.session_open(nonce, 10_000, b"one@x" if nonce % 2 else b"two@y")

    @rule(version=st.sampled_from([1, 2, 3, 5, 6, 7]), small=st.booleans())
    def set_version(self, version: int, small: bool) -> None:
        self.apply(("set_version", {"version": version}))
        if small:
            self.apply(("set_limits", {"limits": SMALL_LIMITS_OF_CLIENTS}))

    def some_session(self, data: st.DataObject) -> int:
        """Return an open session, or rarely an unknown one."""
        known = list(self.model.sessions)
        return data.draw(st.sampled_from(known * 7 + [999_999]))

    def envelope(self, data: st.DataObject, *, needs_session: bool = False) -> dict[str, Any]:
        """Return a session and often a number: mostly the next one, sometimes a repeated or an invalid one."""
        if not needs_session and data.draw(st.integers(0, 2)) == 0:
            return {}
        session = self.some_session(data)
        session_row = self.model.sessions.get(session)
        if data.draw(st.integers(0, 3)) == 0:
            return {"session": session}
        applied, mark = (session_row.applied, session_row.mark) if session_row else (0, 0)
        number = max(1, applied + data.draw(st.sampled_from([1, 1, 1, 1, 1, 1, 1, 1, 0, -1, -2, 2])))
        mark = max(0, min(number - 1, data.draw(st.sampled_from([mark, mark, applied, applied - 1, number - 1]))))
        return {"session": session, "number": number, "mark": mark}

    def fence(self, data: st.DataObject) -> dict[str, Any]:
        if data.draw(st.integers(0, 4)):
            return {}
        name = data.draw(NAMES)
        tokens = [place.token for place in self.model.permits[name].holders] if name in self.model.permits else []
        return {"fence": (name, data.draw(st.sampled_from([*tokens, 1])))}

    def lifetime(self, data: st.DataObject, owned: bool) -> dict[str, Any]:
        """Return what ends a key: its session, a time to live, or nothing. Earlier versions refuse a time to live."""
        choices = [0, 1, 10**12] if self.model.version >= 5 else [0] * 7 + [1]
        return {"owned": True} if owned else {"ttl_ms": data.draw(st.sampled_from(choices))}

    @rule(data=st.data())
    def expire_keys(self, data: st.DataObject) -> None:
        cohorts = st.lists(st.sampled_from(sorted(self.cohorts, reverse=True)), min_size=1, max_size=3)
        self.apply(("expire_keys", {"cohorts": data.draw(cohorts)}))

    @rule(data=st.data(), key=KEYS, value=VALUES)
    def put(self, data: st.DataObject, key: bytes, value: bytes) -> None:
        envelope = self.envelope(data)
        owned = bool(envelope) and data.draw(st.booleans())
        self.apply(("put", {"key": key, "value": value, **self.lifetime(data, owned), **envelope, **self.fence(data)}))

    @rule(data=st.data(), key=KEYS)
    def delete(self, data: st.DataObject, key: bytes) -> None:
        self.apply(("delete", {"key": key, **self.envelope(data), **self.fence(data)}))

    @rule(data=st.data(), start=KEYS, end=st.one_of(st.just(b""), KEYS), limit=st.integers(0, 4))
    def delete_range(self, data: st.DataObject, start: bytes, end: bytes, limit: int) -> None:
        self.apply(("delete_range", {"start": start, "end": end, "limit": limit, **self.envelope(data)}))

    @rule(data=st.data(), key=KEYS, value=VALUES)
    def compare_and_set(self, data: st.DataObject, key: bytes, value: bytes) -> None:
        mod = self.model.keys[key].mod if key in self.model.keys else 0
        envelope = self.envelope(data)
        owned = bool(envelope) and data.draw(st.booleans())
        fields = {
            "key": key,
            "value": value,
            "mod_revision": data.draw(st.sampled_from([mod, mod, 0, 3])),
            **self.lifetime(data, owned),
        }
        self.apply(("compare_and_set", {**fields, **envelope, **self.fence(data)}))

    @rule(data=st.data(), key=KEYS, by=INCREMENTS)
    def increment(self, data: st.DataObject, key: bytes, by: int) -> None:
        for _ in range(data.draw(st.integers(1, 2))):  # a key that exists keeps its deadline
            envelope = self.envelope(data)
            owned = bool(envelope) and data.draw(st.integers(0, 3)) == 3
            self.apply(("increment", {"key": key, "by": by, **self.lifetime(data, owned), **envelope}))

    def part(self, data: st.DataObject, owned: bool) -> Any:
        key = data.draw(KEYS)
        return data.draw(
            st.sampled_from(
                [
                    ("put", {"key": key, "value": data.draw(VALUES), **self.lifetime(data, owned)}),
                    ("delete", {"key": key}),
                    ("increment", {"key": key, "by": data.draw(INCREMENTS), **self.lifetime(data, owned)}),
                    ("delete_range", {"start": key, "end": key + b"\x00"}),
                    ("get", {"key": key}),
                    ("range", {"start": key, "limit": 3}),
                ]
            )
        )

    @rule(data=st.data())
    def transaction(self, data: st.DataObject) -> None:
        envelope = self.envelope(data)
        compares = []
        targets, relations = ["value", "mod_revision", "version", "session"], ["==", "!=", "<", ">"]
        if self.model.version >= 7 or data.draw(st.integers(0, 7)) == 7:  # earlier versions refuse these
            targets, relations = ["number", "digits", *targets], [*relations, "<=", ">="]
        for _ in range(data.draw(st.integers(0, 2))):
            key, target = (
                data.draw(st.sampled_from([*self.model.keys, b"n1"]) | KEYS),
                data.draw(st.sampled_from(targets)),
            )
            row = self.model.keys.get(key)
            operand: Any = row.mod if row and target == "mod_revision" else data.draw(st.integers(0, 3))
            if target == "value":
                operand = data.draw(VALUES)
            elif target in ("number", "digits"):
                operand = data.draw(st.sampled_from([0, 7, -12]) | INCREMENTS)
            compares.append((key, target, data.draw(st.sampled_from(relations)), operand))
        branches = []
        for _ in range(2):
            parts: list[Any] = []
            for _ in range(data.draw(st.integers(0, 3))):
                part = self.part(data, bool(envelope) and data.draw(st.booleans()))
                touched = part[1].get("key", part[1].get("start"))
                if all(touched != other[1].get("key", other[1].get("start")) for other in parts):
                    parts.append(part)
            branches.append(parts)
        fields = {"compares": compares, "then": branches[0], "otherwise": branches[1]}
        self.apply(("transaction", {**fields, **envelope, **self.fence(data)}))

    @rule(data=st.data(), keys=st.lists(KEYS, unique=True, max_size=2), value=VALUES)
    def move(self, data: st.DataObject, keys: list[bytes], value: bytes) -> None:
        moves = st.fixed_dictionaries({"routes": ROUTES, "limit": st.integers(1, 4), "stamp": VALUES})
        then: list[Any] = [("put", {"key": key, "value": value}) for key in keys]
        then += [("move", fields) for fields in data.draw(st.lists(moves, min_size=1, max_size=2))]
        self.apply(("transaction", {"compares": [], "then": then, "otherwise": [], **self.envelope(data)}))

    @rule(
        nonce=st.integers(1, 8),
        ttl_ms=st.sampled_from([10_000, 10_000, 400, 500, 3_600_000, 3_600_001]),
        label=st.sampled_from([b"one@x", b"one@y", b"one@z", b"two@x", b"three@", b"@x", b"one", b""]),
    )
    def session_open(self, nonce: int, ttl_ms: int, label: bytes) -> None:
        self.apply(("session_open", {"nonce": bytes([nonce]) * 16, "ttl_ms": ttl_ms, "label": label}))

    @rule(data=st.data(), reason=st.integers(1, 4))
    def session_end(self, data: st.DataObject, reason: int) -> None:
        if data.draw(st.integers(0, 2)):  # rarely, so that the store can grow
            return
        session = self.some_session(data)
        self.apply(("session_end", {"session": session, "reason": reason}))

    @rule(
        data=st.data(),
        name=NAMES,
        acquisition=st.integers(1, 4),
        wait=st.sampled_from([True, True, True, False]),
        value=VALUES,
    )
    def acquire(self, data: st.DataObject, name: bytes, acquisition: int, wait: bool, value: bytes) -> None:
        mutex, election = (PermitKind.MUTEX, 1, 1), (PermitKind.ELECTION, 1, 1)
        reader, writer = (PermitKind.RWLOCK, RWLOCK_CAPACITY, 1), (PermitKind.RWLOCK, RWLOCK_CAPACITY, RWLOCK_CAPACITY)
        one, two, other = (PermitKind.SEMAPHORE, 3, 1), (PermitKind.SEMAPHORE, 3, 2), (PermitKind.SEMAPHORE, 4, 3)
        usual = {b"pool": [one, two], b"rw": [reader, reader, writer], b"chief": [election]}.get(name, [mutex])
        kind, capacity, units = data.draw(st.sampled_from(usual * 6 + [mutex, election, reader, writer, one, other]))
        fields = {"name": name, "acquisition": acquisition, "kind": kind, "capacity": capacity, "units": units}
        envelope = self.envelope(data, needs_session=True)
        self.apply(("acquire", {**fields, "wait": wait, "value": value, **envelope}))

    @rule(data=st.data(), name=st.sampled_from([b"pool", b"rw"]), large=st.booleans())
    def join_queue(self, data: st.DataObject, name: bytes, large: bool) -> None:
        """Add an acquisition to a permit with many waiters, so that its queue grows."""
        if not self.model.sessions:
            return
        session = data.draw(st.sampled_from(list(self.model.sessions)))
        kind, capacity = (PermitKind.SEMAPHORE, 3) if name == b"pool" else (PermitKind.RWLOCK, RWLOCK_CAPACITY)
        units = (2 if name == b"pool" else capacity) if large else 1
        fields = {"name": name, "kind": kind, "capacity": capacity, "units": units, "wait": True, "value": b""}
        self.apply(("acquire", {**fields, "session": session, "acquisition": 100 + self.model.index}))

    @rule(data=st.data(), operation=st.sampled_from(["release", "cancel"]))
    def leave_queue(self, data: st.DataObject, operation: str) -> None:
        """Let a random holder or waiter leave."""
        places = [place for permit in self.model.permits.values() for place in permit.queue]
        if places:
            place = data.draw(st.sampled_from(places))
            self.apply((operation, {"session": place.session, "acquisition": place.acquisition}))

    @rule(data=st.data(), operation=st.sampled_from(["release", "cancel"]), acquisition=st.integers(1, 4))
    def give_up(self, data: st.DataObject, operation: str, acquisition: int) -> None:
        self.apply((operation, {"acquisition": acquisition, **self.envelope(data, needs_session=True)}))

    @rule(data=st.data(), acquisition=st.integers(1, 4), value=VALUES)
    def holder_value(self, data: st.DataObject, acquisition: int, value: bytes) -> None:
        envelope = self.envelope(data, needs_session=True)
        self.apply(("holder_value", {"value": value, "acquisition": acquisition, **envelope}))

    @rule(data=st.data(), name=NAMES)
    def force_release(self, data: st.DataObject, name: bytes) -> None:
        tokens = [place.token for place in self.model.permits[name].holders] if name in self.model.permits else []
        token = data.draw(st.sampled_from([0, 1, *tokens]))
        self.apply(("force_release", {"name": name, "reason": b"stuck", "token": token, **self.envelope(data)}))

    @rule(by=st.integers(1, 70_000))
    def restore(self, by: int) -> None:
        """Save and restore the store in chunks of any size. It must continue without a difference."""
        data = b"".join(self.store.snapshot())
        self.store = Store.restore([data[i : i + by] for i in range(0, len(data), by)])
        assert b"".join(self.store.snapshot()) == data
        self.watch = self.store.watch(after=self.model.index, permits=True)
        self.watched = []
        self.watched_from = self.model.index

    @rule(most=st.integers(1, 5))
    def collect(self, most: int) -> None:
        for event in self.watch.collect(most):
            self.watched.append((event.revision, event.kind, event.name, event.session, event.acquisition, event.token))
        expected = [event for event in self.model.events if event[0] > self.watched_from]
        assert self.watched == expected[: len(self.watched)]
        following = expected[len(self.watched)][0] if len(self.watched) < len(expected) else self.model.index + 1
        assert self.watch.revision < following

    @invariant()
    def agrees_with_the_model(self) -> None:
        reader = self.store.reader
        rows, more = reader.range()
        assert not more
        assert reader.count() == len(self.model.keys)
        assert [
            (row.key, row.value, row.create_revision, row.mod_revision, row.version, row.session) for row in rows
        ] == [
            (key, row.value, row.create, row.mod, row.version, row.session)
            for key, row in sorted(self.model.keys.items())
        ]
        assert [(view.id, view.ttl_ms, view.applied, view.mark) for view in reader.sessions()] == [
            (id, session.ttl_ms, session.applied, session.mark) for id, session in sorted(self.model.sessions.items())
        ]
        for name in (b"lock", b"lock2", b"pool", b"rw", b"chief"):
            actual, permit = reader.permit(name), self.model.permits.get(name)
            assert (actual is None) == (permit is None), name
            if actual is None or permit is None:
                continue
            assert (actual.kind, actual.capacity, actual.held, actual.token, actual.reason) == (
                permit.kind, permit.capacity, permit.held, permit.token, permit.reason,
            )  # fmt: skip
            assert [
                (waiter.session, waiter.acquisition, waiter.token, waiter.units, waiter.value)
                for waiter in actual.queue
            ] == [
                (place.session, place.acquisition, place.token, place.units, place.value)
                for place in [*permit.holders, *permit.waiters]
            ]
            for place in permit.queue:
                shown = reader.acquisition(place.session, place.acquisition)
                assert shown is not None
                assert (shown.name, shown.token) == (name, place.token)
        for (session, acquisition), (name, token, reason) in self.model.revoked.items():
            shown = reader.acquisition(session, acquisition)
            assert shown is not None
            assert (shown.state, shown.name, shown.token, shown.reason) == ("revoked", name, token, reason)
        assert self.store.clients() == self.model.clients()
        figures = self.store.figures()
        assert figures["owned"] == sum(row.session != 0 for row in self.model.keys.values())
        assert figures["expiring"] == sum(row.ttl_ms != 0 for row in self.model.keys.values())
        assert figures["acquired"] == sum(len(permit.queue) for permit in self.model.permits.values())
        assert figures["results"] == sum(len(session.results) for session in self.model.sessions.values())
        assert figures["idle"] == sum(permit.idle_since != 0 for permit in self.model.permits.values())

    @invariant()
    def tokens_and_capacity(self) -> None:
        for permit in self.model.permits.values():
            assert permit.held <= permit.capacity
            if permit.capacity == 1:
                assert len(permit.holders) <= 1

    def teardown(self) -> None:
        """A second store that gets the same entries in other batches has the same bytes."""
        other = Store()
        index, step = 1, 1
        while index <= len(self.log):
            batch = self.log[index - 1 : index - 1 + step]
            other.apply_batch(index, 1, batch)
            index += len(batch)
            step = step * 3 % 7 + 1
        assert b"".join(other.snapshot()) == b"".join(self.store.snapshot())


StoreAgainstModel.TestCase.settings = settings(max_examples=effort(60), stateful_step_count=60, deadline=None)
TestStoreAgainstModel = StoreAgainstModel.TestCase


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_store_agrees_with_the_model_in_long_histories() -> None:
    run_state_machine_as_test(  # type: ignore[no-untyped-call]
        StoreAgainstModel, settings=settings(max_examples=500, stateful_step_count=120, deadline=None)
    )


def test_comparison_detects_a_store_that_missed_an_entry() -> None:
    """The comparison with the model can fail."""
    store, model = Store(), Model(Store().limits)
    model.apply(("put", {"key": b"a", "value": b"1"}))
    assert model.apply(("put", {"key": b"a", "value": b"2"}))[0] == Status.OK
    store.apply(1, 1, commands.put(b"a", b"1"))
    row = store.reader.get("a")
    assert row is not None
    assert row.value != model.keys[b"a"].value
