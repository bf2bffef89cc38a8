"""Client sessions against the real store over an unreliable network, in thousands of random steps.

Messages are lost, duplicated, reordered, refused, or applied without an answer. Leaders change, and the store's limits
are small. In the end every result that a caller got must agree with the content of the store.
"""

from __future__ import annotations

import random
from typing import Any

import pytest

from quorate.engine._engine import ClientSession
from quorate.errors import (
    AccessDenied,
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    NotHappened,
    SessionLost,
    Unsupported,
)
from quorate.store import Store, commands
from quorate.store.views import Limit, Result, ResultFlag, SessionEnd, Status

rig = pytest.importorskip("quorate.testing._session_rig", reason="not in release builds; `nox -s sanitize` runs this")
Came, SessionRig = rig.Came, rig.SessionRig

PROVEN = {"no_leader", "not_leader", "overloaded", "transferring", "disk_full", "stalled", "replaced", "refused"}
FINAL = ("denied", "malformed", "rejected")
PROPOSE, RENEW = 1, 6
SECOND = 1_000_000


class World:
    """A store behind an unreliable network."""

    def __init__(self, seed: int, limits: dict[Limit, int] | None = None) -> None:
        self.random = random.Random(seed)
        self.rig = SessionRig(seed=seed)
        self.store = Store()
        self.in_flight: list[tuple[int, int, bytes]] = []  # sent and not answered
        self.delayed: list[bytes] = []  # reported as unknown, but may still be applied
        self.short_results = 0
        self.refusals = sorted(PROVEN - {"disk_full"} if seed % 2 else PROVEN)
        self.refusal = FINAL[
            seed % 3
        ]  # of a command with the value b"forbidden", which a lost request may have escaped
        if limits:
            self.apply(commands.set_limits(limits))

    def apply(self, command: bytes) -> Result:
        index = self.store.applied_index + 1
        return self.store.apply(index, 1, command)

    def renewals(self, body: bytes) -> bytes:
        sessions = [int.from_bytes(body[at : at + 8], "little") for at in range(2, len(body), 8)]
        assert len(sessions) == int.from_bytes(body[:2], "little")
        return bytes(0 if self.store.reader.session(session) is not None else 1 for session in sessions)

    def run(self, room: int = 1_000_000) -> None:
        self.in_flight += self.rig.run(room)

    def deliver(self, key: int, kind: int, body: bytes) -> None:
        """Apply a request and answer it, as if nothing went wrong."""
        if kind == RENEW:
            self.rig.answer(key, "done", self.renewals(body))
            return
        if b"forbidden" in body:
            self.rig.answer(key, self.refusal)
            return
        result = self.apply(body)
        self.short_results += ResultFlag.SHORT in result.flags
        self.rig.answer(key, "done", encoded(result))

    def heal(self, rounds: int = 10_000) -> None:
        """Deliver everything in order until nothing more is sent."""
        for body in self.delayed:
            self.apply(body)
        self.delayed.clear()
        self.rig.connected(True)
        for _ in range(rounds):
            self.run()
            if not self.in_flight:
                due = self.rig.deadline
                if self.rig.figures["queued"] == 0 or due > self.rig.now + SECOND:
                    return
                self.rig.now = max(self.rig.now, due)
                continue
            for message in self.in_flight:
                self.deliver(*message)
            self.in_flight.clear()
            self.rig.now += 100
        raise AssertionError("the sessions still send requests")

    def disturb(self) -> None:
        """Let one random thing happen to a message in flight."""
        place = 0 if self.random.random() < 0.7 else self.random.randrange(len(self.in_flight))
        key, kind, body = self.in_flight.pop(place)
        chance = self.random.random()
        if chance < 0.55:
            self.deliver(key, kind, body)
        elif chance < 0.70:
            self.rig.answer(key, self.random.choice(self.refusals))
        elif chance < 0.80:  # the request or its answer is lost, or the request arrives later
            if kind == PROPOSE and self.random.random() < 0.5:
                self.apply(body)
            elif kind == PROPOSE and self.random.random() < 0.5:
                self.delayed.append(body)
            self.rig.answer(key, self.random.choice(["connection_lost", "expired", "stopped_after"]))
        elif chance < 0.90 and kind == PROPOSE and b"forbidden" not in body:  # duplicated
            self.apply(body)
            self.deliver(key, kind, body)
        else:  # slow
            self.in_flight.append((key, kind, body))


