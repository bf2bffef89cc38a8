"""The figures of queues: what they count, when they are counted again, their history, and health."""

import asyncio
import types

import prometheus_client
import pytest

import quorate.aio
import quorate.app as q
from app.support.apps.health_app import speed_up_monitor
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.large_apps import declare_tasks
from quorate import ConfigError, Unreachable
from quorate.app.admin.connection import open_admin
from quorate.app.admin.queues import read_queues
from quorate.app.admin.status import read_health
from quorate.app.common.batches import in_batches
from quorate.app.health import metrics, queue_metrics
from quorate.app.limits.starts import BUCKETS_PER_WINDOW
from quorate.app.placement.table import Table
from quorate.app.tasks.counting import cache as counter
from quorate.app.tasks.counting import census as counting
from quorate.app.tasks.counting import figures as counts
from quorate.app.tasks.counting.figures import Activity, Census, CountQueues, QueueHistory, TaskCounts
from quorate.app.tasks.programs import ProgramEntry, Programs
from quorate.app.tasks.stores.opening import open_task_store
from quorate.app.workflows.attempts.failing import KINDS_MAX, Failures
from quorate.testing import run_app

PROGRAMS = Programs({"work": ProgramEntry("jobs")})


class Shop:
    """Each worker executes one task at a time, which waits for ``release``."""

    def __init__(self):
        self.app, self.begun, self.release = q.App("shop"), [], asyncio.Event()
        self.queue = self.app.queue("jobs", concurrency=1)

        async def work(name: str) -> None:
            self.begun.append(name)
            await self.release.wait()

        self.work = self.app.task(queue=self.queue)(work)
        self.other = self.app.task(queue=self.queue, name="other")(work)

    async def start(self, *names, **options):
        for name in names:
            await self.work.at(name, timeout=PATIENCE, **options).start(name)


async def reasons_of(admin):
    return {one["kind"]: one["text"] for one in (await read_health(admin, PATIENCE))["health"]["reasons"]}


@pytest.mark.parametrize("groups", [1, 3, 60])
@in_event_loop
async def test_oldest_wait_is_found_in_any_group_and_priority(groups):
    shop = Shop()
    async with run_app(shop.app, workers=1) as rig:
        await shop.queue.pause()
        await shop.start(*(f"later{number}" for number in range(10)), after=3600)
        await rig.clock.advance(100)
        await shop.start("oldest", group="zz", priority=-1)
        await rig.clock.advance(40)
        for number in range(60):
            await shop.start(str(number), group=f"g{number % groups}")
        await rig.clock.advance(2)
        status = await shop.queue.status()
        assert (status.waiting, status.oldest_wait) == (61, pytest.approx(42))
        work = q.TaskCounts(delayed=10, waiting=61, oldest_wait=status.oldest_wait)
        assert status.tasks == {"other": q.TaskCounts(), "work": work}


@in_event_loop
async def test_delayed_task_waits_once_it_is_due_even_without_a_worker():
    shop = Shop()
    async with quorate.aio.local() as client, shop.app.connect(client) as caller:
        async with shop.app.run(client):
            await shop.start("soon", after=100)
            await shop.start("late", after=1000)
        async with open_task_store(caller.client, None) as store:
            now = caller.clock.now() + 130
            census = await counting.take_census(caller.watcher.table, PROGRAMS, store, None, now, "quorate")
        [work] = census.tasks.values()
        assert (work.delayed, work.waiting, 30 <= work.oldest_wait < 130) == (1, 1, True)


@in_event_loop
async def test_longest_attempts_name_their_executors_and_ends_make_a_rate(monkeypatch):
    monkeypatch.setattr(counts, "SAMPLE_SECONDS", 0.0)
    shop = Shop()
    async with run_app(shop.app, workers=3) as rig, open_admin(rig.client, "shop") as admin:
        await shop.start("x", "y", "z")
        await until(lambda: len(shop.begun), 3)
        await shop.start("a", "b", "c")
        attempts = (await read_queues(admin, wants_fresh=True))["attempts"]
        assert {one["id"]: one["worker"] for one in attempts} == {
            id: worker.name for worker in rig.workers for _, id in worker.tasks.executor.attempts
        }
        assert len(attempts) == 3
        shop.release.set()
        await rig.settle()
        await rig.clock.advance(2)
        [jobs] = (document := await read_queues(admin, wants_fresh=True))["queues"]
        assert ([one["depth"] for one in jobs["history"]], document["attempts"]) == ([3, 0], [])
        assert jobs["arrivals_per_second"] <= jobs["ends_per_second"] == pytest.approx(6 / 60)


# The counter and the history


def census_of(at, waiting, **ended):
    activities = {ord(worker): Activity({"work": count}) for worker, count in ended.items()}
    return Census(at, PROGRAMS, {"work": TaskCounts(waiting=waiting)}, [], activities)


