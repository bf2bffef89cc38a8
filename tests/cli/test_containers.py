"""Commands as a container runs them: as process 1, on a read-only root, as an unknown user, and before their store."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import quorate
from cli import running
from cli.running import PATIENCE, Command, fetch, invoke, until
from quorate.app import App
from quorate.cli.commands.app.run import run
from quorate.cli.commands.app.workers import WorkerSettings, apply_options, worker_command
from quorate.testing import ProcessCluster

PROGRAM = """
import quorate.app as q

app = q.App("shop", encrypt=True)


@app.task(process=True)
def double(number: int) -> int:
    return 2 * number
"""
# As in Docker, only the volume and /dev/shm can be written. The user may read all files, wherever Python is installed.
ENTER = """
mount --bind volume volume
mount -t tmpfs shm /dev/shm
for folder in / /tmp /var/tmp .; do mount -o remount,bind,ro "$(findmnt -no TARGET -T $folder | tail -1)"; done
(sleep 600 &)
exec env -u HOME -u USER -u LOGNAME -u TMPDIR setpriv --reuid 54321 --regid 54321 --clear-groups --pdeathsig keep \
    --inh-caps +dac_read_search --ambient-caps +dac_read_search --securebits +no_setuid_fixup "$@"
"""
CONTAINER = ["unshare", "--pid", "--mount", "--mount-proc", "--kill-child", "sh", "-ec", ENTER, "container"]
RUNNING = ["--", "sh", "-c", "trap 'exit 0' TERM; echo running; sleep 600 & wait"]


@pytest.fixture(scope="module")
def cluster() -> Iterator[ProcessCluster]:
    with ProcessCluster(1, durability="memory") as cluster:
        yield cluster


@pytest.fixture
def program(tmp_path: Path) -> Path:
    (tmp_path / "shop.py").write_text(PROGRAM, encoding="utf-8")
    return tmp_path


@pytest.fixture
def container(program: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make each Command run in a container."""
    (program / "volume").mkdir()
    (program / "volume").chmod(0o777)
    if subprocess.run(["env", *CONTAINER, "true"], cwd=program, check=False).returncode:
        pytest.skip("needs the right to create namespaces")
    monkeypatch.setattr(running, "QUORATE", [*CONTAINER, *running.QUORATE])
    return program


def children(parent: int) -> dict[str, int]:
    """Return the children of a process by name, including zombies."""
    processes = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            head, _, fields = path.read_text(encoding="utf-8").rpartition(") ")
            if int(fields.split()[1]) == parent:
                processes[head.partition("(")[2]] = int(path.parent.name)
    return processes


def slow(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("words", "sign"),
    [
        (["serve", "--name=a", "--listen=127.0.0.1:0", "--data-dir=volume/a"], "leader"),
        (["app", "run", "shop:app", "--workers=2", "--http=127.0.0.1:0"], "worker started"),
        slow(["app", "run", "shop:app"], "worker started"),
        slow(["app", "run", "shop:app", "--url=postgresql:///shop?host=/nowhere", "--wait=inf"], "waiting for"),
        slow(["console", "--listen=0"], "console: "),
        slow(["lock", "door", *RUNNING], "running"),
        slow(["elect", "chair", *RUNNING], "running"),
    ],
)
def test_command_reaps_orphans_and_stops(container: Path, cluster: ProcessCluster, words: list[str], sign: str) -> None:
    with Command(*words, cwd=container, QUORATE_URL=cluster.url) as command:
        command.line(sign)
        (first,) = children(command.process.pid).values()
        os.kill(children(first)["sleep"], signal.SIGKILL)
        until(lambda: "sleep" not in children(first))
        os.kill(first, signal.SIGTERM)
        assert command.process.wait(PATIENCE) == 0


def test_sigterm_during_imports_ends_process_one(container: Path) -> None:
    (container / "click.py").write_text("import signal; print('importing'); signal.pause()", encoding="utf-8")
    with Command("serve", cwd=container) as command:
        command.line("importing")
        (first,) = children(command.process.pid).values()
        os.kill(first, signal.SIGTERM)
        assert command.process.wait(PATIENCE) == 128 + signal.SIGTERM


def test_process_one_passes_the_exit_code_on(container: Path) -> None:
    with Command("unknown", cwd=container) as command:
        assert command.process.wait(PATIENCE) == 2


@pytest.mark.parametrize("words", [["app", "run", "shop:app"], slow(["console", "--listen=0"])])
def test_waiting_command_is_live_but_not_ready(
    program: Path, monkeypatch: pytest.MonkeyPatch, words: list[str]
) -> None:
    monkeypatch.chdir(program)
    with Command(*words, "--wait=inf", "--url=unix:node", "--http=unix:http", cwd=program) as command:
        command.line("waiting for the store")
        assert (fetch("http", "/live")[0], fetch("http", "/ready")[0]) == (200, 503)
        with quorate.Node("a", listen="unix:node", durability="memory"):
            until(lambda: fetch("http", "/ready")[0] == 200)
            assert command.end() == 0


def test_wait_for_a_database_ends_with_its_error(program: Path, cluster: ProcessCluster) -> None:
    words = ["app", "run", "shop:app", "--wait=2", "--store=postgresql://shop@/shop?host=/nowhere"]
    with Command(*words, cwd=program, QUORATE_URL=f"{cluster.url}/database") as command:
        assert "is unavailable" in command.line("Error: ")
        assert command.process.wait(PATIENCE) == 1


def test_ttl_reaches_the_worker_of_a_supervisor() -> None:
    def parse(words: list[str]) -> WorkerSettings:
        options = run.make_context("run", words).params
        del options["reload"], options["with_console"], options["up"]
        return apply_options(**options | {"parent": None})

    command = worker_command(parse(["shop:app", "--ttl=1m", "--wait=inf", "--url=unix:/nowhere"]))
    settings = parse(command[command.index("run") + 1 :])
    options = settings.create_worker(App("shop"))._options
    assert options is not None
    assert (options.ttl, settings.wait) == (60, float("inf"))


@pytest.mark.parametrize("option", ["--ttl=0", "--ttl=-1", "--ttl=inf", "--wait=-1", "--wait=nan"])
def test_invalid_duration_is_a_usage_error(program: Path, option: str) -> None:
    result = invoke("app", "run", "shop:app", "--url=unix:/nowhere", option, cwd=program)
    assert result.exit_code == 2
    assert option.partition("=")[0] in result.output