def encoded(result: Result) -> bytes:
    return (
        bytes([result.status, result.flags])
        + result.revision.to_bytes(8, "little")
        + result.number.to_bytes(8, "little")
        + result.body
    )


def opened(world: World, ttl: float = 60.0) -> ClientSession:
    client_session = world.rig.client_session(ttl, 1000.0)
    world.rig.connected(True)
    world.run()
    for message in world.in_flight:
        world.deliver(*message)
    world.in_flight.clear()
    world.run()
    assert client_session.state == "open"
    assert client_session.opening.wait(0.0)[0] == client_session.session
    return client_session


def outcome_of(pending: Any) -> Any:
    """Return the result, or the exception."""
    assert pending.done, "the command was never answered"
    try:
        return Result.decode(pending.wait(0.0)[1])
    except Exception as error:
        return error


def check(world: World, submitted: list[tuple[str, Any]]) -> dict[str, int]:
    """Compare the callers' results with the store: each command was applied once and in order, or not at all."""
    totals = {"applied": 0, "not": 0, "unknown": 0}
    before = 0
    reader = world.store.reader
    for key, outcome in submitted:
        row = reader.get(key)
        if row is not None:
            assert row.version == 1, f"{key} was applied twice"
            assert row.mod_revision > before, f"{key} was applied out of order"
            before = row.mod_revision
        if isinstance(outcome, Result):
            assert row is not None, f"{key} was acknowledged but is missing: {outcome}"
            assert outcome.status is Status.OK
            assert outcome.revision == row.mod_revision, f"{key} got the result of another command"
            totals["applied"] += 1
        else:
            cause = outcome.outcome if isinstance(outcome, SessionLost) else outcome
            came = cause.outcome if isinstance(cause, Came) else None
            is_forbidden = key.startswith("k") and key.endswith("7")
            is_refused = isinstance(cause, (AccessDenied, Unsupported)) or came == "rejected"
            if isinstance(cause, NotHappened) or came in PROVEN or (is_forbidden and is_refused):
                assert row is None, f"{key} was reported as not applied ({outcome!r}) but exists"
                totals["not"] += 1
            else:
                assert (
                    isinstance(cause, Indeterminate)
                    or came == "expired"
                    or ((is_forbidden or "disk_full" in world.refusals) and came == "connection_lost")
                ), outcome
                totals["unknown"] += 1
    return totals


