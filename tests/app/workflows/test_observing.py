"""What operators, middleware and traces see of a run."""

import msgspec
import pytest
from opentelemetry.sdk.trace import TracerProvider, export
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, World, in_world, running
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE
from quorate import InvalidArgument
from quorate.app.admin.connection import open_admin
from quorate.app.admin.run_reader import open_runs
from quorate.app.admin.run_rows import RunFilter
from quorate.app.admin.run_search import count_by_status, list_page
from quorate.app.admin.runs import control_runs
from quorate.app.health.backlog import BacklogCounter
from quorate.app.workflows.operations import component
from quorate.app.workflows.operations.control import workflows_of
from quorate.testing import run_app


@in_world
async def test_operator_reads_and_changes_runs_without_the_code(world, monkeypatch):
    async def script(self, input):
        self.on_failure(self.do, "undo")
        await self.do("a", {"n": 1})
        await world.Stock.at("x").add(2)
        return (await self.paid.wait(timeout=DAY)).id

    async def broken(self, input):
        self.on_failure(self.do, "undo")
        raise KeyError("sku")

    monkeypatch.setattr(component, "PAGE_BYTES", 1200)
    world.failures["a"] = 1
    await world.run(script, input=[1])
    stuck = await world.run(broken, "stuck")
    async with open_admin(world.rig.client, "flows") as admin:
        runs = control_runs(admin)
        assert workflows_of(admin.table) == ["Flow"]
        (step,) = (await runs.report("Flow", "run")).steps
        assert (step.state, (step.until - step.started).seconds) == ("waiting", 10)
        await world.rig.clock.advance(10)
        report = msgspec.to_builtins(await runs.report("Flow", "run"))
        assert [
            (s["kind"], s["name"], s["state"], s["attempts"], s["arguments"], s["value"]) for s in report["steps"]
        ] == [
            ("step", "do", "completed", 2, ["a", {"n": 1}], "A"),
            ("call", "Stock 'x'.add", "completed", 1, [2, ""], 2),
            ("signal", "signal paid", "waiting", 0, None, None),
        ]
        assert (report["input"], report["steps"][0]["failures"][0]["error"]) == ([1], "ConnectionError: a is away")

        async with open_runs(admin) as reader:
            counts = await count_by_status(reader, "Flow")
            assert (sum(counts.values()), counts["stuck"]) == (2, 1)
            first = await list_page(reader, RunFilter("Flow"), limit=1)
            second = await list_page(reader, RunFilter("Flow"), after=first.next)
        listed = [msgspec.convert(msgspec.to_builtins(row), q.WorkflowStatus) for row in first.rows + second.rows]
        assert (listed, second.next) == ([await runs.status("Flow", "run"), await stuck.status()], None)

        for name, value, text in ("paid", {"id": 1}, "does not fit Payment"), ("pay", 1, "Flow has go, paid"):
            with pytest.raises(InvalidArgument, match=text):
                await runs.signal("Flow", "run", name, value)
        with pytest.raises(InvalidArgument, match="is not stuck"):
            await runs.resume("Flow", "run")
        with pytest.raises(InvalidArgument, match="expected one of Flow"):
            await runs.cancel("Stock", "x")
        await runs.signal("Flow", "run", "paid", {"id": "p"})
        await runs.end("Flow", "stuck")
        await world.rig.settle()
        assert (await runs.report("Flow", "run")).result == "p"
    with pytest.raises(q.Canceled, match="ended by an operator"):
        await stuck.result()
    assert "undo" not in world.log


@in_world
async def test_operator_ends_a_run_whose_step_is_running(world):
    run = await world.start(lambda self, input: self.do("gate"))
    await world.gates["gate"].reached()
    assert [step.state for step in (await world.control.report("Flow", "run")).steps] == ["running"]
    await world.control.end("Flow", "run")
    await world.rig.settle()
    assert ((await run.status()).status, world.gates["gate"].cancellations) == ("canceled", 1)


@in_world
async def test_failing_step_is_listed_among_the_problems_until_it_succeeds(world):
    world.failures["a"] = 1
    await world.run(lambda self, input: self.do("a"))
    problems = world.rig.running.host.environment.problems._problems
    assert [(one.subject, one.action, one.error) for one in problems["Flow"].values()] == [
        ("Flow 'run'", "do", "ConnectionError: a is away")
    ]
    await world.rig.clock.advance(10)
    assert not problems


@in_world
async def test_reminder_of_a_stuck_run_is_not_overdue(world):
    await world.run(lambda self, input: None)
    await world.rig.clock.advance(DAY)
    worker = world.rig.running
    backlog = await BacklogCounter(worker.store, worker.watcher.table, worker.clock).count()
    assert not any(pile and pile.count for pile in msgspec.structs.astuple(backlog["Flow"]))


@in_event_loop
async def test_run_is_one_trace_and_a_replay_repeats_no_span():
    world, provider, exporter, seen = World(), TracerProvider(), InMemorySpanExporter(), []
    provider.add_span_processor(export.SimpleSpanProcessor(exporter))
    world.app.enable_tracing(provider)

    @world.app.middleware
    async def note(call, proceed):
        seen.append((call.kind, call.method, call.headers.get("user")))
        return await proceed()

    async def script(self, input):
        await self.do("a")
        await self.sleep(60)
        await world.Stock.at("x").add(1)
        await world.Flow.at("child").start(None)
        await world.Flow.at("child").result()

    world.scripts["child"] = lambda self, input: self.in_thread()
    async with running(world, replay=True):
        with q.headers(user="anna"):
            run = await world.run(script)
        await world.rig.clock.advance(60)
        spans = exporter.get_finished_spans()
        assert len({span.context.trace_id for span in spans}) == 1
        assert sorted(span.name for span in spans if not span.name.startswith("commit")) == [
            "Flow.do", "Flow.follow", "Flow.in_thread", "Flow.start", "Flow.start", "Stock.add",
        ]  # fmt: skip
        assert seen == [
            ("call", "start", "anna"), ("step", "do", "anna"), ("message", "add", "anna"),
            ("message", "follow", "anna"), ("step", "in_thread", "anna"),
        ]  # fmt: skip
        await run.result(timeout=PATIENCE)
        assert seen[-1] == ("stream", "result", None)


@in_event_loop
async def test_middleware_sees_steps_and_tasks_that_are_named_like_internal_methods():
    app, seen = q.App("names"), []

    @app.middleware
    async def note(call, proceed):
        seen.append((call.kind, call.method))
        return await proceed()

    @app.task
    async def record() -> None: ...

    @app.workflow
    class Order(q.Workflow[None, None]):
        async def run(self, input):
            await self.take()

        @q.step
        async def take(self) -> None: ...

    async with run_app(app):
        await Order.at("a").execute(None)
        await (await record.start()).result()
    assert [method for kind, method in seen if kind == "step"] == ["take", "record"]
    assert ("call", "take") not in seen
