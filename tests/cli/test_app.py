"""`quorate app`: start and management of workers, hand-over, and refused arguments."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

import quorate
import quorate.app as q
from cli.running import PATIENCE, Command, invoke, is_alive, until
from cli.test_up import kept_ports
from quorate.cli import main
from quorate.testing import ProcessCluster

PROGRAM = """
import quorate.app as q

app = q.App("shop")


@app.sharded(slots=16)
class Cart(q.Component[str]):
    @q.call
    async def add(self, cents: int) -> int:
        total = await self.state.get(int, default=0) + cents
        await self.state.put(total)
        return total


@app.singleton
class Billing(q.Component[None]):
    @q.read
    async def worker(self) -> str:
        return app.running.name


wrong = "text"
"""
JOB = """

@app.cron("0 3 * * *", tz="Europe/Berlin")
async def nightly(run: q.Run) -> None:
    if run.attempt == 1:
        raise ValueError("not yet")
"""
_numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster() -> Iterator[ProcessCluster]:
    with ProcessCluster(durability="memory") as cluster:
        yield cluster


@pytest.fixture
def url(cluster: ProcessCluster) -> str:
    """The URL of the cluster, with a separate namespace for each test."""
    return f"{cluster.url}/cli-{next(_numbers)}"


@pytest.fixture
def program(tmp_path: Path) -> Path:
    (tmp_path / "shop.py").write_text(PROGRAM, encoding="utf-8")
    return tmp_path


def quorate_app(*arguments: str, folder: Path, url: str = "") -> Result:
    return invoke("app", *arguments, cwd=folder, QUORATE_URL=url, COLUMNS="80")


def manage(url: str, *arguments: str) -> str:
    """Run a command in this process and return its output. It must succeed."""
    done = CliRunner().invoke(main, ["app", *arguments], env={"QUORATE_URL": url, "COLUMNS": "80"})
    assert done.exit_code == 0, done.output
    return done.stdout


def status(url: str) -> dict[str, Any]:
    done = CliRunner().invoke(main, ["app", "status", "shop", "--json"], env={"QUORATE_URL": url})
    (document,) = json.loads(done.stdout)["apps"]
    assert isinstance(document, dict)
    return document


def slots_of(url: str) -> dict[str, int]:
    return {worker["name"]: worker["slots"] for worker in status(url)["workers"]}


def started(command: Command, count: int) -> dict[str, int]:
    """Wait until ``count`` workers have started, and return their processes by name."""
    processes: dict[str, int] = {}
    while len(processes) < count:
        match = re.search(r"worker=(\S+) pid=(\d+)", command.line("worker started"))
        assert match
        processes[match[1]] = int(match[2])
    return processes


def test_workers_can_be_managed_and_a_killed_one_is_restarted(program: Path, url: str) -> None:
    with Command("app", "run", "shop:app", "--workers=2", "--name=web", "--url", url, cwd=program) as command:
        processes = started(command, 2)
        assert sorted(processes) == ["web-1", "web-2"]
        until(lambda: sum(slots_of(url).values()) == 17 and min(slots_of(url).values()) >= 8)
        shown = manage(url, "status")
        assert re.search(r"^Cart +sharded +16 +16 +0$", shown, re.M), shown
        assert max(map(len, shown.splitlines())) <= 80

        manage(url, "drain", "shop", "web-1")
        until(lambda: slots_of(url) == {"web-1": 0, "web-2": 17})
        manage(url, "drain", "shop", "web-1", "--undo")
        until(lambda: slots_of(url)["web-1"] >= 8)

        slots = json.loads(manage(url, "slots", "shop", "Cart", "--json"))["slots"]
        moved = next(row["slot"] for row in slots if row["owner"] == "web-1")
        manage(url, "move", "shop", "Cart", str(moved), "web-2")
        until(lambda: re.search(rf"^Cart +{moved} +web-2 +\d+$", manage(url, "slots", "shop"), re.M))
        node = status(url)["workers"][0]["node"]
        manage(url, "cordon", "shop", node)
        assert {worker["state"] for worker in status(url)["workers"]} == {"cordoned"}
        manage(url, "cordon", "shop", node, "--undo")

        os.kill(processes["web-2"], signal.SIGKILL)
        assert started(command, 1).keys() == {"web-2"}
        assert command.end(signal.SIGTERM) == 0
    assert status(url)["workers"] == []
    shown = quorate_app("status", folder=program, url=url)
    assert (shown.exit_code, "no worker runs; start one with `quorate app run MODULE:APP`" in shown.stdout) == (1, True)


def test_workers_end_with_the_command(program: Path, url: str) -> None:
    with Command("app", "run", "shop:app", "--workers=2", "--url", url, cwd=program) as command:
        processes = started(command, 2)
        assert [is_alive(process) for process in processes.values()] == [True, True]
        assert command.end(signal.SIGKILL) == -signal.SIGKILL  # so the command had no chance to stop them
        assert until(lambda: not any(map(is_alive, processes.values())))


def test_worker_hands_over_its_slots_on_a_signal(program: Path, url: str) -> None:
    run = ("app", "run", "shop:app", "--url", url, "--name")
    with Command(*run, "first", cwd=program) as first, Command(*run, "second", cwd=program) as second:
        started(first, 1)
        started(second, 1)
        until(lambda: slots_of(url).get("second", 0) >= 8)
        assert first.end(signal.SIGINT) == 0
        assert slots_of(url) == {"second": 17}, "some slots have no owner"
        assert second.end(signal.SIGTERM) == 0


def test_job_is_triggered_and_its_runs_are_listed(program: Path, url: str) -> None:
    def jobs(*arguments: str) -> str:
        done = quorate_app("jobs", "shop:app", *arguments, folder=program, url=url)
        assert done.exit_code == 0, done.output
        return done.stdout

    (program / "shop.py").write_text(PROGRAM + JOB, encoding="utf-8")
    with Command("app", "run", "shop:app", "--url", url, cwd=program) as command:
        started(command, 1)
        assert re.search(
            r"^nightly +At 03:00 every day \(Europe/Berlin\) +\d{4}-\d\d-\d\dT0[12]:00:00Z *$", jobs(), re.M
        )
        run = jobs("nightly", "--trigger").strip()
        until(lambda: re.search(rf"^{re.escape(run)} +done .* 2$", jobs("nightly"), re.M))
        (job,) = json.loads(jobs("--json"))["jobs"]
        assert [(run["id"], run["state"], run["attempts"]) for run in job["runs"]] == [(run, "done", 2)]
        assert jobs("nightly", "--pause") == "nightly is paused\n"
        assert "next runs: paused" in jobs("nightly")
        assert json.loads(jobs("nightly", "--resume", "--json")) == {"paused": False}
        done = quorate_app("jobs", "shop:app", "weekly", folder=program, url=url)
        assert (done.exit_code, "unknown job 'weekly'" in done.output) == (2, True)
        assert command.end() == 0


def test_failing_component_is_shown_with_its_error(program: Path, url: str) -> None:
    failing = """

