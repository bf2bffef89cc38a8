"""Tests that need the settings of a project. tests/app/django/test_project.py runs them with `manage.py test`."""
# ruff: noqa: PT009, PT027

import asyncio
import concurrent.futures
import contextlib
import datetime
import gc
import logging
import os
import sys
import threading
import time
import unittest
from unittest import mock

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.auth.models import Group
from django.core import checks
from django.core.management import CommandError, call_command
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created
from django.tasks import default_task_backend, exceptions, signals
from django.tasks.exceptions import InvalidTask
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings

import quorate.app as q
from quorate.app.database import tables
from quorate.app.delivery.outbox import Outbox
from quorate.app.django import url
from quorate.app.django.calls import TaskCaller
from quorate.app.django.management.commands import quorate_worker
from quorate.app.django.models import WaitingRow
from quorate.app.django.project import find_configured_app
from quorate.app.django.results import Enqueued
from quorate.app.model.context import current
from quorate.app.tasks.execution.executor import Execution
from quorate.app.tasks.processes import ProcessDied
from quorate.cli.commands.app.run import run
from quorate.cli.commands.app.workers import apply_options
from quorate.errors import ConfigError, LimitExceeded, RunCanceled, StepFailed
from quorate.testing import run_app_sync

from . import bare, extra, flows, tasks

logging.disable(logging.ERROR)
BACKEND = "quorate.app.django.Backend"
with_one_child = mock.patch("quorate.app.tasks.children.pool.count_cores", mock.Mock(return_value=1))
only_on_postgres = unittest.skipUnless(connection.vendor == "postgresql", "needs PostgreSQL")


def with_options(queues=("default",), by_queue=None, **options):
    options |= {} if by_queue is None else {"queues": by_queue}
    return override_settings(TASKS={"default": {"BACKEND": BACKEND, "QUEUES": queues, "OPTIONS": options}})


def worker(**options):
    return run_app_sync(default_task_backend.app, **options)


def plan(*arguments):
    """Return the settings of each app that `quorate_worker` would run with these arguments."""
    parser = quorate_worker.Command().create_parser("manage.py", "quorate_worker")
    options = quorate_worker.parse_options(vars(parser.parse_args(arguments)))
    del options["up"], options["reload"], options["with_console"]
    return list(quorate_worker.plan_workers(apply_options(**options)).values())


def fresh(result):
    result.refresh()
    return result


def hear_ends(test):
    """Return a list that gets the status, the attempts and the error's class of each `task_finished`."""
    heard = []

    def hear(task_result, **_):
        heard.append((task_result.status, task_result.attempts, sys.exc_info()[0]))

    signals.task_finished.connect(hear)
    test.addCleanup(signals.task_finished.disconnect, hear)
    return heard


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def query(text, *parameters):
    with connection.cursor() as cursor:
        cursor.execute(text, parameters or None)
        return cursor.fetchall() if cursor.description else []


