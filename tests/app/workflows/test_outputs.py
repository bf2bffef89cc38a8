"""An output is a numbered, stored stream of a run."""

import asyncio
from types import SimpleNamespace

import pytest

import quorate.app as q
from app.support.apps.streaming_app import Event, Streaming, scenario
from app.support.fault_rig import PATIENCE, until
from quorate import Compacted, ConfigError, InvalidArgument, Unreachable
from quorate.app.placement import plan
from quorate.app.workflows import outputs
from quorate.app.workflows.journal import output_log
from quorate.errors import Moved

pytestmark = pytest.mark.portable


def speak(*words, gate=None, then=()):
    async def step(self):
        for word in words:
            await self.words.emit(word)
        if gate is not None:
            await gate.wait()
        for word in then:
            await self.words.emit(word)

    return step


def kept(items):
    """Return the words that a reader has left when it has discarded the retried ones."""
    void = {number for _, item in items if isinstance(item, q.Retried) for number in item.numbers}
    return [item for number, item in items if number not in void and not isinstance(item, q.Retried)]


@scenario(Streaming, replay=True)
async def test_items_of_run_and_steps_arrive_once_and_in_order_through_replays(world):
    async def script(self, input):
        await self.words.emit("a")
        await self.progress.emit(Event("begun"))
        await self.do("speak")
        await self.words.emit("d")
        await self.go.wait()
        await self.in_thread("e")
        await self.words.emit("f")

    world.scripts["speak"] = speak("b", "c")
    run = await world.start(script)
    reader = run.events(world.Flow.words)
    assert [await anext(reader) for _ in "abcd"] == list(enumerate("abcd", 1))
    await world.rig.settle()
    await world.rig.crash(run)
    await run.signal(world.Flow.go, None)
    assert [pair async for pair in reader] == [(5, "e"), (6, "f")]
    assert (await run.status()).steps == 3
    assert [pair async for pair in run.events(world.Flow.progress)] == [(1, Event("begun"))]
    await world.rig.crash(run)
    for after in range(7):
        assert await world.words(run, after=after) == list(enumerate("abcdef", 1))[after:]


@pytest.mark.parametrize("fault", ["error", "crash", "kill"])
@scenario(Streaming, workers=2)
async def test_readers_are_told_to_discard_the_items_of_an_attempt_that_is_repeated(world, fault):
    async def flaky(self):
        attempts.append(1)
        await speak("x", "y", gate=world.gates["flaky"])(self)
        if fault == "error" and len(attempts) == 1:
            raise ConnectionError

    async def script(self, input):
        await self.do("first")
        await self.do("flaky")

    attempts = []
    world.scripts.update(first=speak("a"), flaky=flaky)
    run = await world.start(script)
    reader = run.events(world.Flow.words)
    assert [(await anext(reader))[1] for _ in range(3)] == ["a", "x", "y"]
    if fault != "error":
        await (world.rig.crash(run) if fault == "crash" else world.rig.kill(world.rig.worker_of(run)))
    world.gates["flaky"].open()
    await world.rig.clock.advance(100)
    assert [pair async for pair in reader] == [(4, q.Retried((2, 3))), (5, "x"), (6, "y")]


@scenario(Streaming, workers=2)
async def test_attempt_that_outlasts_a_move_emits_through_the_new_owner(world, monkeypatch):
    monkeypatch.setattr(plan, "JOIN_PAUSE_SECONDS", 0.005)
    world.scripts["speak"] = speak("a", gate=world.gates["speak"], then="bc")
    run = await world.start(lambda self, input: self.do("speak"))
    reader = run.events(world.Flow.words)
    assert await anext(reader) == (1, "a")
    rest = asyncio.ensure_future(world.words(run, after=1))
    world.rig.workers.remove(worker := world.rig.worker_of(run))
    stopping = asyncio.ensure_future(worker.__aexit__(None, None, None))
    await until(lambda: not worker.host.owned)
    world.gates["speak"].open()
    assert await rest == [(2, "b"), (3, "c")]
    await stopping
    assert world.gates["speak"].arrivals == 1


