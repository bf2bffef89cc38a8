"""The ordinary functions and classes that generated programs use, in workers and in the reference model alike."""

import asyncio
import contextlib
import dataclasses
import decimal
import enum
import functools
import os

import pydantic

import quorate.app as q
from quorate.errors import QuorateError
from simulator.machines.app_database import SqlError


class Declined(Exception):
    """The error that every generated program declares with ``app.error``."""


class Broken(Exception):
    """An error of steps and component methods that the program does not declare with ``app.error``."""


class Unlisted(Exception):
    """An undeclared error of steps that is not among ``RETRIED``."""


RETRIED = (Broken, TimeoutError, QuorateError, SqlError)
"""The ``Retry(on=)`` of the steps that have one."""


class Bug(Exception):
    """Raised by a workflow's ``run()`` itself, to simulate a bug that makes the run stuck."""


def each(at, count):
    """Return ``count`` labels, "<at>.0", "<at>.1" and so on, for the rounds of a loop or the items of a map."""
    return [f"{at}.{number}" for number in range(count)]


def join(results, reraises=False):
    """Join results into a string, and return its last 100 characters. An error is represented by its class name.

    With ``reraises``, raise the first ``StepFailed`` or ``Declined`` instead.
    """
    if reraises and (failures := [result for result in results if isinstance(result, (q.StepFailed, Declined))]):
        raise failures[0]
    kinds = (asyncio.CancelledError, q.Canceled, q.StepFailed, q.WaitTimeout, Declined, Bug, BaseException)
    texts = (
        result if isinstance(result, str) else next(kind for kind in kinds if isinstance(result, kind)).__name__
        for result in results
    )
    return "".join(texts)[-100:]


async def race(*coroutines):
    """Return the result of the first coroutine to end, and cancel the others."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    winner = next(task for task in tasks if task.done())
    for task in tasks:
        task.cancel()
    return winner.result()


def with_options(target, id, options, **at):
    """Return a run's handle, and the options to pass to its ``start()``.

    ``target`` is a workflow class or a ``q.Task``. A ``q.Task`` takes its start options in ``at()`` instead, so the
    returned options are then empty. Further keyword arguments go to ``target.at()``.
    """
    if not isinstance(target, q.Task):
        return target.at(id, **at), options
    group, priority, after, deadline = map(options.get, ("group", "priority", "after", "deadline"))
    return target.at(id, group=group, priority=priority, after=after, deadline=deadline, **at), {}


def enum_member(name):
    """Return ``name`` as a member of a ``str`` enum."""
    return enum.Enum("Name", {name: name}, type=str)[name]


def random_text():
    return os.urandom(4).hex()


def set_precision():
    """Give this asyncio task a non-default decimal context. Results then differ if Quorate does not propagate it."""
    decimal.setcontext(decimal.Context(prec=5))


def traced(function):
    """A decorator that changes nothing. It stands in for the decorators that users put on their code."""

    @functools.wraps(function)
    async def wrapper(*arguments):
        return await function(*arguments)

    return wrapper


def count_as_thread(task):
    """Let the attempts of an async task take the places of threads, as those of a plain function do."""
    program = task.workflow.__quorate__.cls.__quorate_program__
    program.task_step = program.task_step._replace(is_async=False)


NAMES = {
    "Bug": Bug, "Declined": Declined, "asyncio": asyncio, "dataclass": dataclasses.dataclass, "each": each,
    "join": join, "q": q, "race": race, "suppress": contextlib.suppress, "traced": traced, "Decimal": decimal.Decimal,
    "BaseModel": pydantic.BaseModel, "Field": pydantic.Field, "random_text": random_text, "enum_member": enum_member,
    "count_as_thread": count_as_thread, "RETRIED": RETRIED,
}  # fmt: skip
"""The globals of every generated program."""
