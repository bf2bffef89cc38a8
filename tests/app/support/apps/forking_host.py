"""A program that uses Quorate and then forks: ``forking_host.py FORK STATE...``, with QUORATE_URL.

Each function in ``STATES`` creates one kind of state, and checks it in the child and then in the parent. A child ends
with ``sys.exit()``, so it leaves its parent's ``with`` blocks and runs exit handlers and finalizers.
"""

import asyncio
import contextlib
import contextvars
import ctypes
import faulthandler
import fcntl
import functools
import gc
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import quorate
import quorate.app as q
from polling import until
from quorate._process.forks import after_fork, resume_in_child

FORKS = {"python": os.fork, "libc": ctypes.PyDLL(None).fork}  # test_uwsgi.py has forks without the GIL
STATES = {}
PATIENCE = 60

app = q.App("forking")


@app.task
def echo(text: str) -> str:
    return text


@app.task
def enqueue_in_forks() -> list[str]:
    return [in_child(lambda: echo.enqueue("child"), exit=os._exit) for _ in range(2)]


def state(function):
    STATES[function.__name__] = function
    return function


def in_child(function, exit=sys.exit):
    """Call a function in a fork, and return its result as text."""
    reading, writing = os.pipe()
    if not (child := FORKS[sys.argv[1]]()):
        signal.alarm(PATIENCE)
        gc.collect()
        os.write(writing, str(function()).encode())
        exit(0)
    os.close(writing)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    with open(reading, encoding="utf-8") as result:
        return result.read()


def start_program_as_a_library():
    """Fork and exec, as a C library does for a helper program."""
    with mock.patch.object(subprocess, "__name__", "library"):
        subprocess.run(["true"], check=True, user=os.getuid())


def is_refused(function):
    try:
        function()
    except quorate.QuorateError:
        return True
    return False


def count_descriptors(path):
    count = 0
    for name in os.listdir("/dev/fd"):
        with contextlib.suppress(OSError):
            count += os.path.samestat(os.fstat(int(name)), os.stat(path))
    return count


def assert_distinct(function):
    assert len({function(), in_child(function), in_child(function), function()}) == 4


@contextlib.contextmanager
def worker_in_thread():
    loop, running, parent = asyncio.new_event_loop(), app.run(ttl=PATIENCE), os.getpid()
    threading.Thread(target=loop.run_forever, daemon=True).start()

    def call(coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, loop).result()

    call(running.__aenter__())
    try:
        yield call
    finally:
        (call if os.getpid() == parent else asyncio.run)(running.__aexit__(None, None, None))


async def execute(task, *arguments):
    return await task.at(timeout=PATIENCE).execute(*arguments)


@state
def ids():
    def enqueue():
        with app.connect_sync():
            return echo.enqueue("a")

    assert_distinct(enqueue)


@state
def connection_of_enqueue():
    assert_distinct(lambda: echo.enqueue("a"))
    assert_distinct(lambda: asyncio.run(echo.aenqueue("a")))


@state
def ids_of_an_attempt():
    with worker_in_thread() as call:
        assert len(set(call(execute(enqueue_in_forks)))) == 2


@state
def sync_connection():
    with worker_in_thread(), app.connect_sync() as running:
        assert_distinct(lambda: running.call(execute(echo, echo.enqueue("a"))))


@state
def worker():
    with worker_in_thread() as call:
        run = echo.at("early")
        assert in_child(lambda: is_refused(lambda: asyncio.run(run.execute("a")))) == "True"
        assert call(execute(echo, "b")) == "b"


@state
def metrics():
    from prometheus_client import CollectorRegistry

    def count_calls():
        return sum(
            sample.value for family in registry.collect() if family.type == "counter" for sample in family.samples
        )

    app.enable_metrics(registry := CollectorRegistry())
    with worker_in_thread() as call:
        call(execute(echo, "a"))
        assert count_calls()
        assert float(in_child(count_calls)) == 0


@state
def client():
    with quorate.connect() as client:
        assert_distinct(lambda: str(client.increment("count")))
        assert in_child(lambda: in_child(lambda: client.increment("count"))) == "5"


