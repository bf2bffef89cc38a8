"""A call that cannot finish in time does not start. `python -m bench overload` has the rates."""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
import time
from unittest.mock import Mock

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, Counter, Gate, rigged, until
from quorate import NoQuorum, Overloaded, RequestTimeout, TooLate, Unreachable
from quorate.app.calling import caller
from quorate.app.core import _core
from quorate.app.core._core import Durations
from quorate.app.core.flood import Flood
from quorate.app.core.records.head import decode_head
from quorate.app.core.records.wire import ADMIN, Call
from quorate.app.runtime import activation, endpoint, host, mailbox, watchdog
from quorate.app.state.store import Address
from quorate.app.values import exceptions


@pytest.fixture(autouse=True)
def _wide_margin(monkeypatch):
    """Refuse so early that the answer reaches its caller on a slow machine too."""
    monkeypatch.setattr(mailbox, "MARGIN_SECONDS", PATIENCE)
    monkeypatch.setattr(mailbox, "MARGIN_SHARE", 0.8)


def declare(rig, **options):
    gate, started = Gate(), []

    @rig.app.sharded(slots=1, **options)
    class Desk(Counter):
        @q.call
        async def work(self, name: str, waits: bool = False) -> None:
            started.append(name)
            if waits:
                await gate.wait()

        @q.call(timeout=PATIENCE)
        async def work_long(self, name: str) -> None:
            started.append(name)

        @q.cast
        async def note(self, name: str) -> None:
            started.append(name)

        @q.call(idempotent=True)
        async def receive(self, name: str, seconds: float = 0.0) -> None:
            started.append(name)
            await asyncio.sleep(seconds)

        @q.call(idempotent=True)
        async def post(self, count: int, seconds: float) -> None:
            for _ in range(count):
                await self.send(Desk.at("a").receive, "message", seconds)

    return Desk, gate, started


def activation_of(rig, key="a"):
    return next(one for one in rig.worker.host.activations() if one.key == key.encode())


def pretend_duration(rig, method, seconds, key="a"):
    """Make the worker believe that a method has recently taken this long, also for this key."""
    durations = rig.worker.host._methods[f"Desk.{method}"][1].durations
    for _ in range(_core.SETTLING_SAMPLES):
        durations.add(seconds, seconds, 0.0, time.monotonic())
    activation_of(rig, key)._longest = seconds


async def occupy(desk, gate):
    call = asyncio.ensure_future(desk.at("a").work("first", waits=True))
    await gate.reached()
    return call


@pytest.mark.parametrize("remote", [False, True])
@rigged
async def test_call_behind_a_long_one_is_refused_before_its_deadline_and_never_runs(rig, remote):
    desk, gate, started = declare(rig)
    await rig.start(remote=remote)
    first = await occupy(desk, gate)
    with pytest.raises(Overloaded, match=r"Desk 'a': work\(\) was not started.*busy with earlier calls"):
        await desk.at("a", timeout=2).work("second")
    gate.open()
    await first
    await desk.at("a").work("third")
    assert started == ["first", "third"]


