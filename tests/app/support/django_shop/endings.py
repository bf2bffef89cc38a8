"""Each way to end an attempt, for each kind of task. tests/app/django/test_project.py runs these tests."""
# ruff: noqa: PT009

import asyncio
import contextlib
import functools
import uuid

from django.db import connections
from django.tasks import default_task_backend, signals
from django.test import TransactionTestCase

import quorate.app as q
from quorate import aio
from quorate.app.workflows.operations.control import RunControl
from quorate.testing import run_app_sync

from . import lingering
from .lingering import events_of, note
from .tests import fresh, until, with_one_child, with_options, worker

with_queue = functools.partial(with_options, modules=["shop.lingering"], concurrency=1)


def begin(enqueue):
    """Return the name of a task that has begun, and what ``enqueue`` has returned."""
    result = enqueue(name := uuid.uuid4().hex)
    until(lambda: events_of(name))
    return name, result


def end(rig, running, workflow, id, how):
    control = RunControl(running.app.name, running.caller, running.watcher.table, 60)
    rig.call(getattr(control, how)(workflow, id))


class Endings(TransactionTestCase):
    def from_both_workers(self, rig, enqueue):
        """Yield each worker with a task that has begun. Only one of them has room to execute these tasks."""
        for running in rig.aio.workers:
            yield running, *begin(enqueue)

    @contextlib.contextmanager
    def one_free_worker(self, app, enqueue):
        with run_app_sync(app, workers=2) as rig:
            name, _ = begin(enqueue)
            try:
                yield rig
            finally:
                note(name, "released")

    def wait_until_left(self, rig, name, is_thread):
        if is_thread:
            until(lambda: any(running.runtime.threads.canceled for running in rig.aio.workers))
            note(name, "released")
        until(lambda: "left" in events_of(name))

    def assert_failed(self, result, cls):
        until(lambda: fresh(result).is_finished and events_of(result.id))
        errors = [error.exception_class for error in result.errors]
        self.assertEqual((result.status, errors, events_of(result.id)), ("FAILED", [cls], ["FAILED"]))

    def check_tasks_of_django(self, *, has_threads):
        with self.one_free_worker(default_task_backend.app, lingering.django_plain.enqueue) as rig:
            for task in lingering.django_async, lingering.django_plain:
                for how in "end", "cancel":
                    for running, name, result in self.from_both_workers(rig, task.enqueue):
                        end(rig, running, "queue-default", result.id, how)
                        self.wait_until_left(rig, name, has_threads and task is lingering.django_plain)
                        self.assert_failed(result, q.Canceled)

    def check_own_task(self, task):
        with self.one_free_worker(lingering.app, lingering.own_plain.enqueue) as rig:
            rig.aio.clock._settle = lambda: asyncio.sleep(0)  # tasks hang, so the app would never settle
            for how in "end", "cancel", "deadline":
                runs = self.from_both_workers(rig, lambda name: rig.call(task.at(deadline=60).start(name)))
                for running, name, run in runs:
                    if how == "deadline":
                        rig.advance(61)
                    else:
                        end(rig, running, run.definition.name, run.id, how)
                    self.wait_until_left(rig, name, task is lingering.own_plain)


class InWorker(Endings):
    @with_queue()
    def test_operator_ends_a_task_of_django(self):
        self.check_tasks_of_django(has_threads=True)

    def test_operator_or_deadline_ends_an_own_task(self):
        self.check_own_task(lingering.own_async)
        self.check_own_task(lingering.own_plain)

    def test_timeout_cancels_an_async_task_once(self):
        for keep_late in False, True:
            with with_queue(timeout=0.3, keep_late=keep_late), worker():
                self.assert_failed(result := lingering.django_async.enqueue(keep_late), TimeoutError)
                if events_of(keep_late):  # on a busy machine, the time may be up before the code begins
                    self.assertEqual(events_of(keep_late), ["began", "left"])
                    self.assertIn("in wait_async", result.errors[0].traceback)

    @with_queue()
    def test_async_task_does_not_keep_the_connection_of_a_receiver(self):
        def connect(**_):
            used.append(connections["default"])
            used[0].ensure_connection()

        used = []
        signals.task_started.connect(connect)
        self.addCleanup(signals.task_started.disconnect, connect)
        with worker() as rig:
            _, result = begin(lingering.django_async.enqueue)
            self.assertIsNone(used[0].connection)
            end(rig, rig.aio.running, "queue-default", result.id, "cancel")

    @with_queue()
    def test_stop_cancels_an_async_task_and_does_not_finish_it(self):
        async def stop_twice():
            async with aio.local() as client:
                for count in 1, 2:
                    async with app.run(client, labels=["queue-default"], stop_seconds=0.5, ttl=60):
                        await asyncio.to_thread(until, lambda: events_of("stop").count("began") == count)  # noqa: B023
                    await asyncio.to_thread(until, lambda: events_of("stop").count("left") == count)  # noqa: B023

        app, result = default_task_backend.app, lingering.django_async.enqueue("stop")
        asyncio.run(stop_twice())
        self.assertEqual(events_of(result.id), [])


@with_one_child
class InChild(Endings):
    @with_queue(process=True, grace=60)
    def test_operator_ends_a_task_of_django(self):
        self.check_tasks_of_django(has_threads=False)

    def test_operator_or_deadline_ends_an_own_task(self):
        self.check_own_task(lingering.own_child)