@state
def locks_and_sessions():
    def check():
        assert is_refused(lock.release)
        assert is_refused(session.close)
        assert is_refused(lambda: client.put("child", b"", session=session))
        assert not client.lock("held").acquire(timeout=0)
        with client.lock("free"):
            return lock.held

    client = quorate.connect()
    with client, client.session() as session, client.lock("held") as lock, client.group("group").join("parent"):
        client.put("ephemeral", b"", session=session)
        assert in_child(check) == "False"
        assert lock.held
        assert [claim.token for claim in lock.holders()] == [lock.token]
        assert len(client.group("group").members()) == 1
        assert client.get("ephemeral") is not None


@state
def kinds_of_locks():
    """The child competes with its parent like any other process, also through the parent's objects."""
    with quorate.connect() as client:
        for lock in (
            client.lock("reentrant", reentrant=True), client.lock("limited", max_hold=10 * PATIENCE),
            client.sticky_lock("sticky"), client.multi_lock(["one", "two"]), client.rwlock("rw").write(),
        ):  # fmt: skip
            with lock:
                assert in_child(lambda lock=lock: lock.held or lock.acquire(timeout=0)) == "False", lock
                assert lock.held
            assert in_child(lambda lock=lock: lock.acquire(timeout=PATIENCE), os._exit) == "True", lock


@state
def callback_of_a_lock():
    """The parent releases its lock, and the child takes it. Neither has lost anything."""

    def take():
        with client.lock("watched", timeout=PATIENCE):
            return grant.over

    with quorate.connect() as client:
        lock = client.lock("watched", on_lost=lambda reason: os._exit(1))
        lock.acquire()
        grant, release = lock._flag.sole_grant, functools.partial(lock.release, token=lock.token)
        threading.Thread(target=lambda: until(lock.waiters) and release(), daemon=True).start()
        assert in_child(take) == "None"


@state
def other_recipes():
    with quorate.connect() as client:
        queue, semaphore, election = client.queue("taken"), client.semaphore("permits", 1), client.election("leader")
        queue.put(b"")
        with queue.get(), semaphore.acquire(), election.campaign(), client.watch("key") as watch:
            with client.double_barrier("barrier", 1) as party:
                assert in_child(lambda: party.inside) == "False"
            assert queue.get(timeout=0) is None
            assert semaphore.holders()
            assert election.leader()
            client.put("key", b"1")
            assert next(watch).value == b"1"


@state
def ids_of_queue_items():
    """An id begins with a revision, which is equal for processes that put at the same time."""
    with quorate.connect() as client:
        queue = client.queue("items")
        assert_distinct(lambda: queue.put(b"").partition("-")[2])


@state
def live_views():
    def follow():
        client.put("config/rate", b"2")
        with client.group("ring").join("child"), client.services.register("api", "127.0.0.1", 2):
            until(lambda: settings.get("rate") == 2 and len(ring) == 1)
            until(lambda: client.services.pick("api").port == 2)

    with quorate.connect() as client, client.services.register("api", "127.0.0.1", 1):
        settings, ring = client.mapping("config/"), client.ring("ring")
        client.services.pick("api")
        with client.services._caches["api"]._pickers[None]._rotation.lock:  # as if another thread were picking
            in_child(follow)
        until(lambda: settings.get("rate") == 2)
        until(lambda: [instance.port for instance in client.services.discover("api")] == [1])


@state
def generator_of_the_host():
    random.seed(1)
    before = random.getstate()
    with quorate.connect() as client, client.session(), client.services.register("seeded", "127.0.0.1", 1):
        client.services.pick("seeded")
        echo.enqueue("a")
        uses_kazoo = client.capabilities.service == "zookeeper"  # which draws from it; docs/reference/backends.md
    assert uses_kazoo or random.getstate() == before


@state
def node():
    def check():
        assert not node.running
        assert is_refused(client.status)
        return count_descriptors("data/LOCK")

    with quorate.Node("n1", data_dir="data", listen="unix:node") as node, node.client() as client:
        client.put("key", b"1")
        assert in_child(check) == "0"
        with quorate.connect("unix:node") as remote:
            assert remote.get("key").value == b"1"


@state
def shared_node():
    def take_over():
        client.put("forked", b"")
        until(lambda: node.running)

    with quorate.Node("n1", data_dir="shared", shared=True) as node, node.client() as client:
        os.chdir("shared")  # as a host does that becomes a daemon
        threading.Thread(target=lambda: until(lambda: client.get("forked")) and node.stop(), daemon=True).start()
        in_child(take_over)
        assert not os.path.exists("shared")


