"""Tasks with ``process=True``."""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import quorate.app as q
from app.support.apps import process_app
from app.support.apps.process_app import TooLarge, app, describe, double, echo, fail, hang, hang_briefly, run_program
from app.support.event_loop import LONGEST_WAIT
from app.support.paths import APPS
from app.support.scenario import play
from cli.running import Command
from quorate import ConfigError
from quorate.app.tasks.children import frames
from quorate.app.tasks.children import pool as processes
from quorate.cli.commands.app.workers import WorkerSettings, worker_command


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.01)


def has_ended(pid: int) -> bool:
    state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True, check=False).stdout
    return state.strip()[:1] in ("", "Z")


async def child_of(path: Path) -> int:
    await until(path.exists)
    return int(path.read_text())


def test_child_has_the_context_logs_and_errors_of_a_step(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "children")

    async def scenario() -> int:
        child, step_id, attempt, wrapped = await describe.at("d").execute("Anna")
        assert (attempt, wrapped) == (1, "step describe d")
        assert child != os.getpid()
        assert step_id != (await describe.execute("Ben"))[1]
        assert await double.execute(21) == 42
        with pytest.raises(TooLarge, match="9000 pixels") as declared:
            await fail.execute("declared")
        assert declared.value.width == 9000
        with pytest.raises(q.StepFailed, match="after 1 attempt: GiveUp: it is no image"):
            await fail.execute("give up")
        with pytest.raises(q.StepFailed, match="process=True cannot"):
            await fail.execute("call")
        assert await fail.execute("later", str(tmp_path / "asked")) == 1
        run = await fail.start("unstorable")
        while (status := await run.status()).status != "stuck":
            await asyncio.sleep(0.01)
        assert "the result of fail cannot be stored" in status.reason

        os.kill(child, signal.SIGKILL)  # while it is idle
        await until(lambda: has_ended(child))
        return (await describe.execute("Cleo"))[0]

    assert has_ended(play(app, scenario, processes=1)), "a stopped worker leaves no child"
    first, *others = (record for record in caplog.records if record.name == "children")
    assert (first.getMessage(), vars(first)["size"], len(others)) == ("describe 'd': hello, Anna", 3, 2)


def test_child_that_is_killed_in_the_middle_of_a_message_holds_up_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    data, moments = os.urandom(500_000), ["answer", "request"]
    exchange, read, children = processes._Child.exchange, frames._receive_bytes, {}

    def stop_reading_and_die(child, request):
        children[child._connection] = child
        if request is not None and moments[-1:] == ["request"]:
            moments.pop()
            child._signal(signal.SIGSTOP)
            asyncio.get_running_loop().call_soon(child._signal, signal.SIGKILL)
        return exchange(child, request)

    def die_while_answering(connection, length):
        if length > len(data) and moments:
            moments.pop()
            children[connection]._signal(signal.SIGKILL)
        return read(connection, length)

    monkeypatch.setattr(processes._Child, "exchange", stop_reading_and_die)
    monkeypatch.setattr(frames, "_receive_bytes", die_while_answering)
    assert play(app, lambda: asyncio.gather(*(echo.execute(data) for _ in range(4))), processes=2) == 4 * [data]
    assert not moments


@pytest.mark.parametrize(("has_handler", "error"), [(False, "Interrupted"), (True, "SystemExit")])
def test_interrupted_child_cleans_up_and_its_programs_end(tmp_path: Path, has_handler: bool, error: str) -> None:
    async def scenario() -> None:
        run = await run_program.start(str(tmp_path / "program"), has_handler)
        program = await child_of(tmp_path / "program")
        await run.cancel()
        with pytest.raises(q.Canceled):
            await run.result()
        assert ((tmp_path / "program.end").read_text(), has_ended(program)) == (error, True)

    play(app, scenario)