def run_steps(seed: int, steps: int) -> dict[str, int]:
    """Run a session under random faults."""
    rng = random.Random(seed)
    limits = {Limit.SESSION_RESULTS: rng.choice([1, 2, 7, 4096])} if rng.random() < 0.7 else {}
    world = World(seed, limits)
    if seed % 4 >= 2:  # from this version on, the store holds a session back, and the client sends reads together
        world.apply(commands.set_version(7))
    client_session = opened(world)
    submitted: list[tuple[str, Any]] = []
    batches: list[tuple[list[str], Any]] = []
    ended = False
    for step in range(steps):
        chance = rng.random()
        if chance < 0.25:
            timeout = rng.choice([0.001, 0.05, 1000.0])
            key = f"k{step}"
            if rng.random() < 0.2:
                # A replayed result must contain the values that were read too.
                reads = [commands.do_get(f"big{rng.randrange(3)}") for _ in range(rng.randrange(3))]
                body = commands.transaction([], [commands.do_put(key, b"x"), *reads])
            else:
                body = commands.put(key, b"forbidden" if key.endswith("7") else b"x")
            submitted.append((key, world.rig.submit(client_session, body, timeout)))
            if step % 5 == 0:  # a full disk refuses the commands before it
                world.rig.submit(client_session, commands.delete("nothing"), timeout)
        elif chance < 0.28:
            keys = [f"m{step}/{number}" for number in range(rng.randrange(20))]
            pending = world.rig.submit_many(
                client_session, [commands.put(key, b"x") for key in keys], rng.choice([0.01, 1000.0])
            )
            submitted += [(key, None) for key in keys]
            batches.append((keys, pending))
        elif chance < 0.45:
            world.run(rng.choice([0, 1, 3, 100]))
        elif chance < 0.88 and world.in_flight:
            world.disturb()
        elif chance < 0.90 and world.delayed:
            world.apply(world.delayed.pop(rng.randrange(len(world.delayed))))
        elif chance < 0.92:
            world.rig.connected(rng.random() < 0.7)
        elif chance < 0.98:
            world.rig.now += rng.choice([10, 1000, 60_000])
        elif chance < 0.982 and not ended and rng.random() < 0.3:
            world.apply(commands.session_end(client_session.session, SessionEnd.FORCED))
            ended = True
        if step == 10:
            for number in range(3):
                world.apply(commands.put(f"big{number}", bytes(20_000)))
    world.heal()
    if not ended:
        assert client_session.state == "open", client_session
    answers: dict[str, Any] = {}
    for keys, pending in batches:
        assert pending.done
        for key, result in zip(keys, pending.wait(0.0), strict=True):
            answers[key] = Result.decode(result) if isinstance(result, bytes) else result
    totals = check(
        world, [(key, answers[key] if key in answers else outcome_of(outcome)) for key, outcome in submitted]
    )
    assert world.short_results == 0, "a result was not retained, although the session waits for room"
    assert world.rig.figures["queued"] == 0
    view = world.store.reader.session(client_session.session)
    assert (view is None) == ended
    return totals


def run_seed(seed: int, steps: int) -> dict[str, int]:
    try:
        return run_steps(seed, steps)
    except BaseException:
        print(f"wandering({seed}, {steps})")
        raise


def test_results_agree_with_the_store() -> None:
    totals = {"applied": 0, "not": 0, "unknown": 0}
    for seed in range(60):
        for outcome, count in run_seed(seed, 400).items():
            totals[outcome] += count
    # The test would prove little if one of these outcomes never occurred.
    assert all(totals.values()), totals


@pytest.mark.slow
def test_results_agree_with_the_store_in_long_runs() -> None:
    for seed in range(1000, 1600):
        run_seed(seed, 1500)


def test_request_window_adapts_to_the_results_that_the_cluster_retains() -> None:
    world = World(1, {Limit.SESSION_RESULTS: 5})
    client_session = opened(world)
    pending = [world.rig.submit(client_session, commands.increment("n"), 1000.0) for _ in range(50)]
    world.heal()
    assert [outcome_of(reply).number for reply in pending] == list(range(1, 51))
    # The session has learned the limit: at most five commands are in flight now.
    for _ in range(50):
        world.rig.submit(client_session, commands.increment("n"), 1000.0)
    world.run()
    assert len(world.in_flight) == 5


def test_commands_that_read_wait_for_room_in_the_session() -> None:
    world = World(1)
    client_session = opened(world)
    world.apply(commands.put("big", bytes(30_000)))
    reading = commands.transaction([], [commands.do_get("big"), commands.do_put("k", b"")])
    pending = [world.rig.submit(client_session, reading, 1000.0) for _ in range(3)]
    world.run()
    assert len(world.in_flight) == 1
    # Its answer is lost. The next answer comes from the retained result and is complete.
    (key, _, body) = world.in_flight.pop()
    first = world.apply(body)
    world.rig.answer(key, "connection_lost")
    world.heal()
    result = outcome_of(pending[0])
    assert (result.revision, result.body) == (first.revision, first.body)
    assert result.replayed
    assert world.short_results == 0