@state
def awaited_shared_node():
    """The parent waits for its turn during the fork. It runs the node and stops, and then it is the child's turn."""

    def hand_on():
        until(lambda: os.path.exists("forked"))
        os.close(holder)
        until(lambda: node.running)
        node.stop()
        os.mkdir("stopped")

    def take_over():
        os.close(holder)
        node.stop()
        os.mkdir("forked")
        until(lambda: os.path.exists("stopped"))
        node.start()
        until(lambda: node.running)

    os.mkdir("awaited")
    fcntl.flock(holder := os.open("awaited/SHARE", os.O_CREAT), fcntl.LOCK_EX)
    with quorate.Node("n1", data_dir="awaited", shared=True) as node:
        until(lambda: count_descriptors("awaited/SHARE") == 2)
        threading.Thread(target=hand_on, daemon=True).start()
        in_child(take_over)


@state
def busy_threads():
    """The child must not wait for the GIL, or for any lock of a thread that it lacks."""

    def use():
        with client.lock(f"busy {os.getpid()}"):
            echo.enqueue("a")

    def work():
        while not done.is_set():
            use()
            sum(number for number in range(200_000))

    with quorate.connect(timeout=PATIENCE) as client, ThreadPoolExecutor(2) as threads:
        done = threading.Event()
        working = [threads.submit(work) for _ in range(2)]
        try:
            for _ in range(5):
                in_child(use, exit=os._exit)
        finally:
            done.set()
        assert [future.result() for future in working] == [None, None]


@state
def locks_of_first_use():
    """Another thread is in the middle of the work that Quorate does once for a type."""
    import pydantic
    import pydantic_core

    from quorate.values import models

    class Model(pydantic.BaseModel):
        hidden: int = pydantic.Field(exclude=True)

    def build(schema):
        pydantic_core.SchemaSerializer = original
        entered.set()
        threading.Event().wait()

    entered, original, pydantic_core.SchemaSerializer = threading.Event(), pydantic_core.SchemaSerializer, build
    threading.Thread(target=models._serializer, args=[Model], daemon=True).start()
    entered.wait()
    assert in_child(lambda: models._serializer(Model).to_python(Model(hidden=1))) == "{'hidden': 1}"


@state
def lock_of_a_cached_property():
    class Slow:
        @property
        def function(self):
            entered.set()
            threading.Event().wait()

    @q.App("fresh").task
    def unused() -> None: ...

    entered = threading.Event()
    threading.Thread(target=type(echo).method.__get__, args=[Slow()], daemon=True).start()
    assert entered.wait(PATIENCE)
    in_child(lambda: unused.method)


@state
def fork_in_another_thread():
    with quorate.connect() as client, ThreadPoolExecutor(1) as thread:
        client.increment("threaded")
        assert thread.submit(in_child, lambda: client.increment("threaded"), os._exit).result() == "2"


@state
def hooks_of_the_host():
    """They run once for a fork among threads, and not for the start of a program."""
    calls = []
    os.register_at_fork(before=lambda: calls.append("before"), after_in_child=lambda: calls.append("child"))
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    subprocess.run(["true"], check=True, user=os.getuid())  # with a user, Python calls fork() instead of vfork()
    assert in_child(lambda: calls) == "['before', 'child']"


@state
def objects_of_other_threads():
    """The fork of a library must not finalize what the parent still uses."""
    local, variable = threading.local(), contextvars.ContextVar("folder")

    def create():
        local.folder = tempfile.TemporaryDirectory(dir="used")
        variable.set(tempfile.TemporaryDirectory(dir="used"))

    def remove():
        local.folder.cleanup()
        variable.get().cleanup()

    os.mkdir("used")
    with ThreadPoolExecutor(1) as thread:
        thread.submit(create).result()
        start_program_as_a_library()
        assert len(os.listdir("used")) == 2
        thread.submit(remove).result()


@state
def work_of_a_fork_that_runs_no_python():
    after_fork(lambda: resume_in_child(lambda: os.makedirs("resumed", exist_ok=True)))
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    start_program_as_a_library()
    assert not os.path.exists("resumed")
    assert in_child(lambda: os.path.exists("resumed")) == "True"


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "This process .* is multi-threaded")
    faulthandler.register(signal.SIGALRM, chain=True)
    gc.freeze()
    for name in sys.argv[2:]:
        STATES[name]()
