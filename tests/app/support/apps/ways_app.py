"""An app that runs a function of this module in every way that a worker has for user code."""

import contextvars
import gc
import multiprocessing
import os
import signal
import subprocess
import threading
import time
import weakref
from pathlib import Path

import quorate.app as q

app = q.App("ways")
ONCE = {"retry": q.Retry(attempts=1)}
THREADS = ["plain method", "plain step", "plain job", "plain task"]
WAYS = ["async method", "async step", "async job", "async task", *THREADS, "child"]
tenant = contextvars.ContextVar("tenant", default="nobody")
held = weakref.WeakSet()


def start_sentry():
    import sentry_sdk

    sentry_sdk.init(dsn="", default_integrations=False)
    sentry_sdk.set_tag("service", "shop")


if os.environ.get("WAYS_SENTRY"):
    start_sentry()


def folder():
    return Path(os.environ["WAYS_FOLDER"])


def note(text):
    with (folder() / "notes").open("a") as file:
        print(text, file=file)


def notes():
    return (folder() / "notes").read_text().splitlines() if (folder() / "notes").exists() else []


# What the code does


def switch_tenant():
    import sentry_sdk

    event = sentry_sdk.get_isolation_scope().apply_to_event({}, {})
    event = sentry_sdk.get_current_scope().apply_to_event(event, {})
    note(f"{tenant.get()} {event.get('user')} {event['tags']}")
    tenant.set("acme")
    sentry_sdk.set_user({"id": "anna"})
    sentry_sdk.get_current_scope().set_tag("order", "4711")


class Buffer:
    pass


def hold_and_fail():
    gc.disable()
    note(len(held))
    held.add(buffer := Buffer())
    error_class = q.GiveUp if len(notes()) == 2 else OSError
    last_error = error_class(type(buffer).__name__)  # a variable that refers to its own error, as in a loop of retries
    raise last_error


def fork_and_terminate():
    context = multiprocessing.get_context("fork")
    with context.Pool(1) as pool:
        assert pool.apply(abs, [-1]) == 1
    process = context.Process(target=time.sleep, args=[600])
    process.start()
    process.terminate()  # at once, when it may not have reset its signals yet
    process.join()
    note(signal.Signals(-process.exitcode).name)


def hang():
    note("hanging")
    threading.Event().wait()


def run_program():
    """Wait for a program in the first execution, and succeed in the next."""
    if notes():
        note(f"attempt {q.attempt()}")
    else:
        subprocess.run(["sh", "-c", 'echo $PPID $$ >> "$WAYS_FOLDER/notes"; exec sleep 600'], check=True)


def act():
    globals()[(folder() / "action").read_text()]()


# The ways


async def act_async():
    buffer = Buffer()  # the variables of a coroutine are freed in another way than those of a plain function
    try:
        act()
    except OSError as error:
        buffer.last_error = error
        raise
    finally:
        held.add(buffer)


@app.singleton
class Methods(q.Component[None]):
    @q.call
    async def run_async(self) -> None:
        await act_async()

    @q.call
    def run_plain(self) -> None:
        act()


@app.workflow(slots=1)
class Steps(q.Workflow[str, None]):
    async def run(self, kind: str) -> None:
        await (self.run_async() if kind == "async" else self.run_plain())

    @q.step(**ONCE)
    async def run_async(self) -> None:
        await act_async()

    @q.step(**ONCE)
    def run_plain(self) -> None:
        act()


@app.task(**ONCE)
async def async_task() -> None:
    await act_async()


@app.task(process=True, **ONCE)
def child() -> None:
    act()


plain_task = app.task(act, name="plain_task", **ONCE)
app.every(1e9, name="plain", retry=0)(act)
app.every(1e9, name="async", retry=0)(async_task.function)


async def perform(way, action):
    """Call ``action`` in one of the ``WAYS``, and wait for its end. Raises if it fails, except in a job."""
    from app.support.fault_rig import PATIENCE, until

    async def ended_runs():
        return [run.id for run in (await app.record(kind)).history[-1:]]

    (folder() / "next").write_text(action.__name__)
    (folder() / "next").replace(folder() / "action")
    kind, _, place = way.partition(" ")
    if place == "method":
        await getattr(Methods.at(timeout=PATIENCE), f"run_{kind}")()
    elif place == "step":
        await Steps.at(os.urandom(8).hex(), timeout=PATIENCE).execute(kind)
    elif place == "job":
        await until(ended_runs, [await app.trigger(kind)])
    else:
        await globals()[way.replace(" ", "_")].at(timeout=PATIENCE).execute()
