"""An answer belongs to one run and not to its id, and a family is repaired from its top."""

import asyncio
import itertools
from collections import Counter

import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, Declined, count_rows, in_world
from app.support.fault_rig import PATIENCE, until
from app.workflows.test_one_resume import resume
from app.workflows.test_repair import fail
from quorate import InvalidArgument
from quorate.app.workflows.handle import WorkflowHandle
from quorate.app.workflows.journal import earlier
from quorate.errors import NoSuchRun, Overloaded

pytestmark = pytest.mark.portable


def executing(world, id):
    return lambda self, input: world.Flow.at(id).execute(input)


def counting(world):
    """Return a script whose result says how many runs have begun with it."""

    async def count(self):
        world.log.append("count")
        world.ids.append(q.step_id())
        return world.log.count("count")

    world.scripts["count"] = count
    return lambda self, input: self.evaluate("count")


# An answer belongs to one run


@in_world
async def test_execute_in_a_run_returns_the_result_of_the_run_that_it_has_found(world):
    async def script(self, input):
        first = await world.Flow.at("daily").execute(None)
        await self.go.wait()
        await world.Flow.at("daily").start(None)
        await self.sleep(2 * DAY)  # that run is erased too
        return [first, await world.Flow.at("daily").result()]

    world.scripts["daily"] = counting(world)
    run = await world.run(script)
    await world.rig.clock.advance(2 * DAY)
    assert await world.Flow.at("daily").execute(None) == 2
    await run.signal(world.Flow.go, None)
    await world.rig.clock.advance(2.5 * DAY)
    assert await run.result(timeout=PATIENCE) == [1, 2]


@in_world
async def test_late_copy_of_a_result_does_not_replace_a_newer_one_after_a_restart(world, monkeypatch):
    async def script(self, round):
        if round < 2:
            await world.Flow.at("daily").execute(None)
        await self.go.wait()
        if round < 2:
            self.restart(round + 1)
        return await world.Flow.at("daily").result()

    def send_and_keep(caller, owner, batch):
        copies.append(lambda: send(caller, owner, batch))
        return send(caller, owner, batch)

    copies, send = [], type(world.rig.running.caller).send_once
    monkeypatch.setattr(type(world.rig.running.caller), "send_once", send_and_keep)
    monkeypatch.setattr(world.Flow.__quorate__.cls.__quorate_program__, "retention", 5)
    world.scripts["daily"] = counting(world)
    run = await world.run(script, input=0)
    for _ in range(2):
        await world.rig.clock.advance(10)
        await run.signal(world.Flow.go, None)
        await world.rig.settle()
    await copies[0]()
    await run.signal(world.Flow.go, None)
    assert await run.result(timeout=PATIENCE) == 2


@pytest.mark.parametrize(("answers", "input"), [(0, "other"), (1, "other"), (1, "mine")])
@in_world
async def test_execute_does_not_return_the_result_of_a_later_run(world, answers, input, monkeypatch):
    class SlowCaller:
        """Loses touch with the run after some answers."""

        def __init__(self):
            self.count = 0

        async def call(self, reference, method, *arguments):
            if method.name == "result":
                self.count += 1
                if self.count == answers + 1:
                    await world.gates["result"].wait()
            return await run.caller.call(reference, method, *arguments)

    world.scripts["run"] = lambda self, input: self.go.wait()
    run = world.Flow.at("run", timeout=PATIENCE)
    slow = WorkflowHandle(run.definition, SlowCaller(), run.key, run.slot, PATIENCE, None)
    execution = asyncio.ensure_future(slow.execute("mine"))
    await world.gates["result"].reached()
    await run.signal(world.Flow.go, "first")
    await world.rig.clock.advance(2 * DAY)
    await run.start(input)
    await run.signal(world.Flow.go, "second")
    world.gates["result"].open()
    with pytest.raises(NoSuchRun, match="belongs to another run"):
        await execution
    assert await run.result(timeout=PATIENCE) == "second"


@in_world
async def test_execute_follows_its_run_through_restarts(world):
    async def script(self, input):
        if await self.go.wait():
            self.restart("again")
        return input

    run = await world.run(script, input="first")
    execution = asyncio.ensure_future(run.execute("first"))
    for restarts in True, True, False:
        await world.rig.settle()
        await run.signal(world.Flow.go, restarts)
    assert await execution == "again"