class Tasks(TransactionTestCase):
    def setUp(self):
        tasks.started.clear()
        tasks.gate.clear()
        self.assertFalse(WaitingRow.objects.exists(), "a row of an earlier test is left")

    def test_result_has_the_arguments_from_the_row_until_the_end_of_the_retention(self):
        arguments = [2**70, "\ud800é", {"a": [1.5, None]}]
        result = tasks.echo.using(priority=7).enqueue(*arguments, b=(1, 2))
        self.assertLess(len(result.id), 64)
        self.assertEqual(tasks.echo.get_result(result.id), result)
        with worker() as rig:
            done = tasks.echo.get_result(result.id)
            self.assertEqual((done.status, done.worker_ids, done.errors), ("SUCCESSFUL", ["test"], []))
            self.assertEqual((done.task, done.enqueued_at), (result.task, result.enqueued_at))
            self.assertEqual(done.return_value, [done.args, done.kwargs])
            self.assertEqual(done.return_value, [arguments, {"b": [1, 2]}])
            with self.assertRaises(exceptions.TaskResultMismatch):
                tasks.add.get_result(result.id)
            rig.advance(datetime.timedelta(days=6))
            result.refresh()
            rig.advance(datetime.timedelta(days=2))
            self.assertRaises(exceptions.TaskResultDoesNotExist, result.refresh)

    def test_task_is_found_between_its_row_and_its_run(self):
        release, deliver = threading.Event(), Outbox.attempt

        async def deliver_later(*arguments):
            await asyncio.to_thread(release.wait, 60)
            return await deliver(*arguments)

        as_messages = mock.patch("quorate.app.database.mover.OutboxMover._row_of", return_value=None)
        with as_messages, mock.patch.object(Outbox, "attempt", deliver_later), worker() as rig:
            result = tasks.add.enqueue(1, 2)
            until(lambda: not WaitingRow.objects.exists())
            try:
                with self.assertRaises(q.NoSuchRun):
                    rig.call(default_task_backend._task_app.queues["default"].at(result.id).status())
                self.assertEqual(tasks.add.get_result(result.id), result)
            finally:
                release.set()
            rig.settle()
            self.assertEqual(fresh(result).return_value, 3)

    def test_status_never_goes_back(self):
        with worker():
            for number in range(20):
                result, seen = tasks.add.enqueue(number), []
                while not fresh(result).is_finished:
                    seen.append(result.status)
                self.assertEqual(seen, sorted(seen))

    def test_unknown_ids_do_not_exist(self):
        with worker():
            for id in ("", "123", 123, "default-" + 30 * "0", "other-" + 30 * "0", 1000 * "x", "\0"):
                self.assertRaises(exceptions.TaskResultDoesNotExist, default_task_backend.get_result, id)

    def test_rolled_back_task_never_runs(self):
        with worker() as rig:
            with contextlib.suppress(ValueError), transaction.atomic():
                result = tasks.store.enqueue("a")
                self.assertEqual(fresh(result).status, "READY")
                raise ValueError
            tasks.store_async.enqueue("b")
            rig.settle()
            self.assertRaises(exceptions.TaskResultDoesNotExist, result.refresh)
        self.assertEqual([group.name for group in Group.objects.all()], ["b"])

    def test_run_after_delays_a_task(self):
        for use_tz in (True, False):
            with override_settings(USE_TZ=use_tz), worker() as rig:
                due = q.now() + datetime.timedelta(hours=1)
                due = due if use_tz else due.astimezone().replace(tzinfo=None)
                result = tasks.add.using(run_after=due).enqueue(1)
                rig.advance(3599)
                self.assertEqual((fresh(result).status, tasks.add.get_result(result.id).task.run_after), ("READY", due))
                rig.advance(1)
                self.assertEqual(fresh(result).started_at, due)

    def test_one_attempt_by_default_and_the_end_of_a_long_traceback(self):
        with worker() as rig:
            result = tasks.fail.enqueue(5, 50_000 * "é")
            rig.advance(3600)
            self.assertEqual((fresh(result).status, result.attempts), ("FAILED", 1))
            [error] = result.errors
            self.assertIs(error.exception_class, ValueError)
            self.assertTrue(error.traceback.endswith("éé 1\n"))

    @with_options(retry=q.Retry(attempts=3, pause=10))
    def test_each_attempt_is_recorded_and_signaled(self):
        heard = []

        def hear(signal, task_result, **_):
            heard.append((task_result.status, task_result.attempts, sys.exc_info()[0]))

        for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
            signal.connect(hear)
            self.addCleanup(signal.disconnect, hear)
        with worker() as rig:
            result = tasks.fail.enqueue(2)
            rig.settle()
            self.assertEqual((fresh(result).status, result.attempts, result.finished_at), ("READY", 1, None))
            rig.advance(30)
            self.assertEqual(fresh(result).return_value, [result.id, "RUNNING", 2])
            self.assertEqual(
                [error.traceback[-17:] for error in result.errors], [f"ValueError: no {n}\n" for n in "12"]
            )
            self.assertIn("in fail", result.errors[0].traceback)
            self.assertEqual((result.last_attempted_at - result.started_at).total_seconds(), 30)
            running = [("READY", 0, None), *(("RUNNING", number, None) for number in (1, 2, 3))]
            self.assertEqual(heard, [*running, ("SUCCESSFUL", 3, None)])
            heard.clear()
            tasks.fail.enqueue(3)
            rig.advance(30)
            self.assertEqual(heard, [*running, ("FAILED", 3, ValueError)])

    @with_options(retry=3)
    def test_result_that_is_too_large_fails_once(self):
        result = tasks.misbehave.enqueue("large")
        with worker() as rig:
            rig.advance(3600)
            self.assertEqual((fresh(result).status, result.attempts), ("FAILED", 1))
            self.assertIn("the task's result has 2,000,007 bytes", result.errors[0].traceback)

    def test_task_inherits_nothing_and_leaves_nothing(self):
        import sentry_sdk

        sentry_sdk.init(dsn="", default_integrations=False)
        sentry_sdk.set_tag("service", "shop")
        self.addCleanup(sentry_sdk.get_global_scope().set_client, None)
        self.addCleanup(gc.enable)
        gc.disable()
        with worker() as rig:
            for task in 2 * [tasks.leave_traces, tasks.leave_traces_async]:
                task.enqueue()
                rig.settle()
        self.assertEqual(tasks.started, 4 * [("en-us", None, 0)])

    def test_task_runs_under_its_former_names(self):
        with mock.patch.object(tasks, "greet", extra.greet, create=True), with_options(name="moved"), worker() as rig:
            for name, arguments, value in ("former_add", "[[1], {}]", 1), ("greet", "[[], {}]", "hello"):
                id = default_task_backend._task_app.send(
                    Enqueued(1, f"shop.tasks.{name}", arguments, "default", 0, 0.0, None)
                )
                rig.settle()
                self.assertEqual(default_task_backend.get_result(id).return_value, value)

    def test_failing_receiver_does_not_fail_the_task(self):
        def refuse(**_):
            raise ValueError

        signals.task_finished.connect(refuse)
        self.addCleanup(signals.task_finished.disconnect, refuse)
        result = tasks.add.enqueue(1)
        with worker():
            self.assertEqual(fresh(result).return_value, 1)

    def test_unusual_ends_fail_only_their_task(self):
        expected = {"exit": SystemExit, "object": TypeError, "give up": q.GiveUp}
        expected["canceled"] = concurrent.futures.CancelledError
        results = [(tasks.misbehave.enqueue(how), cls) for how, cls in expected.items()]
        results.append((tasks.misbehave_async.enqueue("exit"), RuntimeError))
        results.append((tasks.misbehave_async.enqueue("canceled"), expected["canceled"]))
        later = tasks.misbehave.enqueue("later")
        with worker() as rig:
            for result, cls in results:
                self.assertEqual([error.exception_class for error in fresh(result).errors], [cls])
                self.assertEqual(result.status, "FAILED")
            self.assertEqual(fresh(later).status, "READY")
            rig.advance(60)
            self.assertEqual((fresh(later).status, later.attempts, later.errors), ("SUCCESSFUL", 2, []))

    @with_options(timeout=0.2)
    def test_timeout_cancels_an_async_task(self):
        result = tasks.misbehave_async.enqueue("hang")
        with worker():
            self.assertEqual(fresh(result).status, "FAILED")
            self.assertIn("TimeoutError", result.errors[0].traceback)

    @with_options(queues=["default", "late"], timeout=1, by_queue={"late": {"keep_late": True}})
    def test_late_result_counts_only_in_the_queue_that_keeps_it(self):
        heard = hear_ends(self)
        with worker() as rig:
            dropped = tasks.be_late.enqueue()
            rig.settle()
            kept = tasks.be_late.using(queue_name="late").enqueue()
            rig.settle()
            self.assertEqual((fresh(kept).return_value, kept.errors), ("late", []))
            [error] = fresh(dropped).errors
        self.assertIn("keep_late", error.traceback)
        self.assertEqual(heard, [("FAILED", 1, TimeoutError), ("SUCCESSFUL", 1, None)])

    @with_options(retention=3600, by_queue={"default": {"failed_retention": 3 * 3600, "min_retention": 60}})
    def test_failure_outlasts_a_result_with_failed_retention(self):
        with worker() as rig:
            done, failed = tasks.echo.enqueue(), tasks.fail.enqueue(5)
            rig.settle()
            rig.advance(2 * 3600)
            self.assertRaises(exceptions.TaskResultDoesNotExist, done.refresh)
            self.assertEqual(fresh(failed).status, "FAILED")
        self.assertEqual(
            default_task_backend.app.definitions["queue-default"].cls.__quorate_program__.min_retention, 60
        )

    @with_options(retry=q.Retry(attempts=3, pause=0, on=ValueError))
    def test_only_chosen_errors_are_retried(self):
        heard = hear_ends(self)
        with worker() as rig:
            for task, argument in (tasks.misbehave, "missing"), (tasks.fail, 5):
                task.enqueue(argument)
                rig.settle()
        self.assertEqual(heard, [("FAILED", 1, Group.DoesNotExist), ("FAILED", 3, ValueError)])

    def test_sentry_gets_one_event_for_a_task_that_fails_for_good(self):
        import sentry_sdk
        from sentry_sdk.integrations.logging import LoggingIntegration

        events = []

        class Transport(sentry_sdk.Transport):
            def capture_envelope(self, envelope):
                events.extend(filter(None, [envelope.get_event()]))

        options = {"default_integrations": False, "integrations": [LoggingIntegration()]}
        sentry_sdk.init(dsn="http://key@127.0.0.1/1", transport=Transport, **options)
        self.addCleanup(sentry_sdk.get_global_scope().set_client, None)
        with with_options(retry=q.Retry(attempts=2, pause=0)), worker() as rig:
            logging.disable(logging.WARNING)
            self.addCleanup(logging.disable, logging.ERROR)
            result = tasks.fail.enqueue(2)
            rig.settle()
        [event] = events
        self.assertEqual((event["tags"]["task"], event["extra"]["run_id"]), ("shop.tasks.fail", result.id))
        self.assertEqual(event["exception"]["values"][-1]["stacktrace"]["frames"][-1]["function"], "fail")

    def test_successful_task_is_written_once_after_its_claim(self):
        states = []
        with worker() as rig:
            rig.aio.running.tasks.editor.listeners.append(lambda old, new: states.append(new.state))
            result = tasks.add.enqueue(1)
            rig.settle()
            self.assertEqual((states, fresh(result).worker_ids), (["waiting", "completed"], ["test"]))

    @with_options(retry=q.Retry(attempts=8, pause=0))
    def test_history_keeps_the_latest_tracebacks_and_a_bounded_number_of_attempts(self):
        with mock.patch("quorate.app.django.queues.ATTEMPTS_MAX", 6), worker() as rig:
            result = tasks.fail.enqueue(100, 50_000 * "x")
            rig.settle()
            self.assertEqual([len(error.traceback) for error in fresh(result).errors], [100] * 3 + [32_000] * 3)

    @with_options(concurrency=1)
    def test_urgent_task_does_not_wait_for_a_burst(self):
        tasks.gate.set()
        with transaction.atomic():
            for number in range(200):
                tasks.hold.enqueue(number)
            tasks.hold.using(priority=1).enqueue("urgent")
        with mock.patch("quorate.app.database.selection.PAGE_ROWS", 8), worker():
            self.assertEqual((tasks.started[0], len(tasks.started)), ("urgent", 201))

    def test_canceled_task_has_failed(self):
        with worker() as rig:
            result = tasks.add.using(run_after=q.now() + datetime.timedelta(hours=1)).enqueue(1)
            rig.settle()
            rig.call(default_task_backend._task_app.queues["default"].at(result.id).cancel())
            rig.settle()
            self.assertEqual((fresh(result).status, result.errors[0].exception_class), ("FAILED", q.Canceled))

    @with_options(concurrency=1, queues=["default", "mail"])
    def test_higher_priorities_go_first_and_queues_do_not_wait_for_each_other(self):
        with worker() as rig:
            self.addCleanup(tasks.gate.set)
            first = tasks.hold.enqueue("first")
            until(lambda: fresh(first).status == "RUNNING")
            self.assertEqual(first.worker_ids, ["test"])
            waiting = [tasks.hold.using(priority=priority).enqueue(priority) for priority in (0, -100, 100, 5)]
            mail = tasks.add.using(queue_name="mail").enqueue(1)
            until(lambda: fresh(mail).is_finished)
            until(lambda: rig.call(default_task_backend.app.queues["default"].status()).waiting == 4)
            self.assertEqual({fresh(result).status for result in waiting}, {"READY"})
            tasks.gate.set()
            rig.settle()
        self.assertEqual(tasks.started, ["first", 100, 5, 0, -100])

    @with_options(concurrency=1, retry=q.Retry(attempts=3, pause=0))
    def test_free_worker_takes_the_tasks_of_a_busy_one_and_records_their_attempts(self):
        with worker(workers=2):
            self.addCleanup(tasks.gate.set)
            first = tasks.hold.enqueue("first")
            until(lambda: fresh(first).status == "RUNNING")
            [free] = {"test", "test-2"} - set(first.worker_ids)
            results = [tasks.fail.enqueue(2) for _ in range(12)]
            until(lambda: all(fresh(result).is_finished for result in results))
            tasks.gate.set()
        for result in results:
            self.assertEqual((result.status, result.worker_ids, len(result.errors)), ("SUCCESSFUL", [free] * 3, 2))

    def test_task_of_a_dead_worker_runs_again(self):
        with worker(workers=2) as rig:
            self.addCleanup(tasks.gate.set)
            result = tasks.hold.enqueue("a")
            until(lambda: tasks.started and fresh(result).status == "RUNNING")  # either may come first
            [dead] = [one for one in rig.aio.workers if one.name == result.worker_ids[0]]
            rig.call(rig.aio.kill(dead))
            until(lambda: len(tasks.started) == 2)
            tasks.gate.set()
            rig.settle()
            self.assertEqual((fresh(result).return_value, sorted(result.worker_ids)), ("a", ["test", "test-2"]))

    def test_run_id_is_the_id_of_the_result(self):
        with worker() as rig:
            results = [tasks.name_run.enqueue(), tasks.name_run_async.enqueue()]
            rig.settle()
            self.assertEqual([fresh(result).return_value for result in results], [result.id for result in results])

    def test_task_reads_the_result_of_another(self):
        with worker() as rig:
            first = tasks.add.enqueue(20, 22)
            rig.settle()
            second = tasks.look_up.enqueue(first.id)
            rig.settle()
            self.assertEqual(fresh(second).return_value, [os.getpid(), 42])

    @with_options(queues=[])
    def test_without_a_list_of_queues_any_name_is_allowed(self):
        result = tasks.add.using(queue_name="any name!").enqueue(1)
        with worker():
            self.assertEqual(tasks.add.get_result(result.id).task.queue_name, "any name!")
            self.assertEqual(fresh(result).return_value, 1)

    def test_refused_enqueue_stores_nothing(self):
        self.assertRaisesMessage(InvalidTask, 'add "shop.extra" to OPTIONS["modules"]', extra.greet.enqueue)
        self.assertRaises(TypeError, tasks.echo.enqueue, object())
        self.assertRaises(LimitExceeded, tasks.echo.enqueue, 1_000_000 * "x")
        self.assertFalse(WaitingRow.objects.exists())
        with with_options(modules=["shop.extra"]):
            result = extra.greet.enqueue()
            with worker():
                self.assertEqual(fresh(result).return_value, "hello")

    def test_row_that_names_another_module_imports_and_runs_nothing(self):
        marker = settings.BASE_DIR / "touched"
        (settings.BASE_DIR / "stranger.py").write_text(f"open({str(marker)!r}, 'w').close()\nrun = print\n")
        names = ["stranger.run", "os.mkdir", "shop.tasks.os.mkdir", "shop.tasks.Group", "shop.extra.greet", ""]
        sender, arguments = default_task_backend._task_app, f'[["{marker}"], {{}}]'
        ids = [sender.send(Enqueued(1, name, arguments, "default", 0, 0.0, None)) for name in names]
        self.assertRaises(exceptions.TaskResultDoesNotExist, default_task_backend.get_result, ids[0])
        with worker() as rig:
            for id in ids:
                status = rig.call(sender.queues["default"].at(id).status())
                self.assertEqual((status.status, status.steps), ("stuck", 0))
                self.assertIn("this worker has no task", status.reason)
                self.assertRaises(exceptions.TaskResultDoesNotExist, default_task_backend.get_result, id)
        self.assertFalse(marker.exists() or "stranger" in sys.modules)

    def test_task_that_is_deployed_later_waits_for_its_worker(self):
        with worker(workers=1) as rig:
            sender = default_task_backend._task_app
            with (
                mock.patch.dict(sender._declared_tasks, clear=True),
                mock.patch.multiple(tasks, add=None, former_add=None),
            ):
                id = sender.send(Enqueued(1, "shop.tasks.add", "[[1], {}]", "default", 0, 0.0, None))
                rig.settle()
                self.assertEqual(rig.call(sender.queues["default"].at(id).status()).status, "stuck")
            self.assertEqual(tasks.add.get_result(id).status, "READY")
            rig.call(rig.aio.kill(rig.aio.running))
            rig.call(rig.aio.start_worker())
            rig.settle()
            self.assertEqual((tasks.add.get_result(id).return_value, tasks.add.get_result(id).attempts), (1, 1))

    def test_worker_that_lacks_a_task_leaves_it_to_another(self):
        def find_task(path):
            return None if lacks_task and current.get() is None else sender.find_task(path)

        def begin_attempt(execution, row):
            nonlocal lacks_task
            lacks_task = execution.worker_name == "test"
            begin(execution, row)
            lacks_task = False

        sender, begin, lacks_task = default_task_backend._task_app, Execution._begin_attempt, False
        with (
            worker(workers=2) as rig,
            mock.patch.object(TaskCaller, "find_task", property(lambda _: find_task), create=True),
            mock.patch.object(Execution, "_begin_attempt", begin_attempt),
        ):
            results = [tasks.add.enqueue(number) for number in range(12)]
            rig.advance(600)
            self.assertLessEqual({fresh(result).status for result in results}, {"READY", "SUCCESSFUL"})
            rig.call(rig.aio.kill(rig.aio.workers[0]))  # a task that it has claimed too often is stuck until then
            rig.advance(600)
            self.assertEqual([fresh(result).return_value for result in results], list(range(12)))