@pytest.mark.parametrize(("from_step", "void"), [(None, (4, 5, 7, 8, 9)), (1, (2, 3, 4, 5, 7, 8, 9))])
@scenario(Streaming)
async def test_repair_retracts_what_it_forgets_and_the_numbers_go_on(world, from_step, void):
    async def broken(self):
        await speak("x", "y")(self)
        raise ConnectionError

    async def script(self, input):
        await self.words.emit("begin")
        await self.do("first")
        await self.words.emit("between")
        try:
            await self.do("second")
        finally:
            await self.words.emit("end")

    world.scripts.update(first=speak("a"), second=broken)
    run = await world.start(script)
    await world.rig.clock.advance(100)
    assert kept(await world.words(run)) == ["begin", "a", "between", "x", "y", "end"]
    world.scripts["second"] = speak("z")
    await run.resume(from_step=from_step)
    await run.result(timeout=PATIENCE)
    items = await world.words(run)
    assert [number for number, _ in items] == list(range(1, len(items) + 1))
    assert (items[5][1], items[9][1]) == (q.Retried((4, 5)), q.Retried(tuple(n for n in void if n not in (4, 5))))
    assert kept(items) == ["begin", "a", "between", "z", "end"]


@scenario(Streaming)
async def test_restart_drops_the_items_and_keeps_the_numbers(world):
    async def script(self, input):
        await self.words.emit(f"round {input}")
        await self.go.wait()
        if input == 1:
            self.restart(2)

    run = await world.start(script, input=1)
    reader = run.events(world.Flow.words)
    assert await anext(reader) == (1, "round 1")
    await run.signal(world.Flow.go, None)
    assert await anext(reader) == (2, "round 2")
    await run.signal(world.Flow.go, None)
    await run.result(timeout=PATIENCE)
    await world.rig.crash(run)
    with pytest.raises(Compacted, match="continue with after=1") as raised:
        await world.words(run, after=0)
    assert raised.value.first_available == 2
    assert await world.words(run) == await world.words(run, after=1) == [(2, "round 2")]


@scenario(Streaming, workers=1)
async def test_reader_that_never_reads_holds_up_nobody(world):
    words = [f"{number:01000}" for number in range(3000)]
    world.scripts["speak"] = speak("first", gate=world.gates["speak"], then=words)
    run = await world.start(lambda self, input: self.do("speak"))
    idle = run.events(world.Flow.words)
    await anext(idle)
    world.gates["speak"].open()
    await run.result(timeout=PATIENCE)
    assert [word async for _, word in idle] == words


@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize(
    ("words", "reason"),
    [([5], "does not fit str"), (["x" * 70_000], "at most 65,536 fit"), ("x" * 21, "a run emits at most")],
    ids=["type", "size", "count"],
)
@scenario(Streaming)
async def test_bad_item_makes_the_run_stuck_until_it_is_mended(world, monkeypatch, is_in_step, words, reason):
    monkeypatch.setattr(output_log, "ITEMS_MAX", 20)
    world.scripts["speak"] = speak(*words)
    run = await world.start(lambda self, input: self.do("speak") if is_in_step else world.scripts["speak"](self))
    await world.rig.settle()
    status = await run.status()
    assert (status.status, reason in status.reason) == ("stuck", True), status
    world.scripts["speak"] = speak()
    await run.resume()
    await run.result(timeout=PATIENCE)


@scenario(Streaming)
async def test_readers_end_with_a_run_that_is_canceled_or_fails(world):
    run = await world.start(lambda self, input: self.go.wait())
    reading = asyncio.ensure_future(world.words(run))
    await world.rig.settle()
    await run.cancel()
    assert await reading == []


@scenario(Streaming, workers=1)
async def test_reader_gives_up_when_no_worker_serves_the_run(world, monkeypatch):
    monkeypatch.setattr(outputs, "OUTAGE_SECONDS_MAX", 0.0)
    monkeypatch.setattr(outputs, "POLL_SECONDS", 0.0)
    await world.start(lambda self, input: self.go.wait())
    await world.rig.kill(world.rig.workers[0])
    with pytest.raises(Unreachable, match="no worker"):
        await world.words(world.Flow.at("run", timeout=0.05))


@pytest.mark.parametrize("words", [["x", "y"], ["x" * 60_000] * 5], ids=["at its end", "in emit"])
@pytest.mark.parametrize("error", [RuntimeError, asyncio.CancelledError])
@scenario(Streaming)
async def test_attempt_fails_if_its_items_meet_an_unexpected_error(world, monkeypatch, words, error):
    append = output_log.OutputLog.append

    async def fail_once(*arguments):
        monkeypatch.setattr(output_log.OutputLog, "append", append)
        raise error("the items were not stored")

    monkeypatch.setattr(output_log.OutputLog, "append", fail_once)
    world.scripts["speak"] = speak(*words)
    run = await world.start(lambda self, input: self.do("speak"))
    await world.rig.settle()
    await world.rig.clock.advance(100)
    assert kept(await world.words(run)) == words


