"""Replays that foretell stuck runs: of runs that change meanwhile, and in the background of a worker."""

import contextlib

import pytest
from prometheus_client import CollectorRegistry

import quorate.aio
import quorate.app as q
from app.support.apps.health_app import PATIENCE, eventually, health_with, speed_up_monitor
from app.support.event_loop import in_event_loop
from quorate.app.state.store import Address
from quorate.app.workflows.operations import deployment
from quorate.app.workflows.operations.checking import Checker, offline_runtime
from quorate.testing import run_app


@pytest.fixture(autouse=True)
def quickly(monkeypatch):
    speed_up_monitor(monkeypatch)
    monkeypatch.setattr(deployment, "PAUSE_SECONDS", 0.01)


class Build:
    """An app whose runs are stuck in a replay if their ids are in ``broken``. The id "b" fails at another line."""

    def __init__(self, version, broken=(), slots=4):
        self.app, self.broken, self.replays = q.App("clinic", version=version), set(broken), []
        build = self

        @self.app.workflow(slots=slots)
        class Visit(q.Workflow[None, None]):
            called = q.Signal(bool)

            async def run(self, _: None) -> None:
                build.replays.append(self.id)
                if self.id == "b" and self.id in build.broken:
                    raise KeyError(self.id)
                if self.id in build.broken:
                    raise ValueError(self.id)
                while await self.called.wait():
                    await self.treat()

            @q.step
            async def treat(self) -> None:
                pass

        self.Visit = Visit

    def at(self, id):
        return self.Visit.at(id, timeout=PATIENCE)

    def run(self, client, name="w1"):
        return self.app.run(client, name=name, ttl=PATIENCE)

    async def start(self, *ids):
        for id in ids:
            await self.at(id).start(None)
            await self.waits(id, 0)

    async def waits(self, id, steps):
        async def is_waiting():
            status = await self.at(id).status()
            return status.waits and status.steps == steps

        await eventually(is_waiting)


@contextlib.asynccontextmanager
async def waiting_runs(*ids):
    """Yield the client of a cluster in which version 1 has left these runs waiting."""
    async with quorate.aio.local() as client:
        async with (first := Build("1")).run(client):
            await first.start(*ids)
        yield client


def foretold(worker):
    return sum(group.count for forecast in worker.deployment.forecasts().values() for group in forecast.groups)


@in_event_loop
async def test_health_foretells_stuck_runs_until_they_go_on_end_or_are_stuck():
    second, registry = Build("2", "abc"), CollectorRegistry()
    second.app.enable_metrics(registry)

    def gauges():
        (family,) = (one for one in registry.collect() if one.name == "quorate_app_runs_would_be_stuck")
        return sorted(sample.value for sample in family.samples)

    async with waiting_runs(*"abcd") as client, second.run(client) as worker:
        await eventually(lambda: worker.deployment.is_idle)
        health = await health_with(client, "runs_would_be_stuck", where=lambda report: "at least" not in str(report))
        texts = [one["text"] for one in health["health"]["reasons"]]
        assert [text.partition(" that")[0] for text in texts] == ["Visit has 1 waiting run", "Visit has 2 waiting runs"]
        await eventually(lambda: gauges() == [1, 2])
        assert sorted(second.replays) == [*"abcd"]
        assert not any(worker.host.activations())
        assert not await worker.client.range(prefix=deployment.MARKER_PREFIX)

        second.broken = {"c"}
        await second.at("a").signal(second.Visit.called, True)
        await eventually(lambda: foretold(worker) == 2)
        await second.at("b").signal(second.Visit.called, False)
        await eventually(lambda: foretold(worker) == 1)
        await second.at("c").signal(second.Visit.called, True)
        await health_with(client, "runs_stuck")
        await eventually(lambda: gauges() == [])


@in_event_loop
async def test_findings_leave_with_their_slots():
    ids = [str(number) for number in range(20)]
    async with waiting_runs(*ids) as client, Build("2", ids).run(client) as worker:
        await eventually(lambda: foretold(worker) == 20)
        async with Build("2", ids).run(client, "w2") as other:
            await eventually(lambda: foretold(other) and foretold(worker) + foretold(other) == 20)
        await eventually(lambda: foretold(worker) == 20)


@in_event_loop
async def test_findings_are_bounded_and_the_check_goes_on_when_there_is_room(monkeypatch):
    monkeypatch.setattr(deployment, "FINDINGS_MAX", 2)
    monkeypatch.setattr(deployment, "BATCH_RUNS", 1)
    async with waiting_runs(*"cde") as client, (second := Build("2", "cde")).run(client) as worker:
        await health_with(client, "runs_would_be_stuck", where=lambda health: "at least 2 waiting" in str(health))
        await second.at("c").cancel()
        await second.at("d").cancel()
        await eventually(lambda: worker.deployment.is_idle and foretold(worker) == 1)


@in_event_loop
async def test_runs_of_the_same_version_are_not_replayed_and_other_apps_have_no_check():
    async with waiting_runs("a") as client:
        async with (same := Build("1")).run(client) as worker:
            await eventually(lambda: worker.host.owned and worker.deployment.is_idle)
            assert same.replays == []
        for app in Build("").app, q.App("plain", version="1"):
            async with app.run(client) as worker:
                assert worker.deployment is None


@in_event_loop
async def test_rig_settles_and_replays_nothing_more_for_an_app_with_a_version():
    build = Build("1")
    async with run_app(build.app) as rig:
        await build.start("a")
        await rig.start_worker()
        await rig.settle()
        await eventually(lambda: all(worker.deployment.is_idle for worker in rig.workers))
        assert build.replays == ["a"]


@pytest.mark.parametrize("ends", [False, True])
@in_event_loop
async def test_run_that_changes_while_it_is_read_is_not_reported(ends, monkeypatch):
    monkeypatch.setattr("quorate.app.core._core.SHORT_JOURNAL_BYTES_MAX", 0)
    async with quorate.aio.local() as client, (build := Build("", slots=1)).run(client) as worker:
        await build.start("a")
        await build.at("a").signal(build.Visit.called, True)
        await build.waits("a", 2)

        class TornReader:
            """Its first scan has a step without the signal before it, like pages from different moments."""

            load, scan_page = worker.store.load, worker.store.scan_page

            async def scan(self, *arguments):
                self.scan = worker.store.scan
                rows = [row for row in await self.scan(*arguments) if b"signal" not in row.name]
                if ends:
                    await build.at("a").signal(build.Visit.called, False)
                    await build.at("a").result(timeout=PATIENCE)
                return rows

        program = build.Visit.__quorate__.cls.__quorate_program__
        checker = Checker(program, offline_runtime(program.extensions), {})
        verdicts = await checker.check(TornReader(), [Address("Visit", 0, b"a")])
        assert [verdict.fault for verdict in verdicts] == ([] if ends else [None])