@with_one_child
class Children(TransactionTestCase):
    def names(self):
        return {group.name for group in Group.objects.all()}

    @with_options(process=True, retry=q.Retry(attempts=3, pause=0))
    def test_tasks_in_children_have_signals_contexts_errors_and_enqueue(self):
        heard = hear_ends(self)
        with worker() as rig:

            def run(task, *arguments):
                result = task.enqueue(*arguments)
                rig.settle(120)
                return fresh(result)

            child, _ = run(tasks.pass_on, "first").return_value
            self.assertNotEqual(child, os.getpid())
            sent = ["RUNNING", "SUCCESSFUL", "RUNNING", "SUCCESSFUL", "RUNNING"]
            self.assertEqual(run(tasks.pass_on, "second").return_value, [child, sent])
            self.assertEqual(self.names(), {"first", "second"})

            result = run(tasks.name_run)
            self.assertEqual(result.return_value, result.id)

            result = run(tasks.fail, 2)
            self.assertEqual((result.return_value, result.worker_ids), ([result.id, "RUNNING", 2], ["test"] * 3))
            for number, error in enumerate(result.errors, 1):
                self.assertIs(error.exception_class, ValueError)
                self.assertRegex(error.traceback, rf"(?s)in fail\n.*ValueError: no {number}\n$")
            self.assertEqual(heard, [])

            result = run(tasks.misbehave, "missing")
            path = "django.contrib.auth.models.Group.DoesNotExist"
            self.assertEqual([error.exception_class_path for error in result.errors], [path] * 3)
            self.assertEqual([error.exception_class for error in run(tasks.misbehave, "large").errors], [q.GiveUp])
            self.assertEqual([(status, attempts) for status, attempts, _ in heard], [("FAILED", 3), ("FAILED", 1)])

            result = run(tasks.misbehave, "crash")
            self.assertEqual([error.exception_class for error in result.errors], [ProcessDied])
            self.assertNotEqual(result.return_value, child)

    @with_options(by_queue={"default": {"process": True}})
    def test_task_that_only_the_worker_has_waits(self):
        declared = default_task_backend._task_app._declared_tasks
        self.addCleanup(setattr, tasks.add.func, "__qualname__", "add")
        tasks.add.func.__qualname__ = "deleted"
        with mock.patch.dict(declared):
            declared[tasks.add.module_path] = tasks.add
            with worker() as rig:
                result = tasks.add.enqueue(1)
                rig.settle()
                self.assertEqual((fresh(result).is_finished, result.errors), (False, []))

    @with_options(by_queue={"default": {"process": True, "timeout": 0.2, "grace": 0}})
    def test_timeout_ends_a_plain_task(self):
        heard = hear_ends(self)
        result = tasks.misbehave.enqueue("hang")
        with worker():
            self.assertEqual([error.exception_class for error in fresh(result).errors], [TimeoutError])
        self.assertEqual(heard, [("FAILED", 1, TimeoutError)])

    @with_options(process=True, grace=120)
    def test_cancel_interrupts_a_task(self):
        heard = hear_ends(self)
        with worker() as rig:
            result = tasks.await_interruption.enqueue("a")
            until(lambda: self.names() == {"a began"})
            self.assertEqual((fresh(result).status, result.worker_ids), ("RUNNING", ["test"]))
            rig.call(default_task_backend._task_app.queues["default"].at(result.id).cancel())
            until(lambda: fresh(result).is_finished)
        self.assertIn("a was interrupted", self.names())
        self.assertEqual([error.exception_class for error in result.errors], [q.Canceled])
        self.assertEqual(heard, [("FAILED", 1, RunCanceled)])