def billing(world, prices):
    async def bill(self, price):
        await self.do("bill", price)
        return f"invoice {price}"

    async def script(self, input):
        invoice = await world.Flow.at("child").execute(await self.evaluate("price"))
        await self.insist("send")
        return invoice

    async def price(self):
        return prices.pop(0)

    world.scripts.update(child=bill, price=price, send=lambda self: world.act("send"))
    world.failures["send"] = 2
    return script


@pytest.mark.parametrize("new_price", [10, 20])
@in_world
async def test_forgotten_start_begins_an_erased_child_again(world, new_price):
    run = await world.run(billing(world, [10, new_price]))
    await world.rig.clock.advance(2 * DAY)
    assert (await world.control.preview("Flow", "run", from_step=1)).begun_again == ["Flow 'child'"]
    assert await resume(world, run, from_step=1) == f"invoice {new_price}"
    assert world.log.count("bill") == 2


@pytest.mark.parametrize("meanwhile", ["nothing", "the input changes", "the child is erased"])
@in_world
async def test_start_that_the_parent_could_not_store_is_recognized_by_the_child(world, meanwhile):
    async def parent(self, input):
        return await world.Flow.at("child").execute(prices[-1])

    def refuse_progress_of_parent(one):
        if is_refusing and one.address.key == b"run" and one.version:
            raise Overloaded("the store is busy")
        return commit(one)

    prices, is_refusing, store = [1], True, world.rig.running.store
    commit, store.commit = store.commit, refuse_progress_of_parent
    world.Flow.__quorate__.cls.__quorate_program__.retention = 10
    world.scripts["child"] = lambda self, input: self.do("child")
    run = await world.start(parent)
    await until(lambda: world.log, ["child"])
    if meanwhile == "the child is erased":
        await world.rig.clock.advance(20)
        with pytest.raises(NoSuchRun):
            await world.Flow.at("child").status()
    await world.rig.settle()
    prices.append(2 if meanwhile == "the input changes" else 1)
    is_refusing, world.Flow.__quorate__.cls.__quorate_program__.retention = False, 3600
    await world.rig.clock.advance(120)
    if meanwhile == "the input changes":
        await world.assert_stuck(run, "has different arguments than when it first ran")
    else:
        assert await run.result(timeout=PATIENCE) == "CHILD"
    assert world.log == ["child"]


@in_world
async def test_child_that_is_kept_refuses_a_start_with_another_input(world):
    run = await world.run(billing(world, [10, 20, 10]))
    await world.rig.clock.advance(100)
    assert (await world.control.preview("Flow", "run", from_step=1)).begun_again == []
    await run.resume(from_step=1)
    with pytest.raises(q.StepFailed, match="another input"):
        await run.result(timeout=PATIENCE)
    assert (await resume(world, run, from_step=1), world.log.count("bill")) == ("invoice 10", 1)


@pytest.mark.parametrize("ends_before_restart", [True, False])
@pytest.mark.parametrize("has_new_run", [False, True])
@in_world
async def test_parent_that_has_restarted_gets_the_result_of_its_child(world, ends_before_restart, has_new_run):
    async def script(self, round):
        if round == 0:
            await world.Flow.at("child").start(None)
        await self.go.wait()
        if round < 2:
            self.restart(round + 1)
        return await world.Flow.at("child").result()

    world.scripts["child"] = lambda self, input: self.go.wait()
    run, child = await world.run(script, input=0), world.Flow.at("child")
    for receiver in (child, run, run) if ends_before_restart else (run, child, run):
        await receiver.signal(world.Flow.go, "own")
        await world.rig.settle()
    await world.rig.clock.advance(2 * DAY)
    if has_new_run:  # a lone result() asks for the id
        await child.start(None)
        await child.signal(world.Flow.go, "new")
    await run.signal(world.Flow.go, None)
    assert await run.result(timeout=PATIENCE) == ("new" if has_new_run else "own")
    await world.rig.clock.advance(4 * DAY)
    assert not [row for row in await count_rows(world) if "earlier" in str(row)]


@in_world
async def test_run_that_restarts_forever_keeps_only_the_last_outcomes_of_children(world, monkeypatch):
    async def script(self, round):
        if round < 7:
            await world.Flow.at(f"child {round}").execute(round)
            self.restart(round + 1)
        await self.sleep(2 * DAY)
        results = await q.map(
            lambda n: world.Flow.at(f"child {n}").result(), range(7), window=1, return_exceptions=True
        )
        return [None if isinstance(result, q.StepFailed) else result for result in results]

    async def echo(self, input):
        return input

    monkeypatch.setattr(earlier, "OUTCOMES_PER_MAP", 2)
    world.scripts.update({f"child {number}": echo for number in range(7)})
    run = await world.run(script, input=0)
    await world.rig.clock.advance(2.5 * DAY)
    assert await run.result(timeout=PATIENCE) == [None, None, None, None, 4, 5, 6]


