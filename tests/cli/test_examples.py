"""The programs in `examples` run against `quorate up`, also when its leader is killed."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import quorate
from cli.running import PATIENCE, Command, invoke, until
from cli.test_up import UP, start
from quorate.testing import ProcessCluster

EXAMPLES = Path(__file__).parents[2] / "examples"
NODE_OK = "OK, every line was stored exactly once"


def example(name: str, *arguments: str, url: str, folder: Path) -> subprocess.Popen[str]:
    """Start an example as a user does, with a running cluster."""
    return subprocess.Popen(
        [sys.executable, str(EXAMPLES / name), *arguments],
        cwd=folder,
        env={**os.environ, "QUORATE_URL": url},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


@pytest.mark.slow
def test_file_is_loaded_to_every_node(tmp_path: Path) -> None:
    file = tmp_path / "lines"
    file.write_bytes(b"".join(b"line %d \xff\n" % number for number in range(3000)) + b"the last one has no end")
    with Command(*UP, "--", sys.executable, str(EXAMPLES / "import_lines.py"), str(file), cwd=tmp_path) as command:
        lines = [line for line in command.lines() if not line.startswith("{")]
        assert command.process.wait(PATIENCE) == 0, command.seen
    assert lines[0].startswith("3,001 lines in ")
    assert len([line for line in lines if NODE_OK in line]) == 3


@pytest.mark.slow
def test_unreadable_file_deletes_nothing(tmp_path: Path) -> None:
    file = tmp_path / "lines"
    file.write_bytes(b"one\ntwo\n")
    with Command(*UP, "--nodes", "1", cwd=tmp_path) as command:
        url = command.event("up")["url"]
        start(command)
        full = f"{url}/team/?timeout=30"
        with example("import_lines.py", str(file), url=full, folder=tmp_path) as loader:
            output, _ = loader.communicate(timeout=PATIENCE)
            assert loader.returncode == 0, output
            assert NODE_OK in output
        with example("import_lines.py", str(file), "missing", url=full, folder=tmp_path) as loader:
            output, _ = loader.communicate(timeout=PATIENCE)
            assert (loader.returncode, output) == (
                1, "cannot read missing: No such file or directory; nothing was changed\n",
            )  # fmt: skip
        with quorate.connect(url, timeout=PATIENCE) as client:
            assert client.count(prefix="team/lines/") == 2


def test_settings_example_follows_changes(tmp_path: Path) -> None:
    with Command(*UP, "--nodes", "1", cwd=tmp_path) as command:
        url = command.event("up")["url"]
        start(command)
        with quorate.connect(url) as client:
            client.put("config/rate", b"100", timeout=PATIENCE)
            watcher = example("config_watch.py", "--count", "2", url=url, folder=tmp_path)
            with watcher:
                assert watcher.stdout is not None
                assert watcher.stdout.readline() == "config/rate = 100\n"
                assert watcher.stdout.readline().startswith("read 1 setting(s) at revision ")
                client.put("config/rate", b"200", timeout=PATIENCE)
                client.delete("config/rate", timeout=PATIENCE)
                assert watcher.stdout.readline().startswith("config/rate = 200  (revision ")
                assert watcher.stdout.readline().startswith("config/rate was deleted")
                assert watcher.wait(PATIENCE) == 0


def last_line_of(name: str, *arguments: str, folder: Path) -> str:
    """Run an example with a cluster of one node, and return its last line."""
    command = (*UP, "--nodes", "1", "--", sys.executable, str(EXAMPLES / name), *arguments)
    with Command(*command, cwd=folder) as running:
        lines = [line for line in running.lines() if not line.startswith("{")]
        assert running.process.wait(PATIENCE) == 0, running.seen
    return lines[-1]


@pytest.mark.slow
@pytest.mark.parametrize("check", [True, False], ids=["checked", "unchecked"])
def test_token_prevents_stale_writes_after_a_pause(tmp_path: Path, check: bool) -> None:
    arguments = [] if check else ["--without-check"]
    line = last_line_of(
        "fenced_writer.py", "--pauses", "1", "--kills", "1", "--lease", "0.5", *arguments, folder=tmp_path
    )
    match = re.search(r"stale writes rejected: (\d+), accepted: (\d+)", line)
    assert match, line
    refused, stale = map(int, match.groups())
    assert (refused > 0, stale > 0) == (check, not check), line


@pytest.mark.slow
def test_job_runs_on_one_replica_at_a_time(tmp_path: Path) -> None:
    line = last_line_of("cron_leader.py", "--runs", "2", "--every", "0.05", folder=tmp_path)
    assert line.endswith("each recorded exactly once"), line
    assert line.count(" on replica-") == 3, line


@pytest.mark.slow
def test_only_the_keys_of_a_killed_worker_move(tmp_path: Path) -> None:
    line = last_line_of("sharded_cache.py", "--workers", "3", "--keys", "300", folder=tmp_path)
    assert line == "OK: only the keys that had to move were reloaded"


def check_bank(*arguments: str, url: str, folder: Path) -> None:
    with example("bank.py", "--accounts", "5", "--transfers", "200", *arguments, url=url, folder=folder) as bank:
        output, _ = bank.communicate(timeout=PATIENCE)
    assert bank.returncode == 0, output
    assert output.splitlines()[-1] == "OK: all 5 balances are correct, and still add up to 50,000 cents"


@pytest.mark.slow
def test_bank_keeps_its_money(tmp_path: Path) -> None:
    with ProcessCluster(1, durability="memory") as cluster:
        check_bank(url=cluster.url, folder=tmp_path)
        # Do not rely only on the example's own audit: read the stored balances.
        options = ("--url", cluster.url, "--timeout", str(PATIENCE), "--json")
        keys = json.loads(invoke("app", "keys", "bank", "Account", *options, cwd=tmp_path).stdout)["keys"]
        states = [invoke("app", "state", "get", "bank", "Account", row["key"], *options, cwd=tmp_path) for row in keys]
    balances = [json.loads(state.stdout)["value"] for state in states]
    assert (len(balances), sum(balances)) == (5, 50_000)
    assert min(balances) >= 0


@pytest.mark.slow
def test_word_count_starts_its_own_cluster_and_kills_its_leader(tmp_path: Path) -> None:
    with example("count_words.py", "--kills", "1", str(EXAMPLES.parent / "LICENSE"), url="", folder=tmp_path) as loader:
        output, _ = loader.communicate(timeout=2 * PATIENCE)
    assert loader.returncode == 0, output
    assert "signal=SIGKILL" in output
    assert "the leader of the cluster" in output
    assert output.splitlines()[-1].endswith("different words, each occurrence counted once")
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_words_are_counted_once_while_workers_are_killed(tmp_path: Path) -> None:
    with Command(*UP, "--nodes", "1", cwd=tmp_path) as command:
        url = command.event("up")["url"]
        start(command)
        with Command("app", "run", "count_words:app", "--workers", "3", "--url", url, cwd=EXAMPLES) as workers:
            workers.line("worker started")
            license = str(EXAMPLES.parent / "LICENSE")
            with example("count_words.py", "--kills", "1", license, url=url, folder=tmp_path) as loader:
                output, _ = loader.communicate(timeout=PATIENCE)
            assert loader.returncode == 0, output
            assert output.splitlines()[-1].endswith("different words, each occurrence counted once")
            assert "signal=SIGKILL" in workers.line("worker exited")
            assert workers.end() == 0


@pytest.mark.slow
def test_no_line_is_lost_or_repeated_when_the_leader_is_killed(tmp_path: Path) -> None:
    total = 300_000
    file = tmp_path / "lines"
    file.write_bytes(b"".join(b"line %d of a file that takes a while\n" % number for number in range(total)))
    with Command(*UP, cwd=tmp_path) as command:
        url = command.event("up")["url"]
        processes, leader = start(command)
        with quorate.connect(url) as client:
            loader = example("import_lines.py", str(file), url=url, folder=tmp_path)
            with loader:
                try:
                    until(lambda: client.count(prefix="lines/", timeout=PATIENCE) > total // 10)
                    os.kill(processes[leader], signal.SIGKILL)
                    assert client.count(prefix="lines/", timeout=PATIENCE) < total, "the leader was killed too late"
                    output, _ = loader.communicate(timeout=200)
                finally:
                    loader.kill()
        assert loader.returncode == 0, output
        assert output.count(NODE_OK) == 3, output
        assert command.event("restarted", node=leader)