def test_rates_survive_workers_that_are_silent_or_replaced():
    history = QueueHistory()
    history.add(census_of(10, 1000, a=500, b=70), map(ord, "ab"))
    assert history.trend_of("jobs").ends_per_second is None
    history.add(census_of(20, 950, a=550), map(ord, "ab"))
    history.add(census_of(30, 900, b=170, c=50), map(ord, "bc"))
    assert history.trend_of("jobs") == counts.Trend([(10, 1000), (20, 950), (30, 900)], 5, 10, 180)
    history.add(census_of(100, 890, b=170, c=50), map(ord, "bc"))
    assert history.trend_of("jobs").seconds_until_empty is None, "tasks were counted twice, and none has ended"
    history.add(census_of(201, 1900, b=170, c=50), map(ord, "bc"))
    trend = history.trend_of("jobs")
    assert (trend.arrivals_per_second, trend.ends_per_second, trend.seconds_until_empty) == (10, 0, None)


@pytest.mark.parametrize(
    ("before", "after", "per_second"),
    [
        pytest.param({"incoming": 840, "waiting": 2574}, {}, 1.4, id="counted twice"),
        pytest.param({"incoming": 840, "waiting": 2574}, {"delayed": 840}, 1.4, id="delayed"),
        pytest.param({"waiting": 3414}, {"retrying": 840}, 1.4, id="retrying"),
        pytest.param({"waiting": 3414}, {"executing": 840}, 1.4, id="begun"),
        pytest.param({"waiting": 3414}, {"retrying": 900}, 0.4, id="one arrival a second"),
        pytest.param({"waiting": 2514, "delayed": 60}, {}, 0.4, id="one is due each second"),
    ],
)
def test_queue_is_not_empty_sooner_than_its_rates_allow(before, after, per_second):
    history = QueueHistory()
    history.add(census_of(10, 0, a=0)._replace(tasks={"work": TaskCounts(**before)}), [ord("a")])
    history.add(census_of(70, 0, a=84)._replace(tasks={"work": TaskCounts(waiting=2490, **after)}), [ord("a")])
    trend = history.trend_of("jobs")
    assert (trend.ends_per_second, trend.seconds_until_empty) == pytest.approx((1.4, 2490 / per_second))


def test_counter_of_failures_is_bounded():
    failures = Failures()
    for second in range(1000):
        failures.add("a frequent error", second)
        failures.add("".join(chr(ord("a") + int(digit)) for digit in str(second)), second)
    assert len(failures._kinds) == KINDS_MAX
    assert max(len(starts.buckets) for _, starts in failures._kinds.values()) <= BUCKETS_PER_WINDOW + 2
    failures.recent(2000)
    assert not failures._kinds


@in_event_loop
async def test_ids_of_runs_do_not_outlast_their_count(monkeypatch):
    monkeypatch.setattr(counter, "PAUSE_SECONDS", 0.05)
    monkeypatch.setattr(counter, "LATE_SECONDS", 0.0)
    attempts = [counts.RunningAttempt(1.0, "work", "order 17", "jobs", "a")]
    census = Census(10, PROGRAMS, {}, [], {1: Activity({})}, attempts=attempts)
    history = QueueHistory()
    history.add(census, [1])
    assert "order 17" not in repr(vars(history))
    kept = counter.QueueCounter(Table(), lambda: asyncio.sleep(0, census))
    assert (await kept.answer(CountQueues())).attempts == attempts
    await until(lambda: "order 17" not in repr(vars(kept)))


def test_history_is_bounded_and_covers_the_last_hour():
    history = QueueHistory()
    for second in range(1, 8000, 3):
        history.add(census_of(second, second), ())
    times = [at for at, _ in history.trend_of("jobs").depths]
    assert (len(times) <= counts.SAMPLES_MAX, 3400 < times[-1] - times[0] <= 3600) == (True, True)
    assert history.trend_of("jobs").arrivals_per_second == 1