@in_world
async def test_key_of_a_signal_outlasts_the_end_of_its_run_but_not_the_erasure(world):
    world.Flow.__quorate__.cls.__quorate_program__.retention = 100.0
    for value in "first", "second":
        run = await world.run(lambda self, input: self.go.wait())
        await run.signal(world.Flow.go, value, idempotency_key="key")
        assert await run.result(timeout=PATIENCE) == value
        await run.signal(world.Flow.go, value, idempotency_key="key")
        await world.rig.clock.advance(200)


# A family is repaired from its top


async def fail_family(world, *ids):
    """Return the top of a chain of runs that an outage in the last one has failed."""
    for id, child in itertools.pairwise(ids):
        world.scripts[id] = executing(world, child)

    async def last(self, input):
        await self.do("first")
        return await self.do("work")

    world.scripts[ids[-1]] = last
    return await fail(world, executing(world, ids[0]), work=3)


@pytest.mark.parametrize("from_step", [None, 1, 2])
@in_world
async def test_parent_gets_the_result_of_a_child_that_was_repaired(world, from_step):
    run = await fail_family(world, "child")
    assert await resume(world, world.Flow.at("child")) == "WORK"
    assert (await resume(world, run, from_step=from_step), world.log) == ("WORK", ["work"])


@pytest.mark.parametrize("ids", [["child"], ["child", "grandchild"], ['it\'s "odd".start ü\n']])
@in_world
async def test_resume_of_the_top_resumes_the_chain(world, ids):
    run = await fail_family(world, *ids)
    assert (await world.control.preview("Flow", "run")).resumed == [f"Flow {ids[0]!r}"]
    assert (await resume(world, run), world.log, len(set(world.ids))) == ("WORK", ["work"], 2)


@in_world
async def test_family_is_repaired_again_after_a_second_outage(world):
    run = await fail_family(world, "child", "grandchild")
    world.failures["work"] = 3
    await run.resume()
    await world.rig.clock.advance(100)
    assert await world.status_of(run) == "failed"
    assert await resume(world, run) == "WORK"


@in_world
async def test_child_that_is_open_again_is_awaited(world):
    async def child(self, input):
        await self.do("work")
        return await self.go.wait()

    world.scripts["child"] = child
    run = await fail(world, executing(world, "child"), work=3)
    await world.Flow.at("child").resume()
    await run.resume()
    await world.rig.settle()
    assert (await run.status()).waits == ("Flow 'child'.result",)
    await world.Flow.at("child").signal(world.Flow.go, "late")
    assert await run.result(timeout=PATIENCE) == "late"


@pytest.mark.parametrize("is_in_turn", [False, True])
@in_world
async def test_children_that_failed_in_one_outage_are_all_resumed(world, is_in_turn):
    async def script(self, input):
        await world.Flow.at("unawaited").start(None)
        children = [world.Flow.at(f"child {number}") for number in range(12)]
        await asyncio.gather(*(child.start(None) for child in children))
        if is_in_turn:
            return [await child.result() for child in children]
        return await asyncio.gather(*(child.result() for child in children))

    for id in "unawaited", *(f"child {number}" for number in range(12)):
        world.scripts[id] = lambda self, input: self.do("work")
    run = await fail(world, script, work=1000)
    assert (await resume(world, run), Counter(world.log)) == (["WORK"] * 12, {"work": 12})
    assert await world.status_of(world.Flow.at("unawaited")) == "failed"


@in_world
async def test_child_that_has_failed_with_a_declared_error_is_repaired_first(world):
    world.scripts["child"] = lambda self, input: self.do("decline")
    run = await fail(world, executing(world, "child"))
    with pytest.raises(InvalidArgument, match="Flow 'child' has failed with Declined"):
        await run.resume()
    with pytest.raises(Declined):
        await run.result()
    world.scripts["child"] = lambda self, input: self.do("work")
    await world.Flow.at("child").resume(from_step=1)
    assert await resume(world, run) == "WORK"