class OwnApp(TransactionTestCase):
    def test_transactional_step_commits_its_rows_and_its_tasks_together(self):
        with run_app_sync(flows.app, provide={}) as rig, worker() as task_rig:
            with transaction.atomic():
                slow = flows.shop.send_sync(connection, flows.Checkout.at("1").start, "slow")
                refused = flows.shop.send_sync(connection, flows.Checkout.at("2").start, "refused")
            rig.advance(3600)
            task_rig.settle()
            self.assertEqual(rig.call(slow.result(timeout=60)), 1)
            self.assertRaises(StepFailed, rig.call, refused.result(timeout=60))
        self.assertEqual(sorted(group.name for group in Group.objects.all()), ["receipt for slow", "slow"])

    @with_one_child
    def test_child_process_uses_the_database_of_the_test_and_sends_no_mail(self):
        Group.objects.create(name="from the test")
        with run_app_sync(flows.app) as rig, worker() as task_rig:
            self.assertEqual(rig.call(flows.look_around_in_child.execute()), (["from the test"], True))
            self.assertEqual([rig.call(flows.switch_language_in_child.execute()) for _ in range(2)], 2 * ["en-us"])
            task_rig.settle()
        self.assertTrue(Group.objects.filter(name="from the child").exists())

    @with_one_child
    @override_settings(QUORATE_APP="shop.bare:app")
    def test_connections_are_closed_although_the_app_declares_no_database(self):
        with run_app_sync(find_configured_app()) as rig:
            for task in 2 * [bare.in_thread, bare.in_child]:
                self.assertFalse(rig.call(task.execute()), task)

    def server_processes(self, rig, task_rig):
        """Return the processes of the server that a task, a method, a job and a task of Django have used."""
        rig.call(flows.app.trigger("in_job"))
        result = tasks.server_process.enqueue()
        rig.settle()
        task_rig.settle()
        direct = [rig.call(flows.in_task.execute()), rig.call(flows.Probe.at().in_method())]
        return {*direct, flows.seen_by_job.pop(), fresh(result).return_value}

    @only_on_postgres
    def test_plain_functions_go_on_after_the_server_has_closed_their_connections(self):
        lasting = mock.patch.dict(connections.settings["default"], CONN_MAX_AGE=None, CONN_HEALTH_CHECKS=True)
        with lasting, run_app_sync(flows.app) as rig, worker() as task_rig:
            for _ in range(3):
                for process in self.server_processes(rig, task_rig):
                    self.assertEqual(query("SELECT pg_terminate_backend(%s, 60000)", process), [(True,)])

    @only_on_postgres
    def test_plain_functions_leave_no_connection_open(self):
        with run_app_sync(flows.app) as rig, worker() as task_rig:
            processes = list(self.server_processes(rig, task_rig))
            self.assertEqual(len(processes), 4)
            until(lambda: not query("SELECT 1 FROM pg_stat_activity WHERE pid = ANY (%s)", processes))

    @only_on_postgres
    def test_async_task_goes_on_after_the_server_has_closed_its_connection(self):
        self.addCleanup(lambda: asyncio.run(sync_to_async(connections.close_all)()))
        with run_app_sync(flows.app) as rig:
            for _ in range(2):
                process = rig.call(flows.in_async_task.execute())
                self.assertEqual(query("SELECT pg_terminate_backend(%s, 60000)", process), [(True,)])