def test_commands_after_a_lost_one_are_sent_again() -> None:
    world = World(1)
    client_session = opened(world)
    pending = [world.rig.submit(client_session, commands.increment("n"), 1000.0) for _ in range(6)]
    world.run()
    # The third command is lost, and the session does not know it yet.
    lost = world.in_flight.pop(2)
    for message in world.in_flight:
        world.deliver(*message)
    world.in_flight.clear()
    assert [reply.done for reply in pending] == [True, True, False, False, False, False]
    world.run()
    assert len(world.in_flight) == 4
    world.heal()
    assert [outcome_of(reply).number for reply in pending] == [1, 2, 3, 4, 5, 6]
    # A late answer to the lost message has no effect.
    world.rig.answer(lost[0], "connection_lost")
    world.run()
    assert world.in_flight == []


def test_timeout_before_sending_is_not_happened_and_later_is_unknown() -> None:
    world = World(1)
    client_session = opened(world)
    sent = world.rig.submit(client_session, commands.put("sent", b""), 0.01)
    world.run()
    world.rig.connected(False)
    waits = world.rig.submit(client_session, commands.put("waits", b""), 0.01)
    world.rig.now += 20_000
    world.run()
    assert outcome_of(sent).outcome == "expired"
    assert outcome_of(waits).outcome == "no_leader"
    world.heal()
    assert world.store.reader.get("sent") is not None, "only the same command can use up its number"
    assert world.store.reader.get("waits") is None


def test_number_of_a_refused_command_is_filled_so_that_later_commands_run() -> None:
    world = World(1)
    client_session = opened(world)
    first = world.rig.submit(client_session, commands.put("first", b""), 0.01)
    second = world.rig.submit(client_session, commands.put("second", b""), 1000.0)
    world.run()
    for key, _, _ in world.in_flight:
        world.rig.answer(key, "no_leader")
    world.in_flight.clear()
    world.rig.connected(False)
    world.rig.now += 20_000
    world.run()
    assert outcome_of(first).outcome == "no_leader"
    assert not second.done
    world.heal()
    assert outcome_of(second).status is Status.OK
    assert world.store.reader.get("first") is None
    assert world.store.reader.session(client_session.session).applied == 2  # type: ignore[union-attr]


def test_lost_session_reports_the_outcome_of_each_command() -> None:
    world = World(1)
    client_session = opened(world)
    done, unsure, after = [
        world.rig.submit(client_session, commands.put(key, b""), 1000.0) for key in ("done", "unsure", "after")
    ]
    world.run()
    world.deliver(*world.in_flight.pop(0))
    world.rig.answer(world.in_flight.pop(0)[0], "connection_lost")
    world.apply(commands.session_end(client_session.session, SessionEnd.EXPIRED))
    never = world.rig.submit(client_session, commands.put("never", b""), 1000.0)
    world.deliver(*world.in_flight.pop(0))
    assert outcome_of(done).status is Status.OK
    outcomes = [outcome_of(reply) for reply in (unsure, after, never)]
    assert all(isinstance(outcome, SessionLost) for outcome in outcomes)
    assert [type(outcome.outcome) for outcome in outcomes] == [Indeterminate, NotHappened, NotHappened]
    assert (
        client_session.state,
        client_session.session > 0,
        world.rig.deadline_of(client_session),
        client_session.held(),
    ) == ("lost", True, 0, False)
    late = world.rig.submit(client_session, commands.put("late", b""), 1000.0)
    assert isinstance(outcome_of(late).outcome, NotHappened)
    world.run()
    assert world.rig.figures["open"] == 0