@rigged
async def test_calls_are_refused_on_arrival_once_the_queue_is_longer_than_their_time(rig):
    desk, gate, started = declare(rig)
    await rig.start()
    first = await occupy(desk, gate)
    pretend_duration(rig, "work", 1000)
    # Beside the margin, there is time for four calls before a call, and for the call itself.
    calls = [asyncio.ensure_future(desk.at("a", timeout=5500 + PATIENCE).work(str(number))) for number in range(20)]
    await until(lambda: sum(call.done() for call in calls), 15)
    gate.open()
    outcomes = await asyncio.gather(first, *calls, return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [type(None)] * 6 + [TooLate] * 15
    assert started == ["first", "0", "1", "2", "3", "4"]


@rigged
async def test_call_that_finds_its_key_idle_runs_and_corrects_a_wrong_estimate(rig, monkeypatch):
    monkeypatch.setattr(_core, "LATE_SECONDS", PATIENCE)
    monkeypatch.setattr(_core, "TICK_SECONDS", PATIENCE)
    desk, gate, started = declare(rig)
    await rig.start()
    await desk.at("a").work("warm")
    pretend_duration(rig, "work", 1000)
    durations = rig.worker.host._methods["Desk.work"][1].durations
    assert (durations.busy, durations.total) == (1000, 1000)
    for _ in range(_core.SETTLING_SAMPLES):
        await desk.at("a").work("idle")
    assert durations.busy <= durations.total < PATIENCE
    first = await occupy(desk, gate)
    second = asyncio.ensure_future(desk.at("a").work("second"))
    await until(lambda: activation_of(rig).has_waiting)
    gate.open()
    await asyncio.gather(first, second)
    assert started == ["warm", *["idle"] * _core.SETTLING_SAMPLES, "first", "second"]


@rigged
async def test_slow_key_does_not_make_the_worker_refuse_calls_of_a_quick_one(rig, monkeypatch):
    monkeypatch.setattr(_core, "LATE_SECONDS", PATIENCE)
    desk, _, started = declare(rig)
    await rig.start()
    await asyncio.gather(desk.at("a").work("slow"), desk.at("b").work("quick"))
    pretend_duration(rig, "work", 1000)
    await asyncio.gather(*(desk.at("b").work("quick") for _ in range(200)))
    assert started.count("quick") == 201


@rigged
async def test_only_the_wait_counts_for_a_method_with_its_own_limit(rig):
    desk, gate, started = declare(rig)
    await rig.start()
    first = await occupy(desk, gate)
    pretend_duration(rig, "work_long", 1000)
    second = asyncio.ensure_future(desk.at("a").work_long("second"))
    await until(lambda: activation_of(rig).has_waiting)
    gate.open()
    await asyncio.gather(first, second)
    assert started == ["first", "second"]


@pytest.mark.parametrize("remote", [False, True])
@rigged
async def test_burst_that_fits_is_served_whole_and_in_order(rig, remote):
    desk, _, started = declare(rig)
    await rig.start(remote=remote)
    names = [str(number) for number in range(3000)]
    await asyncio.gather(*(desk.at("a", timeout=600).work(name) for name in names))
    assert started == names


@rigged
async def test_burst_of_casts_is_not_dropped_because_the_slice_of_the_loop_is_used_up(rig, monkeypatch):
    monkeypatch.setattr(_core, "SLICE_SECONDS", 0)
    monkeypatch.setattr(_core, "SERVE_SECONDS", 0)
    monkeypatch.setattr(_core, "TICK_SECONDS", 0)
    desk, _, started = declare(rig)
    await rig.start()
    await desk.at("a").get()
    names = [str(number) for number in range(2500)]
    for name in names:
        await desk.at("a").note(name)
    await until(lambda: started, names)


@rigged
async def test_calls_that_use_the_processor_leave_room_for_other_methods(rig):
    events = []

    @rig.app.sharded(slots=1)
    class Mill(Counter):
        @q.call
        async def grind(self) -> None:
            events.append("grind")
            time.sleep(0.005)

        @q.read
        async def ping(self) -> None:
            events.append("ping")

    await rig.start()
    keys = [str(number) for number in range(100)]
    await asyncio.gather(*(Mill.at(key).ping() for key in [*keys, "other"]))
    events.clear()
    flood = asyncio.gather(*(Mill.at(key, timeout=600).grind() for key in keys * 2))
    await until(lambda: bool(events))
    await Mill.at("other").ping()
    await flood
    assert events.index("ping") < 100


@rigged
async def test_call_waits_for_a_thread_before_it_starts_and_other_components_keep_theirs(rig):
    release, started = threading.Event(), []

    @rig.app.sharded(slots=1)
    class Slow(Counter):
        @q.call
        def work(self) -> None:
            started.append(self.key)
            release.wait(PATIENCE)

    @rig.app.sharded(slots=1)
    class Quick(Counter):
        @q.call
        def work(self) -> str:
            return "done"

    await rig.start()
    await Slow.at("late").get()
    calls = asyncio.gather(*(Slow.at(str(number), timeout=600).work() for number in range(_core.THREADS + 5)))
    try:
        await until(lambda: len(started), _core.THREADS)
        with pytest.raises(Overloaded, match="all 32 threads"):
            await Slow.at("late", timeout=2).work()
        assert await Quick.at("a").work() == "done"
        refused = asyncio.ensure_future(Slow.at("late", timeout=2).work())
        assert await Slow.at("late").get() == 0, "the key does not go on waiting for a thread"
        with pytest.raises(Overloaded):
            await refused
    finally:
        release.set()
    await calls
    assert len(started) == _core.THREADS + 5


@rigged
async def test_threads_that_call_their_own_component_do_not_wait_for_each_other(rig):
    barrier = threading.Barrier(_core.THREADS + 1, timeout=PATIENCE)

    @rig.app.sharded(slots=1)
    class Tree(Counter):
        @q.call
        def parent(self) -> int:
            barrier.wait()
            return q.wait(Tree.at("hub").child())

        @q.call
        def child(self) -> int:
            return 1

    await rig.start()
    parents = asyncio.gather(*(Tree.at(str(number)).parent() for number in range(_core.THREADS)))
    await until(lambda: barrier.n_waiting, _core.THREADS)
    outside = asyncio.ensure_future(Tree.at("hub").child())
    await until(lambda: any(one._line for one in rig.worker.host.activations()))
    await asyncio.to_thread(barrier.wait)
    assert sum(await parents) + await outside == _core.THREADS + 1


@rigged
async def test_calls_wait_before_they_start_while_the_store_is_behind(rig, monkeypatch):
    monkeypatch.setattr(_core, "WINDOW_MIN", 1)
    monkeypatch.setattr(_core, "WINDOW_MAX", 4)
    desk, gate, _ = declare(rig)
    await rig.start(tapped=True)
    keys = [str(number) for number in range(4)]
    for key in (*keys, "late"):
        await desk.at(key).add(1)
    commit = rig.store.commit

    async def hold(changes):
        await gate.wait()
        return await commit(changes)

    rig.store.commit = hold
    rig.worker.host.storage.window.size = 4
    calls = asyncio.gather(*(desk.at(key).add(1) for key in keys))
    await gate.reached(4)
    with pytest.raises(Overloaded, match="the store has not answered 4 requests"):
        await desk.at("late", timeout=2).add(1)
    assert await desk.at("late").peek() == 1
    waiting = asyncio.ensure_future(desk.at("late").add(1))
    await until(lambda: activation_of(rig, "late").has_waiting)
    gate.open()
    assert (await calls, await waiting) == ([2] * 4, 2)


@rigged
async def test_pipelined_key_stops_when_its_commits_queue_up(rig):
    desk, _, _ = declare(rig, pipeline=True)
    await rig.start(tapped=True)
    await desk.at("a").add(0)
    rig.store.entries_max = 2
    commit = rig.store.hold_next_commit()
    calls = asyncio.gather(*(desk.at("a", timeout=600, idempotency_key=str(id)).add(1) for id in range(20)))
    await until(lambda: len(activation_of(rig).state.key.queue), _core.COMMITS_MAX)
    with pytest.raises(Overloaded):
        await desk.at("a", timeout=2).add(100)
    commit.open()
    assert await calls == list(range(1, 21))


@rigged
async def test_time_in_buffers_counts_against_the_deadline(rig):
    desk, _, started = declare(rig)
    await rig.start()
    await desk.at("a").work("warm")
    call = asyncio.ensure_future(desk.at("a", timeout=1).work("stale"))
    await asyncio.sleep(0)  # it is sent
    time.sleep(1.0)
    with pytest.raises((Overloaded, RequestTimeout)):
        await call
    await desk.at("a").work("fresh")
    assert started == ["warm", "fresh"]


@in_event_loop
async def test_caller_whose_clock_has_stood_still_is_not_taken_for_late():
    class Idle(_core.BaseConnection):
        pass

    pulse = Mock()
    pulse.has_stalled.return_value = False
    receiver = endpoint.RemoteEndpoint(
        Mock(host=_core.BaseHost({}, None, None, _core.Starter(None, None), None)), pulse, Idle(None, None)
    )

    def lateness(seconds):
        call = Call(1, ADMIN, b"a", 0, 1, 5.0, b"", sent_at=time.monotonic() - seconds)
        receiver.receive([call])
        receiver._heard_at -= 1  # a quiet second
        return round((time.monotonic() - call.sent_at - receiver._offset) / 1000)

    assert [lateness(7000), lateness(9000)] == [0, 0]
    pulse.has_stalled.return_value = True
    assert lateness(12_000) == 3


@rigged
async def test_key_is_not_activated_for_calls_that_were_refused_meanwhile(rig, monkeypatch):
    monkeypatch.setattr(host, "ACTIVATING_MAX", 1)
    monkeypatch.setattr(activation, "STARTING_SECONDS", PATIENCE)
    gate, activated = Gate(), []

    @rig.app.sharded(slots=1)
    class Heavy(Counter):
        async def on_activate(self) -> None:
            activated.append(self.key)
            await gate.wait()
            await super().on_activate()

    @rig.app.sharded(slots=1)
    class Light(Counter): ...

    await rig.start()
    first = asyncio.ensure_future(Heavy.at("first").get())
    await gate.reached()
    with pytest.raises(Overloaded, match="being activated"):
        await Heavy.at("refused", timeout=2).get()
    assert await Light.at("a").get() == 0
    gate.open()
    await asyncio.gather(first, Heavy.at("last").get())
    assert activated == ["first", "last"]


@rigged
async def test_calls_overtake_slow_messages_and_messages_keep_their_turn_among_calls(rig):
    desk, gate, started = declare(rig)
    await rig.start()
    first = await occupy(desk, gate)
    await desk.at("sender").post(3, 0.2)
    await until(lambda: len(activation_of(rig).messages or ()), 3)
    call = asyncio.ensure_future(desk.at("a").work("call"))
    await until(lambda: len(activation_of(rig).waiting), 1)
    gate.open()
    await asyncio.gather(first, call)
    await until(lambda: len(started), 5)
    assert started[:2] == ["first", "message"]
    assert started[-1] == "message"


@rigged
async def test_message_gets_its_share_of_a_key_with_a_deep_queue(rig, monkeypatch):
    monkeypatch.setattr(_core, "MESSAGE_WAIT_SECONDS", 0)
    desk, gate, started = declare(rig)
    await rig.start()
    first = await occupy(desk, gate)
    for _ in range(50):
        await desk.at("a").note("cast")
    await desk.at("sender").post(1, 0)
    await until(lambda: bool(activation_of(rig).messages))
    gate.open()
    await first
    await until(lambda: len(started), 52)
    assert started[1] == "message"


@rigged
async def test_time_that_an_invocation_has_claimed_and_not_used_is_given_back(rig):
    desk, _, started = declare(rig)
    await rig.start()
    line = rig.worker.host._methods["Desk.receive"][1]
    for _ in range(_core.SETTLING_SAMPLES):
        line.durations.add(0.0, 0.0, 1000, time.monotonic())
    await desk.at("first").receive("first")  # reserves 1,000 seconds of the event loop
    assert line.has_room()
    await asyncio.gather(*(desk.at(str(key)).receive("quick") for key in range(20)))
    assert started == ["first", *["quick"] * 20]


@rigged
async def test_outage_that_uses_up_the_time_of_a_call_is_not_called_overload(rig, monkeypatch):
    monkeypatch.setattr(caller, "MOVED_SECONDS", 1.5)
    attempts = []

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        async def on_activate(self) -> None:
            attempts.append(self.key)
            if len(attempts) == 1:
                raise NoQuorum("the store is away")
            await Gate().wait()

    await rig.start()
    with pytest.raises(Unreachable, match="the store is away"):
        await Cart.at("a", timeout=4).add(1)


def test_estimates_ignore_rare_slow_calls():
    durations = Durations()
    for number in range(1000):
        seconds = 1.0 if number % 10 == 0 else 0.001
        durations.add(seconds, seconds, 0.0, now=number)
        assert durations.busy <= durations.total <= 0.001


def test_burst_that_is_too_large_is_not_a_flood():
    flood = Flood()
    for step in range(50):
        flood.add_refusal(step / 10, arrived_at=0.0, seconds=5.0)
        assert not flood.limits(step / 10, seconds=5.0)


@rigged
async def test_calls_wait_only_briefly_during_a_flood(rig, monkeypatch):
    monkeypatch.setattr(mailbox, "MARGIN_SHARE", 0.0)
    desk, gate, _ = declare(rig)
    await rig.start()
    first = await occupy(desk, gate)
    pretend_duration(rig, "work", 100)
    flood, now = Flood(), time.monotonic()
    for arrived_at in now - 400, now:
        flood.add_refusal(now, arrived_at, seconds=1250)
    activation_of(rig)._flood = flood
    calls = [asyncio.ensure_future(desk.at("a", timeout=1250).work("flood")) for _ in range(10)]
    await until(lambda: sum(call.done() for call in calls), 7)  # without the flood, all ten would fit
    gate.open()
    assert (await asyncio.gather(first, *calls, return_exceptions=True)).count(None) == 4


@pytest.mark.parametrize("nested", [False, True])
@pytest.mark.parametrize("slow_calls", [1, 100])
@rigged
async def test_open_calls_do_not_make_results_pile_up_in_other_keys(rig, slow_calls, nested):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call(idempotent=True)
        async def linger(self) -> int:
            total = await Cart.at("shared").add(1)
            await gate.wait()
            return total

        @q.call(idempotent=True)
        async def pass_on(self) -> None:
            await Cart.at("busy").add(1)

    await rig.start()
    slow = asyncio.gather(*(Cart.at(f"slow {number}", timeout=600).linger() for number in range(slow_calls)))
    await gate.reached(slow_calls)
    for _ in range(500):
        await (Cart.at("front").pass_on() if nested else Cart.at("busy").add(1))
    await Cart.at("shared").add(0)
    results = decode_head((await rig.worker.store.load(Address("Cart", 0, b"busy")))[1]).results
    if slow_calls == 1:
        assert len(results) == 1
    else:  # the caller leaves its name to the slow calls, and what was stored under that name stays until it expires
        assert len(results) <= (2 * slow_calls if nested else 2)
    for one in rig.worker.host.activations():  # the open calls are repeated, and must find their nested results
        one.interrupt(one.moved())
    gate.open()
    assert sorted(await slow) == list(range(1, slow_calls + 1))
    assert await Cart.at("shared").get() == slow_calls


@rigged
async def test_blocked_loop_is_logged_with_method_and_line_while_it_is_blocked(rig, monkeypatch, caplog):
    monkeypatch.setattr(watchdog, "BLOCKED_SECONDS", 0.2)

    def has_logged():
        return any("Mill.grind() has blocked" in message for message in caplog.messages)

    @rig.app.sharded(slots=1)
    class Mill(Counter):
        @q.call
        async def grind(self) -> int:
            deadline = time.monotonic() + PATIENCE / 2
            while not has_logged() and time.monotonic() < deadline:
                time.sleep(0.01)
            return inspect.currentframe().f_lineno

    await rig.start()
    with caplog.at_level(logging.WARNING):
        line = await Mill.at("a").grind()
    [message] = [message for message in caplog.messages if "Mill.grind()" in message]
    assert f"{__file__}:{line - 1}," in message or f"{__file__}:{line - 2}," in message


def test_storm_of_failures_logs_each_one_but_few_tracebacks(caplog, monkeypatch):
    monkeypatch.setattr(exceptions, "time", Mock(monotonic=lambda: 7.0))
    capture = q.App("storm").extensions.exceptions.capture
    for error in [*(ValueError(number) for number in range(50)), KeyError()]:
        capture(error, "Desk 'a': work()")
    assert [bool(record.exc_info) for record in caplog.records] == [True] * 10 + [False] * 40 + [True]