class LastingConnections(TransactionTestCase):
    databases = "__all__"

    def setUp(self):
        self.opened = []  # also keeps the garbage collector from closing them
        connection_created.connect(self.note_connection)
        self.addCleanup(connection_created.disconnect, self.note_connection)
        for entry in connections.settings.values():
            self.addCleanup(entry.update, CONN_MAX_AGE=0)
            entry["CONN_MAX_AGE"] = 600

    def note_connection(self, connection, **_):
        if threading.current_thread() is not threading.main_thread():
            self.opened.append((threading.current_thread().name, connection))

    def threads_with_connections(self):
        return {name for name, one in self.opened if one.connection is not None}

    @contextlib.contextmanager
    def after_all_kinds_of_work(self):
        with run_app_sync(flows.app) as rig, run_app_sync(bare.app) as bare_rig, worker() as task_rig:
            results = [tasks.connect_everywhere.enqueue(), tasks.connect_everywhere_async.enqueue()]
            rig.call(flows.Checkout.at("1").execute("vase"))
            bare_rig.call(bare.in_thread.execute())
            if connection.vendor == "postgresql":
                OwnApp.server_processes(self, rig, task_rig)
            task_rig.settle()
            self.assertEqual({fresh(result).status for result in results}, {"SUCCESSFUL"})
            yield

    def test_idle_threads_close_their_connections_when_they_end(self):
        relays = {"shop-default_0", "django-default_0"}
        with mock.patch("quorate.app.model.threads.IDLE_SECONDS", 0.01), self.after_all_kinds_of_work():
            until(lambda: self.threads_with_connections() == relays)

    def test_worker_keeps_its_connections_until_it_stops(self):
        with mock.patch("quorate.app.model.threads.IDLE_SECONDS", 600), self.after_all_kinds_of_work():
            self.assertTrue(any("handler" in name for name in self.threads_with_connections()))
        until(lambda: not self.threads_with_connections())