def test_unknown_outcome_stays_unknown_when_the_session_is_lost() -> None:
    world = World(1)
    client_session = opened(world)
    unsure, after = [world.rig.submit(client_session, commands.put(key, b""), 1000.0) for key in ("unsure", "after")]
    world.run()
    (key, _, body) = world.in_flight.pop(0)
    world.apply(body)
    world.rig.answer(key, "connection_lost")
    world.apply(commands.session_end(client_session.session, SessionEnd.EXPIRED))
    world.run()
    world.rig.now += 200_000
    world.run()
    again = [message for message in world.in_flight if message[2][16] == 1]
    world.deliver(*again[-1])
    outcomes = [outcome_of(reply) for reply in (unsure, after)]
    assert [type(outcome.outcome) for outcome in outcomes] == [Indeterminate, Indeterminate]
    assert world.store.reader.get("unsure") is not None


def test_new_leader_gets_unanswered_commands_at_once() -> None:
    world = World(1)
    client_session = opened(world)
    pending = [world.rig.submit(client_session, commands.increment("n"), 1000.0) for _ in range(3)]
    world.run()
    lost = [key for key, _, _ in world.in_flight]
    world.in_flight.clear()
    world.rig.connected(False)
    world.run()
    assert world.in_flight == []
    world.rig.connected(True)
    world.run()
    assert [body[16] for _, _, body in world.in_flight] == [1, 2, 3]
    world.heal()
    assert [outcome_of(reply).number for reply in pending] == [1, 2, 3]
    for key in lost:
        world.rig.answer(key, "connection_lost")


def test_sent_commands_are_not_modified() -> None:
    world = World(1)
    client_session = opened(world)
    for _ in range(3):
        world.rig.submit(client_session, commands.increment("n"), 1000.0)
    world.run()
    before = list(world.in_flight)
    world.deliver(*world.in_flight.pop(0))  # so that the commands that are sent again carry another mark
    world.rig.connected(True)
    world.run()
    again = world.in_flight[2:]
    assert [body[16] for _, _, body in again] == [2, 3]
    assert [body[4] for _, _, body in again] == [1, 2]
    for key, _, body in before[1:]:
        assert world.rig.body(key) == body
    world.heal()


def test_local_deadline_counts_from_the_time_before_the_renewal_was_sent() -> None:
    world = World(1)
    begin = world.rig.now
    client_session = world.rig.client_session(9.0, 1000.0, margin=1.0)
    world.rig.connected(True)
    world.run()
    world.rig.now += 2 * SECOND  # the opening takes a while
    world.deliver(*world.in_flight.pop())
    world.run()
    assert world.rig.deadline_of(client_session) == begin + 8 * SECOND
    world.rig.now = begin + 3 * SECOND
    world.run()
    ((key, kind, body),) = world.in_flight
    assert (kind, int.from_bytes(body[2:10], "little")) == (RENEW, client_session.session)
    world.rig.now += SECOND
    world.in_flight.clear()
    world.rig.answer(key, "done", bytes(1))
    assert world.rig.deadline_of(client_session) == begin + 11 * SECOND
    # No further renewal is acknowledged: the client loses the session just before the cluster could end it.
    pending = world.rig.submit(client_session, commands.put("k", b""), 1000.0)
    world.run()
    while world.rig.now < begin + 11 * SECOND - 1000:
        world.rig.now = min(world.rig.deadline, begin + 11 * SECOND - 1000)
        world.run()
        for key, kind, _ in world.in_flight:
            if kind == RENEW:
                world.rig.answer(key, "no_leader")
        world.in_flight = [message for message in world.in_flight if message[1] != RENEW]
    assert client_session.state == "open"
    world.rig.now = begin + 11 * SECOND
    world.run()
    assert (client_session.state, client_session.loss) == ("lost", "no renewal was acknowledged in time")
    assert isinstance(outcome_of(pending).outcome, Indeterminate)