@pytest.mark.parametrize(("waiting", "wants_fresh"), [(10**6, True), (10, False), (10, True)])
@pytest.mark.parametrize("cost", [0.01, 0.2, 2.0])
@in_event_loop
async def test_counts_take_a_twentieth_of_the_time_and_are_otherwise_recent(cost, waiting, wants_fresh, monkeypatch):
    clock = types.SimpleNamespace(now=0.0, counted=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(counter, "time", clock)

    async def count():
        clock.now, clock.counted = clock.now + cost, clock.counted + cost
        return census_of(clock.now, waiting)

    kept, ages = counter.QueueCounter(Table(), count), []
    while clock.now < 300:
        ages.append((await kept.answer(CountQueues(wants_fresh=wants_fresh, wants_details=False))).age)
        await asyncio.sleep(0)
        clock.now += 0.1
    assert clock.counted <= clock.now / 20 + counter.BURST_SECONDS + cost
    assert max(ages) <= max(10, 22 * cost)


@in_event_loop
async def test_busy_worker_does_not_make_counts_rare(monkeypatch):
    clock = types.SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(counter, "time", clock)

    async def count():
        clock.now += 3
        return census_of(clock.now, 10)._replace(seconds_max=0.2)

    kept = counter.QueueCounter(Table(), count)
    for _ in range(100):
        assert (await kept.answer(CountQueues())).age <= 10
        await asyncio.sleep(0)
        clock.now += 1


@in_event_loop
async def test_failed_count_is_reported_and_tried_again():
    outcomes = [census_of(1, 7), Unreachable("the store is down")]

    async def count():
        if isinstance(outcome := outcomes.pop(), Exception):
            raise outcome
        return outcome

    kept = counter.QueueCounter(Table(), count)
    with pytest.raises(Unreachable, match="is down"):
        await kept.answer(CountQueues())
    assert (await kept.answer(CountQueues())).queues[0].waiting == 7


# Health and metrics


@in_event_loop
async def test_health_names_a_queue_that_is_paused_behind_or_without_a_worker():
    app = q.App("shop")
    pdf = app.queue("pdf", behind=0)

    @app.task(queue=pdf)
    async def render(order: int) -> None: ...

    async with quorate.aio.local() as client, app.connect(client), open_admin(client, "shop") as admin:
        async with app.run(client):
            await until(lambda: reasons_of(admin), {})
            await pdf.pause(render)
            await until(lambda: reasons_of(admin), {"queue_paused": "the queue pdf has 1 paused task: render"})
            await pdf.pause()
            await render.start(1)
        async with app.run(client, queues=["default"]):

            async def kinds():
                return set(await reasons_of(admin))

            await until(kinds, {"queue_behind", "queue_paused", "queue_no_worker"})
            reasons = await reasons_of(admin)
        assert reasons["queue_behind"].startswith("the queue pdf is behind: it has 1 waiting task, the oldest for ")
        assert reasons["queue_paused"] == "the queue pdf is paused, with 1 waiting task"
        assert reasons["queue_no_worker"].endswith("queue pdf: start one with `quorate app run MODULE:APP --queue pdf`")
        await until(kinds, {"no_worker", *reasons})


@in_event_loop
async def test_health_names_all_frequent_errors():
    app = q.App("shop")

    @app.task(retry=q.Retry(attempts=1))
    async def charge(order: int) -> None:
        if order == 0:
            raise ValueError("rare")
        raise KeyError(f"order-{order}") if order % 4 else TimeoutError(f"no answer for order {order}")

    async with run_app(app, workers=1) as rig, open_admin(rig.client, "shop") as admin:
        for order in range(25):
            await charge.start(order)
        await rig.settle()
        text = (await reasons_of(admin))["steps_failing"]
        assert text.endswith("KeyError: * (72%); charge: TimeoutError: no answer for order * (24%)")


def test_errors_keep_what_they_share_and_status_codes_are_told_apart():
    failures = Failures()
    for status, order in (503, 1), (503, 22), (404, 3):
        failures.add(f"HTTP {status} from 'pay' for order {order}", 0)
    assert failures.recent(1).errors == {"HTTP 503 from 'pay' for order *": 2, "HTTP 404 from 'pay' for order 3": 1}


@pytest.mark.parametrize("behind", [-1, "5 min", None])
def test_invalid_behind_is_refused(behind):
    with pytest.raises(ConfigError, match="invalid behind="):
        q.App("shop").queue("pdf", behind=behind)


async def count_series(tasks):
    """Return the number of series of a worker in which each of so many tasks has ended once and waits once."""
    app, registry = q.App("large"), prometheus_client.CollectorRegistry()
    queue = app.queue("jobs")
    functions = list(declare_tasks(app, range(tasks), queue=queue).values())
    app.enable_metrics(registry)

    def scrape():
        return [sample for family in registry.collect() for sample in family.samples]

    def total(name, **labels):
        return sum(one.value for one in scrape() if one.name == name and labels.items() <= one.labels.items())

    async def is_counted():
        await asyncio.sleep(tasks / 1000)  # a scrape blocks the worker for longer in a large app
        has_backlog = any(one.labels.get("kind") == "stuck" for one in scrape())
        return has_backlog and total("quorate_app_queue_backlog", stage="waiting") == tasks

    async with quorate.aio.local() as client, app.run(client, ttl=PATIENCE):
        for batch in in_batches(functions, 50):
            await asyncio.gather(*(function.at(timeout=PATIENCE).execute(1) for function in batch))
        await queue.pause()
        await asyncio.gather(*(function.at(timeout=PATIENCE).start(1) for function in functions))
        await until(is_counted)
        return len(scrape())


@pytest.mark.parametrize(
    ("labeled_max", "tasks"), [(4, 24), pytest.param(queue_metrics.LABELED_TASKS_MAX, 1200, marks=pytest.mark.slow)]
)
@in_event_loop
async def test_series_of_tasks_are_as_many_as_the_manual_says(labeled_max, tasks, monkeypatch):
    if tasks < 100:
        speed_up_monitor(monkeypatch)
    for module in metrics, queue_metrics:
        monkeypatch.setattr(module, "LABELED_TASKS_MAX", labeled_max)
    few, many = await count_series(4), await count_series(tasks)
    assert (few <= 100 + 4 * 100, many <= 150) == (True, True)