class WithoutCommits(TestCase):
    def test_worker_is_refused_because_it_would_see_nothing(self):
        with self.assertRaisesMessage(ConfigError, "use TransactionTestCase"), worker():
            pass


class Tables(TransactionTestCase):
    def describe(self):
        with connection.cursor() as cursor:
            introspection = connection.introspection
            return {
                name: (
                    introspection.get_table_description(cursor, name),
                    introspection.get_constraints(cursor, name),
                    query("SELECT indexdef FROM pg_indexes WHERE tablename = %s ORDER BY 1", name)
                    if connection.vendor == "postgresql"
                    else [row[1:] for row in query(f"PRAGMA index_list({name})")],
                )
                for name in tables.COLUMNS
            }

    def test_migrations_create_the_present_tables(self):
        """If this fails, add a migration. A released one never changes."""
        migrated = self.describe()
        call_command("migrate", "quorate", "zero", verbosity=0)
        self.assertRaisesMessage(ConfigError, "manage.py migrate", tasks.add.enqueue, 1)
        flows.shop.create_tables_sync("default")
        self.assertEqual(self.describe(), migrated)
        tasks.add.enqueue(1)
        call_command("migrate", "quorate", verbosity=0)
        self.assertEqual(WaitingRow.objects.count(), 1)

    @only_on_postgres
    def test_migration_revokes_public_rights(self):
        call_command("migrate", "quorate", "zero", verbosity=0)
        for kind in ("TABLES", "SEQUENCES"):
            query(f"ALTER DEFAULT PRIVILEGES GRANT ALL ON {kind} TO PUBLIC")
        call_command("migrate", "quorate", verbosity=0)
        rights = "SELECT relname FROM pg_class, aclexplode(relacl) WHERE relname ~ '^quorate' AND grantee = 0"
        self.assertEqual(query(rights), [])