@pytest.mark.parametrize("reason", ["has been erased", "was canceled", "has run a compensation", "was not started by"])
@in_world
async def test_refusal_names_the_run_in_the_chain_and_changes_nothing(world, reason):
    async def child(self, input):
        try:
            return await world.Flow.at("grandchild").execute(None)
        finally:
            await self.sleep(DAY / 2)

    async def grandchild(self, input):
        if "compensation" in reason:
            self.on_failure(self.do, "undo")
        await self.do("work")
        await self.go.wait()

    world.scripts.update(child=child, grandchild=grandchild)
    world.failures["work"], last = 3, world.Flow.at("grandchild")
    if "started" in reason:
        await last.start(None)
    run = await world.run(executing(world, "child"))
    await world.rig.clock.advance(1.25 * DAY if "erased" in reason else 0.75 * DAY)
    if "canceled" in reason:
        await last.resume()
        await last.cancel()
    await world.rig.settle()
    world.log.clear()
    with pytest.raises(InvalidArgument, match=f"nothing was changed: .*Flow 'grandchild' {reason}"):
        await run.resume()
    await world.rig.settle()
    assert [await world.status_of(one) for one in (run, world.Flow.at("child"))] == ["failed", "failed"]
    assert world.log == []


@pytest.mark.parametrize("outage", ["work", "own"])
@in_world
async def test_forgotten_start_begins_a_failed_or_canceled_child_again(world, outage):
    async def parent(self, input):
        await child().start(await self.evaluate("count"))
        self.on_failure(child().cancel)
        await self.do("own")
        return await child().result()

    async def script(self, input):
        await self.do("work")
        return [input, await self.go.wait(), (await self.paid.wait()).id]

    def child():
        return world.Flow.at("child")

    counting(world)
    world.scripts["child"], world.failures[outage] = script, 3
    run = await world.run(parent)
    await child().signal(world.Flow.paid, {"id": "old"}, idempotency_key="key")
    await world.rig.clock.advance(100)
    assert await world.status_of(child()) == ("failed" if outage == "work" else "canceled")
    with pytest.raises(InvalidArgument, match="has run a compensation"):
        await run.resume()
    assert (await world.control.preview("Flow", "run", from_step=1)).begun_again == ["Flow 'child'"]
    before = set(world.ids)
    world.ids.clear()
    await run.resume(from_step=1)
    await world.rig.clock.advance(2 * DAY)  # the retention of the first child ends
    await world.rig.crash(child())
    await child().signal(world.Flow.paid, {"id": "new"}, idempotency_key="key")
    await child().signal(world.Flow.go, "go")
    assert await run.result(timeout=PATIENCE) == [2, "go", "new"]
    assert (len(world.ids), before.intersection(world.ids)) == (3, set())


@in_world
async def test_new_child_does_not_share_the_keys_of_signals_with_the_one_that_it_replaces(world):
    async def script(self, input):
        value = await self.go.wait()
        await self.do("work")
        return value

    world.scripts["child"], world.failures["work"] = script, 3
    run = await world.run(executing(world, "child"))
    await world.Flow.at("child").signal(world.Flow.go, "old", idempotency_key="key")
    await world.rig.clock.advance(100)
    await run.resume(from_step=1)
    await world.rig.settle()
    await world.Flow.at("child").signal(world.Flow.go, "new", idempotency_key="key")
    assert await run.result(timeout=PATIENCE) == "new"


@in_world
async def test_failed_child_that_another_caller_has_created_does_not_begin_again(world):
    world.scripts["child"] = lambda self, input: self.do("work")
    world.failures["work"] = 3
    await world.Flow.at("child").start(None)
    run = await fail(world, executing(world, "child"))
    await run.resume(from_step=1)
    await world.rig.settle()
    assert (await world.status_of(run), world.log) == ("failed", [])


@in_world
async def test_parent_that_forgets_only_the_result_of_an_erased_child_gets_the_outcome_that_it_has_kept(world):
    async def parent(self, input):
        try:
            await world.Flow.at("child").execute(None)
        except q.StepFailed as error:
            return fallbacks[0] + error.text

    fallbacks, world.scripts["child"], world.failures["work"] = [], lambda self, input: self.do("work"), 3
    run = await world.run(parent)
    await world.rig.clock.advance(2 * DAY)
    await world.assert_stuck(run, "IndexError")
    fallbacks.append("kept: ")
    assert await resume(world, run, from_step=2) == "kept: work is away"