def test_one_renewal_covers_all_sessions_and_reveals_a_lost_one() -> None:
    world = World(1)
    world.rig.connected(True)
    client_sessions = [world.rig.client_session(9.0, 1000.0) for _ in range(2000)]
    world.heal()
    world.run()
    assert all(client_session.state == "open" for client_session in client_sessions)
    world.apply(commands.session_end(client_sessions[7].session, SessionEnd.EXPIRED))
    world.rig.now += 3 * SECOND + 100_000
    world.run()
    assert [kind for _, kind, _ in world.in_flight] == [RENEW]
    world.deliver(*world.in_flight.pop())
    assert [client_session for client_session in client_sessions if client_session.state == "lost"] == [
        client_sessions[7]
    ]


def test_session_that_took_too_long_to_open_is_opened_anew() -> None:
    world = World(1)
    client_session = world.rig.client_session(2.0, 1000.0)
    world.rig.connected(True)
    world.run()
    (key, _, body) = world.in_flight.pop()
    result = world.apply(body)
    world.rig.now += 2 * SECOND
    world.rig.answer(key, "done", encoded(result))
    world.heal()
    world.run()
    assert client_session.state == "open"
    assert client_session.session != result.number


def test_repeated_opening_finds_the_same_session() -> None:
    world = World(1)
    client_session = world.rig.client_session(10.0, 1000.0)
    world.rig.connected(True)
    world.run()
    (key, _, body) = world.in_flight.pop()
    result = world.apply(body)
    world.rig.answer(key, "connection_lost")
    world.rig.now += 200_000
    world.run()
    world.heal()
    world.run()
    assert (client_session.state, client_session.session) == ("open", result.number)
    assert world.store.figures()["sessions"] == 1


def test_refused_opening_reports_the_limit() -> None:
    world = World(1)
    client_session = world.rig.client_session(0.1, 1000.0)
    waits = world.rig.submit(client_session, commands.put("k", b""), 1000.0)
    world.heal()
    world.run()
    _, result = client_session.opening.wait(0.0)
    decoded = Result.decode(result)
    assert (decoded.status, decoded.number) == (Status.LIMIT, Limit.SESSION_TTL_MIN_MS)
    assert (client_session.state, client_session.loss) == ("lost", "the cluster did not open the session")
    assert isinstance(outcome_of(waits).outcome, NotHappened)


def test_closing_waits_for_pending_commands_and_is_repeated_until_acknowledged() -> None:
    world = World(1)
    client_session = opened(world)
    pending = world.rig.submit(client_session, commands.put("k", b""), 1000.0)
    end = world.rig.close(client_session, 1000.0)
    assert client_session.close(1.0) is end
    world.run()
    assert len(world.in_flight) == 1
    world.deliver(*world.in_flight.pop())
    world.run()
    ((key, _, body),) = world.in_flight
    world.in_flight.clear()
    world.apply(body)
    world.rig.answer(key, "connection_lost")
    assert not end.done
    world.rig.now += 200_000
    world.heal()
    world.run()
    world.heal()
    assert outcome_of(pending).status is Status.OK
    assert end.done
    end.wait(0.0)
    assert (client_session.state, client_session.held()) == ("closed", False)
    assert isinstance(outcome_of(world.rig.submit(client_session, commands.put("k", b""), 1.0)).outcome, NotHappened)
    assert world.store.figures()["sessions"] == 0
    world.run()
    assert world.rig.figures["open"] == 0


def test_dropped_client_session_ends_its_session() -> None:
    world = World(1)
    client_session = opened(world)
    pending = world.rig.submit(client_session, commands.put("k", b""), 1000.0)
    del client_session
    world.rig.collect()
    for _ in range(4):
        world.heal()
        world.run()
    assert outcome_of(pending).status is Status.OK
    assert world.store.figures()["sessions"] == 0
    assert world.rig.figures["open"] == 0