class Settings(SimpleTestCase):
    def assert_finds(self, id, text):
        [message] = [message for message in checks.run_checks() if message.id.startswith("quorate")]
        self.assertEqual(message.id, f"quorate.{id}")
        self.assertIn(text, str(message))

    def database(self, **changes):
        return mock.patch.dict(connections.settings["default"], changes)

    def test_check_finds_wrong_options(self):
        for options, text in [
            ({"retries": 3}, "unknown option 'retries'"),
            ({"retry": "3"}, "invalid attempts='3'"),
            ({"timeout": -1}, "timeout"),
            ({"timeout": 0}, "invalid timeout=0"),
            ({"exclude": "shop"}, "expected a list"),
            ({"retention": "a week"}, "retention"),
            ({"min_retention": -1}, "invalid min_retention=-1"),
            ({"concurrency": 0}, "invalid concurrency=0"),
            ({"name": "my shop"}, "invalid app name"),
            ({"database": "absent"}, "'absent' is not the alias"),
            ({"database": None}, "invalid name of a database"),
            ({"modules": "shop.extra"}, "expected a list"),
            ({"modules": ["shop.absent"]}, "No module named 'shop.absent'"),
            ({"process": "yes"}, "invalid process='yes'"),
            ({"grace": 1}, "grace applies only to a child process"),
            ({"process": True, "grace": -1}, "grace"),
            ({"keep_late": 1}, "invalid keep_late=1"),
            ({"by_queue": ["default"]}, "expected options by queue"),
            ({"by_queue": {"pdf": {}}}, "unknown queue 'pdf'"),
            ({"by_queue": {"default": {"name": "x"}}}, "[\"default\"]: unknown option 'name'"),
            ({"by_queue": {"default": {"timeout": "1"}}}, '["default"]: invalid timeout'),
            ({"queues": ["default", "two words"]}, "invalid queue 'two words'"),
        ]:
            with self.subTest(options), with_options(**options):
                self.assert_finds("E001", text)

    def test_check_refuses_ambiguous_retries(self):
        for options in {"retry": None}, {"by_queue": {"default": {"retry": None}}}:
            with with_options(**options):
                self.assert_finds("E001", "forever")

    @only_on_postgres
    def test_worker_runs_no_more_threads_than_its_pool_allows(self):
        with self.database(OPTIONS={"pool": {"max_size": 5}}):
            self.assert_finds("W002", '"max_size" to 17')
            self.assertEqual([settings.threads for settings in plan()], [4])

    def test_check_finds_wrong_settings(self):
        for changes, text in [
            ({"QUORATE_APP": "shop.absent:app"}, "No module named"),
            ({"QUORATE_APP": "shop.flows:shop"}, 'expected "MODULE:APP"'),
            ({"QUORATE_APP": 1}, 'expected "MODULE:APP"'),
            ({"TASKS": {"default": {"BACKEND": BACKEND}, "other": {"BACKEND": BACKEND}}}, "two apps have the name"),
        ]:
            with self.subTest(changes), override_settings(**changes):
                self.assert_finds("E003", text)
        with mock.patch("django.apps.apps.is_installed", lambda name: name != "quorate.app.django"):
            self.assert_finds("E002", "INSTALLED_APPS")

    def test_worker_refuses_an_unknown_queue(self):
        with self.assertRaisesMessage(CommandError, "unknown queue 'mail': TASKS has default"):
            call_command("quorate_worker", "--queue=mail")

    @with_options(concurrency=20, queues=["default", "mail"])
    def test_worker_has_a_thread_for_each_task_that_it_may_run(self):
        for arguments, counts in [
            ([], [40, 16]),
            (["--queue=mail"], [20, 16]),
            (["--threads=3"], [3, 3]),
            (["--queue=default, mail"], [40, 16]),
        ]:
            with self.subTest(arguments), override_settings(QUORATE_APP="shop.flows:app"):
                self.assertEqual([settings.threads for settings in plan(*arguments)], counts)

    @override_settings(QUORATE_APP="shop.flows:app")
    def test_worker_gives_each_app_its_queues_and_labels(self):
        for arguments, expected in [
            (["--queue=default"], [(("queue-default",), (), False), ((), (), False)]),
            (["--queue=pdf"], [((), ("pdf",), False)]),
            (["--queue=pdf,default"], [(("queue-default",), (), False), ((), ("default", "pdf"), False)]),
            (["--label=gpu", "--dedicated"], [(("queue-default",), (), False), (("gpu",), (), True)]),
        ]:
            with self.subTest(arguments), mock.patch.dict(flows.app.queues, pdf=None):
                self.assertEqual([(one.labels, one.queues, one.dedicated) for one in plan(*arguments)], expected)

    def test_worker_has_all_options_of_the_command_quorate_and_its_checks(self):
        text = quorate_worker.Command().create_parser("manage.py", "quorate_worker").format_help()
        self.assertEqual([one.name for one in run.params if one.opts[0] not in text], ["target", "up", "parent"])
        for options, error in [
            ({"workers": 0}, "'--workers': 0 is not in the range"),
            ({"stop_seconds": "soon"}, "'soon' is not a valid duration"),
            ({"queue": ["mail"]}, "unknown queue 'mail'"),
            ({"workers": 2, "advertise": "host:1"}, "omit the port"),
        ]:
            with self.subTest(options), self.assertRaisesMessage(CommandError, error):
                call_command("quorate_worker", **options)

    @with_options(database="second")
    @override_settings(QUORATE_APP="shop.flows:app")
    def test_command_quorate_uses_the_database_of_the_app_that_it_names(self):
        module = "quorate.app.django.management.commands.quorate"
        for command, alias in {
            "app status django": "second",
            "app runs list shop --error django": "default",
            "app run shop.flows:app": "default",
            "lock disk -- df -h": "second",
        }.items():
            with mock.patch(f"{module}._project_url") as project_url, mock.patch(f"{module}.main.main"):
                call_command("quorate", *command.split())
            project_url.assert_called_once_with(alias)

    def test_url_of_the_settings_comes_first(self):
        with mock.patch.dict("os.environ", QUORATE_URL="unix:/environment"):
            self.assertEqual(url(), "unix:/environment")
            with override_settings(QUORATE_URL="unix:/settings"):
                self.assertEqual(url(), "unix:/settings")

    @unittest.skipUnless(connection.vendor == "sqlite", "needs SQLite")
    def test_limits_of_sqlite_are_explained(self):
        with self.database(OPTIONS={}):
            self.assert_finds("W001", '"transaction_mode": "IMMEDIATE"')
        with self.database(NAME=settings.BASE_DIR / (100 * "x")):
            self.assert_finds("E003", "shorter path")
        with self.database(NAME=":memory:"), self.assertRaisesMessage(ConfigError, '["TEST"]'), worker():
            pass