@app.singleton
class Mail(q.Component[None]):
    async def on_activate(self) -> None:
        raise ConnectionError("no mail server")


@app.cron("0 3 * * *")
async def nightly() -> None:
    raise ValueError("not yet")
"""
    (program / "shop.py").write_text(PROGRAM + failing, encoding="utf-8")

    def shown() -> str:
        return quorate_app("status", folder=program, url=url).stdout  # it fails until all slots have an owner

    moment = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ"
    with Command("app", "run", "shop:app", "--name=w1", "--url", url, cwd=program) as command:
        started(command, 1)
        until(lambda: re.search(rf"^Mail +on_activate +ConnectionError: no mail server +{moment} +w1", shown(), re.M))
        assert not re.search("^Billing .*Error", shown(), re.M)
        run = quorate_app("jobs", "shop:app", "nightly", "--trigger", folder=program, url=url).stdout.strip()
        until(
            lambda: re.search(rf"^jobs 'nightly' +run +ValueError: not yet +{moment} +{moment} +w1 +\d$", shown(), re.M)
        )
        (job,) = json.loads(quorate_app("jobs", "shop:app", "--json", folder=program, url=url).stdout)["jobs"]
        assert [(each["id"], each["error"]) for each in job["runs"]] == [(run, "ValueError: not yet")]
        assert command.end() == 0


def test_changed_program_is_loaded_again(program: Path, url: str) -> None:
    app = q.App("shop")

    @app.singleton
    class Billing(q.Component[None]):
        @q.read
        async def version(self) -> int:
            return 0

    async def version() -> int:
        async with app.connect(url):
            return await Billing.at(timeout=PATIENCE).version()

    source = PROGRAM.replace("async def worker(self) -> str:\n        return app.running.name", "{}")
    method = "async def version(self) -> int:\n        return {}"
    (program / "shop.py").write_text(source.replace("{}", method.replace("{}", "1")), encoding="utf-8")
    with Command("app", "run", "shop:app", "--reload", "--url", url, cwd=program) as command:
        started(command, 1)
        assert asyncio.run(version()) == 1
        (program / "shop.py").write_text("a mistake", encoding="utf-8")
        command.line("cannot import shop")
        (program / "shop.py").write_text(source.replace("{}", method.replace("{}", "2 ")), encoding="utf-8")
        started(command, 1)
        assert asyncio.run(version()) == 2
        assert command.end(signal.SIGINT) == 0


@pytest.mark.parametrize("options", [[], ["--url="], ["--workers=2"], ["--up", "--url=unix:/nowhere"]])
def test_app_starts_no_cluster_unless_it_is_asked_to(program: Path, options: list[str]) -> None:
    done = quorate_app("run", "shop:app", *options, folder=program)
    assert (done.exit_code, "--up" in done.output, "QUORATE_URL" in done.output) == (2, True, True), done.output
    assert not (program / "quorate-data").exists()


def test_app_with_up_starts_a_cluster(program: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(program)
    with kept_ports(program, 1), Command("app", "run", "shop:app", "--up", "--workers=2", cwd=program) as command:
        started(command, 2)
        until(lambda: sum(slots_of("").values()) == 17)  # the cluster is found by its directory
        assert command.end(signal.SIGINT) == 0
        assert "all nodes stopped" in command.line("stopped")


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["run", "shop"], "invalid app 'shop': expected MODULE:APP"),
        (["run", "shop.py:app"], "invalid app 'shop.py:app': expected MODULE:APP"),
        (["run", "..:app"], "invalid app '..:app': expected MODULE:APP"),
        (["run", "shp:app"], "module 'shp' not found"),
        (["run", "shop.cart:app"], "module 'shop.cart' not found"),
        (["run", "shop:apps"], "shop has no attribute 'apps'; its apps are: app"),
        (["run", "shop:wrong"], "shop:wrong is not an app but of type str"),
        (["run", "broken:app"], "cannot import broken"),
        (["run", "shop:app", "--workers=0"], "0 is not in the range"),
        (["run", "shop:app", "--listen=nowhere"], "cannot listen at 'nowhere'"),
        (["run", "shop:app", "--listen=127.0.0.1:70000"], "cannot listen at '127.0.0.1:70000'"),
        (["run", "shop:app", "--zone="], "a zone must not be empty"),
        (["run", "shop:app", "--stop-seconds=-1"], "invalid --stop-seconds=-1.0"),
        (["run", "shop:app", "--frozen-seconds=-1"], "invalid --frozen-seconds=-1.0"),
        (["run", "shop:app", "--frozen-seconds=soon"], "'soon' is not a valid duration"),
        (["run", "shop:app", "--stop-seconds=nan"], "'nan' is not a valid duration"),
        (["run", "shop:app", "--workers=2", "--advertise=h1:80"], "omit the port"),
        (["status", "shop"], "app 'shop' has never run in this cluster; expected one of none"),
        (["drain", "shop", "w1"], "app 'shop' has never run in this cluster"),
    ],
)
def test_mistakes_are_explained(program: Path, url: str, arguments: list[str], words: str) -> None:
    (program / "broken.py").write_text("import json\nimport missing_package\n", encoding="utf-8")
    done = quorate_app(*arguments, folder=program, url=url)
    assert done.exit_code == 2, done.output
    assert words in " ".join(done.output.split())
    assert ("missing_package" in done.output) == ("broken:app" in arguments)


def test_grant_for_one_app_runs_and_manages_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for arguments in ("new cluster.key", "grant shop --secret cluster.key --write .quorate/app/shop/ -o shop.key"):
        assert CliRunner().invoke(main, ["secret", *arguments.split()]).exit_code == 0
    app = q.App("shop")

    @app.sharded(slots=4)
    class Cart(q.Component[str]):
        @q.call
        async def add(self, cents: int) -> int:
            await self.state.put(cents)
            return cents

    with quorate.Node("a", members={"a": "127.0.0.1:0"}, durability="memory", secret="cluster.key") as node:
        url = f"quorate://{node.address}"
        monkeypatch.setenv("QUORATE_SECRET", str(tmp_path / "shop.key"))

        async def work() -> None:
            async with app.run(url, name="w1"):
                assert await Cart.at("anna").add(5) == 5

        asyncio.run(asyncio.wait_for(work(), PATIENCE))
        assert len(json.loads(manage(url, "slots", "shop", "--json"))["slots"]) == 4
        manage(url, "cordon", "shop", "h1", "--undo")


def test_unknown_names_are_listed(program: Path, url: str) -> None:
    with Command("app", "run", "shop:app", "--url", url, "--name=w1", cwd=program) as command:
        started(command, 1)
        for arguments, words in (
            (("drain", "shop", "w2"), "unknown worker 'w2'; expected one of w1"),
            (("cordon", "shop", "h9"), "no worker runs on the node 'h9'"),
            (("move", "shop", "Crt", "1", "w1"), "unknown sharded component 'Crt'"),
            (("move", "shop", "Cart", "16", "w1"), "from 0 to 15, not 16"),
            (("slots", "shop", "Crt"), "unknown component 'Crt'; expected one of Billing, Cart"),
        ):
            done = quorate_app(*arguments, folder=program, url=url)
            assert (done.exit_code, words in done.output) == (2, True), done.output
        assert command.end() == 0


def test_unreachable_cluster_is_an_error(program: Path) -> None:
    nowhere = f"unix:{program}/nothing?timeout=1"
    for arguments in (("run", "shop:app"), ("status",)):
        done = quorate_app(*arguments, folder=program, url=nowhere)
        assert done.exit_code == 1, done.output
        assert str(program) in done.output


def test_directory_that_cannot_contain_a_cluster_is_named(program: Path) -> None:
    (program / "quorate-data").write_text("a file", encoding="utf-8")
    done = quorate_app("run", "shop:app", "--up", folder=program)
    assert done.exit_code == 2
    assert "cannot start a cluster with `quorate up`: quorate-data is a file" in done.output


def test_missing_package_is_named(program: Path) -> None:
    code = "import sys; sys.modules['msgspec'] = None; from quorate.__main__ import main; main()"
    done = subprocess.run(
        [sys.executable, "-c", code, "app", "run", "shop:app"], cwd=program, capture_output=True, text=True
    )
    assert done.returncode == 2
    assert "quorate app needs msgspec: pip install msgspec cronsim" in done.stderr
