"""A task with ``process=True`` is blamed neither for its child process nor for the tasks that ran there before."""

import asyncio
import contextlib
import errno
import importlib
import multiprocessing.util
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.paths import APPS
from quorate.app.health.status import judge
from quorate.app.tasks.children import pool as processes
from quorate.app.tasks.children import process_groups

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
SOURCE = (APPS / "changing_app.py").read_text()


@pytest.fixture
def code(tmp_path, monkeypatch):
    """A copy of ``changing_app.py``, whose file a test may change."""
    (tmp_path / "deployed_copy.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(processes, "RETRY_SECONDS", 0.1, raising=False)
    yield importlib.import_module("deployed_copy")
    del sys.modules["deployed_copy"]


def deploy(code, addition=""):
    new = Path(code.__file__).with_suffix(".new")
    new.write_text(SOURCE + addition)
    new.replace(code.__file__)


@contextlib.asynccontextmanager
async def running(code, processes=1, **options):
    async with quorate.aio.local() as client, code.app.run(client, processes=processes, ttl=30, **options) as worker:
        yield worker


async def complaints(worker):
    report = await worker.monitor.report(time.monotonic(), for_app=False)
    reasons = judge(worker.watcher.table, {worker.name: report}).reasons
    return "".join(reason.text for reason in reasons if reason.kind == "children_failing")


async def wait_until_blocked(run, cause):
    while cause not in str(status := await run.status()):
        assert status.status == "running", status
        await asyncio.sleep(0.02)


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


# Attempts that have not begun


@pytest.mark.parametrize(
    ("addition", "cause"),
    [
        ("import not_installed_yet", "No module named 'not_installed_yet'"),
        ("os._exit(3)", "exited with the code 3"),
        ("del double", "has no attribute 'double'"),
        slow("<<<<<<< HEAD", "SyntaxError"),
        slow("sys.exit('no settings')", "no settings"),
        slow("double = double.function", "no longer the task double"),
        slow("double = evaluate", "no longer the task double"),
        slow("while Path(__file__).read_text().endswith('#'): time.sleep(0.01) #", "its imports take more than"),
    ],
)
@in_event_loop
async def test_tasks_wait_while_a_new_child_cannot_import_them(code, addition, cause, caplog, monkeypatch):
    async def stages_of(runs):
        return [(await run.status()).stage for run in runs]

    if addition.startswith("while"):
        monkeypatch.setattr(processes, "WAIT_SECONDS", 0.5)
    async with running(code) as worker:
        deploy(code, addition)
        runs = [await code.double.start(number) for number in range(5)]
        await wait_until_blocked(runs[0], cause)
        assert cause in await complaints(worker)
        assert cause in caplog.text
        await until(lambda: stages_of(runs[1:]), 4 * ["waiting"])  # so other workers may take them
        if addition == "del double":
            assert await code.evaluate.execute("1 + 1") == "2"
        deploy(code)
        assert [await run.result(timeout=PATIENCE) for run in runs] == [0, 2, 4, 6, 8]
        assert not await complaints(worker)


@pytest.mark.parametrize(
    ("module", "function", "number"),
    [
        (socket, "socketpair", errno.EMFILE),
        slow(multiprocessing.util, "spawnv_passfds", errno.ENOMEM),
        slow(subprocess, "Popen", errno.EAGAIN),
    ],
)
@in_event_loop
async def test_tasks_wait_while_the_system_refuses_a_child(code, module, function, number, monkeypatch):
    refused_at, original = [], getattr(module, function)

    def refuse(*arguments, **options):
        if threading.current_thread() is not threading.main_thread():  # the client starts its own loop at any time
            return original(*arguments, **options)
        refused_at.append(time.monotonic())
        raise OSError(number, os.strerror(number))

    async with running(code):
        with monkeypatch.context() as patch:
            patch.setattr(module, function, refuse)
            runs = [await code.double.start(1) for _ in range(20)]
            await wait_until_blocked(runs[0], os.strerror(number))
            await until(lambda: len(refused_at) >= 3)
        assert refused_at[2] - refused_at[0] > 2 * processes.RETRY_SECONDS, "the starts are paced"
        assert [await run.result(timeout=PATIENCE) for run in runs] == 20 * [2]


@pytest.mark.slow
@in_event_loop
async def test_earlier_child_goes_on_while_new_ones_fail(code, tmp_path, caplog):
    async with running(code, processes=2):
        await code.double.execute(0)
        deploy(code, "import not_installed_yet")
        await code.evaluate.start(f"wait_for({str(tmp_path / 'gate')!r})")
        runs = [await code.double.start(1) for _ in range(3)]
        await until(lambda: "not_installed_yet" in caplog.text)
        (tmp_path / "gate").touch()
        assert [await run.result(timeout=PATIENCE) for run in runs] == [2, 2, 2]


NEWER = "@q.App('deployed').task(process=True)\ndef double({}) -> {}: return 'two'"


@in_event_loop
async def test_task_waits_while_its_arguments_do_not_fit_the_code_on_disk(code, monkeypatch, caplog):
    monkeypatch.setattr(processes, "RETRY_SECONDS_MAX", 0.0, raising=False)
    async with running(code):
        deploy(code, NEWER.format("number: int, factor: int", "int"))
        run = await code.double.start(1)
        await wait_until_blocked(run, "the code on disk does not fit")
        assert "the code on disk does not fit" in caplog.text
        deploy(code)
        assert await run.result(timeout=PATIENCE) == 2


@pytest.mark.slow
@in_event_loop
async def test_result_that_only_the_code_on_disk_understands_is_no_failure(code):
    async with running(code):
        deploy(code, NEWER.format("number: int", "str"))
        run = await code.double.start(1)
        while (status := await run.status()).status == "running":
            await asyncio.sleep(0.02)
        assert (status.status, "restart the worker" in status.reason) == ("stuck", True)


@pytest.mark.parametrize("number", [signal.SIGKILL, slow(signal.SIGSTOP)])
@in_event_loop
async def test_child_that_dies_or_hangs_just_before_an_attempt_costs_none(code, number):
    victims = []

    @code.app.middleware
    async def strike(call, proceed):
        if call.kind == "step" and victims:
            os.kill(victims.pop(), number)
        return await proceed()

    async with running(code):
        victims.append(child := int(await code.evaluate.execute("os.getpid()")))
        task = code.evaluate_briefly if number == signal.SIGSTOP else code.evaluate  # only a hang needs a timeout
        assert int(await task.execute("os.getpid()")) != child


@on_linux
@in_event_loop
async def test_task_does_not_begin_if_the_session_expires_while_its_dead_child_is_replaced(code, monkeypatch):
    exchange, victims, had_session = processes._Child.exchange, [], []

    @code.app.middleware
    async def kill_child(call, proceed):
        if call.kind == "step" and victims:
            os.kill(child := victims.pop(), signal.SIGKILL)
            await until(lambda: not is_running(child))
        return await proceed()

    async def lose_session_during_start(child, request):
        if request is not None:
            had_session.append(worker.host.is_alive())
        answer = await exchange(child, request)
        if request is None and session.alive:
            session.limit(0)
            while session.alive:  # as in a paused process, the worker cannot react meanwhile
                time.sleep(0.01)
        return answer

    async with running(code) as worker:
        session = worker.membership._session
        victims.append(int(await code.evaluate.execute("os.getpid()")))
        monkeypatch.setattr(processes._Child, "exchange", lose_session_during_start)
        assert await (await code.double.start(1)).result(timeout=PATIENCE) == 2
        assert (session.alive, set(had_session)) == (False, {True})


# What an attempt leaves behind


@on_linux
@in_event_loop
async def test_stopping_worker_gives_a_task_back_only_when_its_child_has_ended(code, tmp_path):
    note, changes = tmp_path / "child", []
    async with running(code, stop_seconds=0.01) as worker:
        ignore = "signal.signal(signal.SIGTERM, signal.SIG_IGN)"
        await code.evaluate.start(f"{ignore}, publish({str(note)!r}, os.getpid()), time.sleep(600)")
        await until(note.exists)
        worker.tasks.editor.listeners.append(lambda _, row: changes.append((row.state, is_running(note.read_text()))))
    assert changes == [("waiting", False)]


@on_linux
@pytest.mark.parametrize(
    "ending", ["retry after", "cancel", slow("failure"), slow("crash"), slow("timeout"), slow("child_tasks")]
)
@in_event_loop
async def test_programs_of_a_successful_task_outlive_the_next_task(code, ending, tmp_path):
    note = tmp_path / "program"
    ends = {"retry after": "throw(q.RetryAfter(600))", "failure": "1 / 0", "crash": "os._exit(1)", "child_tasks": "0"}
    async with running(code, child_tasks=4 if ending == "child_tasks" else None):
        child = int(await code.evaluate.execute("os.getpid()"))
        programs = [int(await code.evaluate.execute(start)) for start in ("start_orphan()", "start_program()")]
        task = code.evaluate_briefly if ending == "timeout" else code.evaluate
        run = await task.start(f"publish({str(note)!r}, start_program()), {ends.get(ending, 'time.sleep(600)')}")
        await until(note.exists)
        if ending == "cancel":
            await run.cancel()
        await until(lambda: not is_running(child))
        if ending == "child_tasks":
            programs.append(int(note.read_text()))
        else:
            await until(lambda: not is_running(int(note.read_text())))
        assert all(map(is_running, programs))
    await until(lambda: not any(map(is_running, programs)))


@on_linux
@pytest.mark.slow
@in_event_loop
async def test_programs_that_work_for_a_child_end_only_with_it(code):
    async with running(code):
        deploy(code, "server = start_program()")
        helpers = [int(await code.evaluate.execute(start)) for start in ("server", "start_pool()")]
        with pytest.raises(q.StepFailed, match="ZeroDivisionError"):
            await code.evaluate.execute("1 / 0")
        assert all(map(is_running, helpers))
        with pytest.raises(q.StepFailed, match="ProcessDied"):
            await code.evaluate.execute("os._exit(1)")
        await until(lambda: not any(map(is_running, helpers)))


@on_linux
@in_event_loop
async def test_worker_keeps_nothing_for_a_program_whose_exit_code_nobody_collects(code, monkeypatch):
    monkeypatch.setattr(process_groups, "EMPTY_POLL_SECONDS", 0.01)
    async with running(code) as worker:
        program = int(await code.evaluate.execute("start_program()"))
        groups = worker.tasks._processes._former_groups
        assert groups
        os.kill(program, signal.SIGKILL)
        await until(lambda: not groups)


CHANGES = {
    "signal.alarm(600)": "signal.getitimer(signal.ITIMER_REAL)",
    "signal.setitimer(signal.ITIMER_PROF, 600)": "signal.getitimer(signal.ITIMER_PROF)",
    "signal.signal(signal.SIGPIPE, signal.SIG_DFL)": "signal.getsignal(signal.SIGPIPE)",
    "signal.signal(signal.SIGCHLD, signal.SIG_IGN)": "subprocess.call('false')",
    "signal.signal(signal.SIGINT, print)": "signal.getsignal(signal.SIGINT)",
    "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])": "signal.pthread_sigmask(signal.SIG_BLOCK, [])",
    "os.chdir('/')": "os.getcwd()",
    "os.umask(0o777)": "subprocess.getoutput('umask')",
    "setattr(sys, 'stdout', None)": "sys.stdout is None",
    "sys.stdout.close()": "print()",
}


@in_event_loop
async def test_settings_of_the_process_do_not_reach_the_next_task(code):
    async with running(code):
        for change, probe in CHANGES.items():
            before = await code.evaluate.execute(probe)
            await code.evaluate.execute(change)
            assert await code.evaluate.execute(probe) == before, change


@pytest.mark.parametrize(
    ("stream", "keeps_child"),
    [
        ("open(1, 'w', buffering=1)", True),
        slow("io.TextIOWrapper(sys.stdout.buffer)", True),
        slow("io.TextIOWrapper(sys.stdout.detach())", True),
        slow("codecs.getwriter('utf-8')(sys.stdout.detach())", True),
        slow("[sys.stdout.detach()]", False),
        slow("[open(1, 'w')]", False),
    ],
)
@in_event_loop
async def test_task_may_reopen_its_standard_output(code, stream, keeps_child):
    async with running(code):
        deploy(code, "import codecs, io")
        child = await code.evaluate.execute(f"setattr(sys, 'stdout', {stream}) or os.getpid()")
        assert (await code.evaluate.execute("print(flush=True) or os.getpid()") == child) is keeps_child


@pytest.mark.slow
@in_event_loop
async def test_child_starts_in_a_deleted_directory(code, tmp_path):
    async with running(code):
        deploy(code, f"os.mkdir(gone := {str(tmp_path / 'gone')!r}); os.chdir(gone); os.rmdir(gone)")
        assert await code.evaluate.execute("os.getpid()") == await code.evaluate.execute("os.getpid()")
        await code.evaluate.execute("os.chdir('/')")
        assert await code.evaluate.execute("os.path.samefile('.', '/')") == "False"


SCRIPT = """
import asyncio, quorate.aio
signal.signal(signal.SIGCHLD, collect := lambda *_: None)

async def main():
    async with quorate.aio.local() as client, app.run(client, ttl=30):
        print(await (await evaluate.start("signal.getsignal(signal.SIGCHLD) is collect")).result())

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.slow
def test_child_keeps_the_handler_that_the_main_script_sets_at_its_import(code):
    deploy(code, SCRIPT)
    assert subprocess.check_output([sys.executable, code.__file__], timeout=PATIENCE) == b"True\n"