@scenario(Streaming)
async def test_bad_requests_say_what_is_wrong(world):
    run = await world.start(lambda self, input: self.words.emit("only"))
    await run.result(timeout=PATIENCE)
    with pytest.raises(InvalidArgument, match="ends at number 1"):
        await world.words(run, after=2)
    for after in (-1, 1.0, "1", True, 1 << 70):
        with pytest.raises(InvalidArgument, match="invalid after="):
            run.events(world.Flow.words, after=after)
    with pytest.raises(InvalidArgument, match=r"which has Flow\.progress, Flow\.words"):
        run.events(world.Flow.go)
    with pytest.raises(q.NoSuchRun):
        await world.words(world.Flow.at("other"))
    with pytest.raises(ConfigError, match="only inside run"):
        world.Flow.words.emit("outside")

    async def script(self, input):
        world.Flow.at("run").events(world.Flow.words)

    reading = await world.start(script, "reading")
    await world.rig.settle()
    assert "move that into a @q.step" in (await reading.status()).reason


async def kept_words(world, run):
    pairs = await world.words(run)
    discarded = {number for _, item in pairs if isinstance(item, q.Retried) for number in item.numbers}
    return [item for number, item in pairs if isinstance(item, str) and number not in discarded]


@scenario(Streaming)
async def test_item_that_a_bug_causes_does_not_replace_the_right_one(world):
    async def script(self, input):
        try:
            await self.words.emit(prices["lamp"])
        finally:
            await self.words.emit("closed")

    prices = {}
    run = await world.start(script)
    await world.rig.settle()
    assert (await run.status()).status == "stuck"
    prices["lamp"] = "5 cents"
    await run.resume()
    assert await kept_words(world, run) == ["5 cents", "closed"]


@scenario(Streaming)
async def test_no_item_is_lost_by_a_repair_behind_a_gap_in_the_positions(world):
    async def script(self, input):
        async def item(name):
            await self.do(name)
            await self.words.emit(name)

        for error in filter(None, await q.map(item, "ab", window=2, return_exceptions=True)):
            raise error

    async def give_up(self):
        raise q.GiveUp("no")

    world.scripts.update(a=give_up, b=speak())
    run = await world.start(script)
    await world.rig.settle()  # a has failed at position 1, and b is at 2
    await run.resume()
    await world.rig.settle()  # a has failed at 3
    world.scripts["a"] = speak()
    await run.resume(from_step=2)
    assert sorted(await kept_words(world, run)) == ["a", "b"]


@scenario(Streaming)
async def test_run_with_too_many_items_can_begin_again_with_fewer(world, monkeypatch):
    async def script(self, input):
        await self.events()
        await speak(*words)(self)

    monkeypatch.setattr(output_log, "ITEMS_MAX", 5)
    words = list("abcdef")
    run = await world.start(script)
    await world.rig.settle()
    assert "emit larger ones" in (await run.status()).reason
    words = ["abcdef"]
    await run.resume(from_step=1)
    await world.rig.settle()
    assert (await run.status()).status == "completed"
    assert await kept_words(world, run) == words


@scenario(Streaming)
async def test_items_before_a_bug_are_stored_when_the_run_is_canceled(world):
    async def script(self, input):
        await self.words.emit("before")
        raise KeyError

    run = await world.start(script)
    await world.rig.settle()
    await run.cancel()
    await run.resume()
    assert await kept_words(world, run) == ["before"]


def test_reader_of_a_quiet_run_outlasts_moves_that_interrupt_each_of_its_polls(monkeypatch):
    async def ask(after, seconds):
        if seconds and len(moves) < 10:
            moves.append(outputs.POLL_SECONDS - 1)
            raise Moved("its slot has moved")
        return output_log.OutputPage(0.0, 0, [b"item"] * (len(moves) == 10), is_last=len(moves) == 10)

    async def read():
        return [item async for item in outputs.read_events("the run", ask, None, bytes)]

    moves = []
    monkeypatch.setattr(outputs, "time", SimpleNamespace(monotonic=lambda: 1.0 + sum(moves)))
    assert asyncio.run(read()) == [(1, b"item")]