def test_fork_does_not_answer_and_programs_of_a_failed_attempt_end(tmp_path: Path) -> None:
    async def scenario() -> None:
        assert await fail.execute("fork") == 7
        if sys.platform == "linux":
            assert await fail.execute("program", str(tmp_path / "program")) == 2
            assert has_ended(await child_of(tmp_path / "program"))

    play(app, scenario, processes=1)


def test_child_outlives_a_foreign_sigterm_and_is_replaced_after_its_attempts() -> None:
    async def scenario() -> None:
        first = (await describe.execute("a"))[0]
        os.kill(first, signal.SIGTERM)
        assert [(await describe.execute(mark))[0] == first for mark in "bc"] == [True, False]
        await until(lambda: has_ended(first))

    play(app, scenario, processes=1, child_tasks=2)


def test_crash_timeout_and_cancel_each_end_one_attempt(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        bystander = await hang.start(str(tmp_path / "bystander"))
        child = await child_of(tmp_path / "bystander")
        for how in ("segmentation fault", "killed", "memory", "exit"):
            assert await fail.execute(how) == 2, how
        with pytest.raises(q.StepFailed, match="after 1 attempt: TimeoutError"):
            await hang_briefly.execute(str(tmp_path / "late"))
        assert await double.execute(1) == 2, "so the late child was replaced"

        assert await child_of(tmp_path / "bystander") == child
        assert not has_ended(child)
        await bystander.cancel()
        with pytest.raises(q.Canceled):
            await bystander.result()
        await until(lambda: has_ended(child))

    play(app, scenario, processes=2)
    for text in ("last words", "ended by signal 11", "whether it ran out of memory", "MemoryError", "sys.exit(3)"):
        assert text in caplog.text


def test_killed_worker_leaves_no_child(tmp_path: Path) -> None:
    async def scenario(worker: subprocess.Popen[bytes]) -> None:
        child = await child_of(tmp_path / "child")
        program = await child_of(tmp_path / "child.program")
        worker.kill()
        await until(lambda: has_ended(child) and has_ended(program))

    with subprocess.Popen([sys.executable, process_app.__file__, tmp_path / "child"], stdin=subprocess.PIPE) as worker:
        try:
            asyncio.run(asyncio.wait_for(scenario(worker), LONGEST_WAIT))
        finally:
            worker.kill()


def test_daemon_process_can_have_children(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hypercorn and `manage.py test --parallel` run their code in such a process."""
    monkeypatch.setattr(multiprocessing.current_process(), "daemon", True)
    assert play(app, lambda: double.execute(21), processes=1) == 42


def test_command_passes_its_bounds_on(url: str) -> None:
    command = worker_command(WorkerSettings("a:b", threads=3, processes=1, child_tasks=9))
    assert {"--threads=3", "--processes=1", "--child-tasks=9"} <= set(command)
    with Command("app", "run", "process_app:app", f"--url={url}", "--threads=3", "--processes=1", cwd=APPS) as worker:
        worker.line("worker started")

        async def find_children() -> set[int]:
            async with app.connect(url):
                return {child for child, *_ in await asyncio.gather(*map(describe.execute, "abcdef"))}

        assert len(asyncio.run(find_children())) == 1
        worker.line("hello, a")
        assert worker.end(signal.SIGTERM) == 0


def test_tasks_that_no_child_could_run_are_refused() -> None:
    def uses(bucket: dict[str, str] = q.resource()) -> None: ...
    def books(connection: object) -> None: ...
    def local() -> None: ...

    other = q.App("refusing")
    with pytest.raises(ConfigError, match="neither a resource nor transaction="):
        other.task(process=True)(uses)
    with pytest.raises(ConfigError, match="neither a resource nor transaction="):
        other.task(process=True, transaction=q.App("shop").database("shop"))(books)
    with pytest.raises(ConfigError, match="invalid processes=0"):
        other.run(processes=0)
    other.task(process=True)(local)
    with pytest.raises(ConfigError, match="cannot import the task local"):
        play(other, lambda: asyncio.sleep(0))
    with pytest.raises(ConfigError, match="grace= applies only to a child process"):
        other.task(grace=1)
