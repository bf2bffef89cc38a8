"""The tasks. Groups of django.contrib.auth serve as rows, so that the app needs no migration."""

import asyncio
import os
import threading

from django.contrib.auth.models import Group
from django.db import connection

import quorate.app as q

from .api import task

started = []
gate = threading.Event()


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
    if how == "give up":
        raise q.GiveUp("for good")
    if how == "later" and context.attempt == 1:
        raise q.RetryAfter(60)
    if how == "hang" and context.attempt == 1:
        threading.Event().wait()
    return object() if how == "object" else os.getpid()


@task
async def misbehave_async(how):
    if how == "exit":
        raise SystemExit(3)
    await asyncio.Event().wait()


@task
def look_up(id):
    return add.get_result(id).return_value


@task
def server_process():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]