def test_restored_older_state_loses_the_client_session() -> None:
    world = World(1)
    client_session = opened(world)
    chunks = []
    snapshot = world.store.snapshot()
    while chunk := snapshot.read():
        chunks.append(chunk)
    for _ in range(3):
        world.rig.submit(client_session, commands.increment("n"), 1000.0)
    world.heal()
    world.store = Store.restore(chunks)
    pending = world.rig.submit(client_session, commands.increment("n"), 1000.0)
    world.run()
    world.deliver(*world.in_flight.pop())
    assert isinstance(outcome_of(pending), SessionLost)
    assert client_session.loss == "the cluster went back to an older state, as after a restore from a backup"


def test_stopped_engine_reports_the_outcome_of_each_command() -> None:
    world = World(1)
    client_session = opened(world)
    sent = world.rig.submit(client_session, commands.put("sent", b""), 1000.0)
    world.run()
    waits = world.rig.submit(client_session, commands.put("waits", b""), 1000.0)
    end = world.rig.close(client_session, 1000.0)
    world.rig.stop()
    assert (outcome_of(sent).outcome, outcome_of(waits).outcome) == ("stopped_after", "stopped_before")
    assert outcome_of(end).outcome == "stopped_after"
    assert client_session.state == "lost"
    assert outcome_of(world.rig.submit(client_session, commands.put("late", b""), 1000.0)).outcome == "stopped_before"
    assert world.rig.client_session(1.0, 1.0).state == "lost"


def test_invalid_commands_are_refused_at_once() -> None:
    world = World(1)
    client_session = opened(world)
    for wrong in (b"", bytes(24), commands.put("k", b"")[:-1], commands.session_end(1, SessionEnd.GOODBYE)):
        with pytest.raises(InvalidArgument):
            client_session.submit(wrong, 1.0)
        with pytest.raises(InvalidArgument):
            client_session.submit_many([commands.put("k", b""), wrong], 1.0)
    with pytest.raises(LimitExceeded):
        client_session.submit_many([b""] * 65_537, 1.0)
    with pytest.raises(InvalidArgument):
        client_session.submit_many(["text"], 1.0)  # type: ignore[list-item]
    with pytest.raises(InvalidArgument):
        world.rig.client_session(0.0, 1.0)
    with pytest.raises(InvalidArgument):
        world.rig.client_session(1.0, 1.0, margin=1.0)
    with pytest.raises(TypeError):
        ClientSession()
    assert world.rig.submit_many(client_session, [], 1.0).wait(0.0) == []


def test_events_are_stored_after_the_first_read() -> None:
    world = World(1)
    assert world.rig.events() == []
    client_session = opened(world)
    world.rig.close(client_session, 1000.0)
    for _ in range(3):
        world.heal()
        world.run()
    assert world.rig.events() == [("session", client_session.id, state) for state in ("open", "closing", "closed")]
    for _ in range(5000):
        world.rig.client_session(0.1, 1000.0)
    world.heal()
    world.run()
    events = world.rig.events()
    assert events[0] == ("overflow",)
    assert len(events) == 1 + 4096


def test_limit_ends_a_session_and_its_renewals() -> None:
    world = World(1)
    client_session, other = opened(world, 9.0), opened(world, 9.0)
    begin = world.rig.now
    world.rig.limit(client_session, 20.0)
    assert world.rig.deadline_of(client_session) == world.rig.deadline_of(other) < begin + 20 * SECOND
    renewed = 0
    while client_session.state == "open":
        assert world.rig.now < begin + 20 * SECOND, "the session was not lost in time"
        world.rig.now = world.rig.deadline
        world.run()
        for key, kind, body in world.in_flight:
            sessions = [int.from_bytes(body[at : at + 8], "little") for at in range(2, len(body), 8)]
            if client_session.session in sessions:
                renewed = world.rig.now
            world.deliver(key, kind, body)
        world.in_flight.clear()
        assert world.rig.deadline_of(client_session) <= begin + 20 * SECOND
    assert (client_session.loss, world.rig.now) == ("the time limit set by its holder was reached", begin + 20 * SECOND)
    assert begin + 11 * SECOND < renewed < begin + 15 * SECOND, "the cluster ends the session soon after the limit"
    assert other.state == "open"
    assert world.rig.deadline_of(other) > world.rig.now
    assert isinstance(outcome_of(world.rig.submit(client_session, commands.put("k", b""), 1.0)), SessionLost)


