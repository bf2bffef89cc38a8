"""The tasks. Groups of django.contrib.auth serve as rows, so that the app needs no migration."""

import asyncio
import concurrent.futures
import multiprocessing
import os
import signal
import threading
import time
import weakref

from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import connection, connections
from django.tasks import default_task_backend, signals, task
from django.utils import translation

import quorate.app as q
from quorate.app.model.context import current

started = []
heard_here = []
gate = threading.Event()
meeting = threading.Barrier(16)
held = weakref.WeakSet()


@task
def add(a, b=0):
    return a + b


@task
def echo(*args, **kwargs):
    return [args, kwargs]


@task
def store(name):
    return Group.objects.create(name=name).name


@task
async def store_async(name):
    return (await Group.objects.acreate(name=name)).name


@task
def hold(name):
    started.append(name)
    assert gate.wait(60)
    return name


@task(takes_context=True)
def fail(context, times, text="no"):
    if context.attempt <= times:
        raise ValueError(f"{text} {context.attempt}")
    return [context.task_result.id, context.task_result.status, len(context.task_result.errors)]


@task(takes_context=True)
def misbehave(context, how):
    if how == "exit":
        raise SystemExit(3)
    if how == "canceled":
        raise concurrent.futures.CancelledError
    if how == "give up":
        raise q.GiveUp("for good")
    if how == "later" and context.attempt == 1:
        raise q.RetryAfter(60)
    if how == "hang" and context.attempt == 1:
        threading.Event().wait()
    if how == "crash" and context.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "missing":
        Group.objects.get(name="missing")
    if how == "large":
        return 2_000_000 * "x"
    if how == "fork":
        with multiprocessing.get_context("fork").Pool(1) as pool:
            pool.apply(abs, [1])
    return object() if how == "object" else os.getpid()


@task
def name_run():
    return q.run_id()


@task
async def name_run_async():
    return q.run_id()


@task
def be_late():
    """Return when the worker has noticed the timeout."""
    while not current.get().runtime.threads.overdue():
        time.sleep(0.005)
    return "late"


@task
def await_interruption(name):
    try:
        Group.objects.create(name=f"{name} began")
        threading.Event().wait()
    except q.Interrupted:
        Group.objects.create(name=f"{name} was interrupted")
        raise


@task
def pass_on(name):
    """Return the signals that this process has sent so far, and enqueue another task."""
    store_async.enqueue(name)
    return [os.getpid(), heard_here]


def hear_here(task_result, **_):
    heard_here.append(task_result.status)


if multiprocessing.parent_process() is not None:
    signals.task_started.connect(hear_here)
    signals.task_finished.connect(hear_here)


@task
async def misbehave_async(how):
    if how == "exit":
        raise SystemExit(3)
    if how == "canceled":
        raise asyncio.CancelledError
    await asyncio.Event().wait()


@task
def look_up(id):
    return [os.getpid(), default_task_backend.get_result(id).return_value]


@task
def server_process():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]


former_add = add


@task
def meet():
    """Keep a connection until as many tasks have one as a worker runs by default."""
    Group.objects.count()
    meeting.wait(60)


def switch_language():
    language = translation.get_language()
    translation.activate("de")
    return language


@task
def leave_traces():
    import sentry_sdk

    started.append((switch_language(), sentry_sdk.get_isolation_scope().apply_to_event({}, {}).get("user"), len(held)))
    sentry_sdk.set_user({"id": "anna"})
    held.add(buffer := threading.Event())
    raise OSError(type(buffer).__name__)


@task
async def leave_traces_async():
    buffer = threading.Event()
    try:
        leave_traces.func()
    finally:
        held.add(buffer)


@task
def connect_everywhere():
    for one in connections.all():
        one.ensure_connection()


@task
async def connect_everywhere_async():
    await sync_to_async(connect_everywhere.func)()