def test_limit_can_be_extended_and_removed_until_it_is_reached() -> None:
    world = World(1)
    client_session = opened(world, 9.0)

    def pass_time(seconds: int) -> None:
        end = world.rig.now + seconds * SECOND
        while world.rig.deadline < end:
            world.rig.now = max(world.rig.now, world.rig.deadline)
            world.run()
            for message in world.in_flight:
                world.deliver(*message)
            world.in_flight.clear()
        world.rig.now = end
        world.run()

    world.rig.limit(client_session, 5.0)  # the deadline is later than this limit already, so nothing is renewed
    pass_time(4)
    world.rig.limit(client_session, 30.0)
    pass_time(20)
    assert client_session.state == "open"
    world.rig.limit(client_session, -1.0)
    pass_time(60)
    assert client_session.state == "open"
    world.rig.limit(client_session, 0.0)
    assert world.rig.deadline_of(client_session) == world.rig.now
    world.run()
    world.rig.now += 1000
    world.run()
    assert client_session.state == "lost"
    world.rig.limit(client_session, -1.0)
    assert world.rig.deadline_of(client_session) == 0


def test_limit_that_is_set_before_the_session_opens_applies() -> None:
    world = World(1)
    client_session = world.rig.client_session(9.0, 1000.0)
    world.rig.limit(client_session, 2.0)
    begin = world.rig.now
    world.rig.connected(True)
    world.run()
    world.deliver(*world.in_flight.pop())
    world.run()
    assert world.rig.deadline_of(client_session) == begin + 2 * SECOND
    world.rig.now = begin + 2 * SECOND
    world.run()
    assert (client_session.state, client_session.loss) == ("lost", "the time limit set by its holder was reached")
    for wrong in (-1.0, 1e9, float("nan")):
        with pytest.raises(InvalidArgument):
            client_session.limit(wrong)


@pytest.mark.parametrize(("earlier", "error"), [("no_leader", Unsupported), ("connection_lost", Came)])
def test_command_that_a_node_cannot_read_does_not_hold_up_the_session(earlier: str, error: type[Exception]) -> None:
    world = World(1)
    client_session = opened(world)
    too_new = world.rig.submit(client_session, commands.put("k", "", ttl_ms=1), 1000.0)
    for outcome in (earlier, "malformed"):
        while not world.in_flight:
            world.rig.now += 1000
            world.run()
        world.rig.answer(world.in_flight.pop()[0], outcome)
    following = world.rig.submit(client_session, commands.put("next", ""), 1000.0)
    world.heal()
    with pytest.raises(error, match="connection_lost" if error is Came else "older version"):
        too_new.wait(0.0)
    assert outcome_of(following).status is Status.OK


def test_commands_that_a_full_disk_refused_leave_no_entries() -> None:
    world = World(1)
    client_session = opened(world)
    puts = [world.rig.submit(client_session, commands.put(f"k{n}", ""), 0.5 * n) for n in range(1, 9)]
    sent = set()
    while not puts[-1].done:
        world.rig.now += 50_000
        world.run()
        while world.in_flight:
            key, _, body = world.in_flight.pop(0)
            sent.add(body[1])
            world.rig.answer(key, "disk_full")
    assert {outcome_of(put).outcome for put in puts} == {"disk_full"}
    assert sent == {commands.put("k", "")[1]}, "empty transactions would use up the reserve"
    following = world.rig.submit(client_session, commands.put("next", ""), 1000.0)
    world.heal()
    assert outcome_of(following).status is Status.OK
