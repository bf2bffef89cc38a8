"""`quorate lock` and `quorate elect` run a command while they hold a lock or lead, and end it after a loss."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import quorate
from cli.running import PATIENCE, QUORATE, Command, is_alive, until
from quorate.cli import main
from quorate.testing import ProcessCluster

SLEEP = ("sh", "-c", "sleep 1000 & echo $! $$; wait; sleep 1000")
"""Two processes that print their ids. One SIGTERM to their group ends both."""
STUBBORN = ("sh", "-c", "trap '' TERM; sleep 1000 & echo $! $$; wait")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with ProcessCluster(1, directory=tmp_path_factory.mktemp("cluster") / "quorate") as cluster:
        cluster.wait_ready(30.0)
        yield cluster


@pytest.fixture(scope="module")
def client(cluster: ProcessCluster) -> Iterator[quorate.Client]:
    with quorate.connect(cluster.url, timeout=PATIENCE) as client:
        yield client


def run(url: str, *arguments: str, code: int = 0) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
    done = subprocess.run(
        [*QUORATE, *arguments],
        env={**environment, "QUORATE_URL": url},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert done.returncode == code, (done.returncode, done.stdout, done.stderr)
    assert "Traceback" not in done.stderr
    return done


def inspect(url: str, recipe: str, name: str) -> dict[str, Any]:
    report: dict[str, Any] = json.loads(CliRunner().invoke(main, [recipe, name, "--json", "--url", url]).stdout)
    return report


def process_ids(command: Command) -> list[int]:
    """Return the process ids that COMMAND printed."""
    for line in command.lines():
        if not line.startswith("{"):
            return [int(process) for process in line.split()]
    raise AssertionError(command.seen)


def have_ended(numbers: list[int]) -> bool:
    return not any(map(is_alive, numbers))


def test_command_gets_a_token_and_its_exit_code_is_returned(cluster: ProcessCluster, client: quorate.Client) -> None:
    script = "echo $QUORATE_LOCK_NAME $QUORATE_LOCK_TOKEN $QUORATE_URL; exit 3"
    tokens = []
    for _ in range(2):
        name, token, url = run(cluster.url, "lock", "job", "--", "sh", "-c", script, code=3).stdout.split()
        assert (name, url) == ("job", cluster.url)
        tokens.append(int(token))
    assert 0 < tokens[0] < tokens[1]
    assert client.lock("job").holders() == []


def test_exit_codes_are_those_of_a_shell(tmp_path: Path) -> None:
    """This tests only the supervisor, without a cluster."""
    script = """
import sys
from quorate.cli.processes.holding import Notifier, run_held
from quorate.cli.processes.supervisor import Supervisor
for command in (["no-such-program"], ["plain"], [sys.argv[1]], ["sh", "-c", "kill -9 $$"], ["sh", "-c", "exit 75"]):
    with Supervisor() as supervisor, Notifier() as notifier:
        settings = {"environment": {"PATH": sys.argv[2]}, "remaining": lambda: 60.0, "lease": 60.0, "grace": 1.0}
        print(run_held(supervisor, notifier, command, report=lambda *event, **fields: None, **settings))
"""
    (tmp_path / "plain").touch()
    (tmp_path / "closed").mkdir(mode=0o600)  # only root may search it
    path = f"{tmp_path / 'closed'}:{tmp_path}:{os.defpath}"
    result = subprocess.run([sys.executable, "-c", script, tmp_path, path], check=True, capture_output=True, text=True)
    assert result.stdout.split() == ["127", "126", "126", "137", "75"]


def shell(url: str, script: str) -> subprocess.CompletedProcess[str]:
    """Run a bash script in which $q is the command."""
    return subprocess.run(
        ["bash", "-c", script],
        env={**os.environ, "q": " ".join(QUORATE), "QUORATE_URL": url},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )


@pytest.mark.parametrize("command", ["lock job --", pytest.param("up --nodes 1 --", marks=pytest.mark.slow)])
def test_lock_command_can_replace_flock(cluster: ProcessCluster, command: str) -> None:
    """Scripts may pass descriptors, close standard streams, and ignore SIGCHLD."""
    assert shell(cluster.url, f"$q {command} cat <(echo hi)").stdout == "hi\n"
    assert shell(cluster.url, f"trap '' CHLD; $q {command} sh -c 'exit 7'").returncode == 7
    closed = shell(cluster.url, f"$q {command} sh -c 'exit 5' <&- >&- 2>&-")
    assert (closed.returncode, closed.stdout, closed.stderr) == (5, "", "")


def test_job_runs_once_per_period(cluster: ProcessCluster) -> None:
    job = ("lock", "nightly", "-w", "0", "--once-per", "3600", "-E", "9", "--", "echo", "ran")
    assert run(cluster.url, *job).stdout == "ran\n"
    assert run(cluster.url, *job, code=9).stdout == ""
    assert run(cluster.url, *job[:5], "0.001", *job[6:]).stdout == "ran\n"
    with quorate.connect(cluster.url) as client:
        assert client.lock("nightly").holders() == []


def test_second_command_waits_for_the_first(cluster: ProcessCluster, client: quorate.Client, tmp_path: Path) -> None:
    environment = {"QUORATE_URL": cluster.url}
    with Command("lock", "one", "--", *SLEEP, cwd=tmp_path, **environment) as first, contextlib.ExitStack() as stack:
        numbers = process_ids(first)
        run(cluster.url, "lock", "one", "--nonblock", "--", "true", code=1)
        waiting = Command("lock", "one", "--json", "-w", str(PATIENCE), "--", "true", cwd=tmp_path, **environment)
        second = stack.enter_context(waiting)
        holder = f"{os.uname().nodename} {first.process.pid} quorate since "
        while not (seen := second.event("waiting")["holder"]):
            pass  # the holder was not known yet
        assert seen.startswith(holder)
        until(client.lock("one").waiters)
        report = inspect(cluster.url, "lock", "one")
        assert (len(report["holders"]), len(report["waiters"])) == (1, 1)
        assert first.end(signal.SIGTERM) == 128 + signal.SIGTERM
        until(lambda: have_ended(numbers))  # a signal takes a moment
        assert second.event("held")["token"] > report["holders"][0]["token"]
        assert second.process.wait(PATIENCE) == 0


def test_timed_out_wait_has_the_requested_exit_code(cluster: ProcessCluster, client: quorate.Client) -> None:
    with client.election("over").campaign(b"another"):
        done = run(cluster.url, "elect", "over", "--timeout", "0.1", "-E", "9", "--", "echo", "ran", code=9)
        assert done.stdout == ""
        report = inspect(cluster.url, "elect", "over")
        assert ([holder["value"] for holder in report["holders"]], report["waiters"]) == (["another"], [])


def test_ended_wait_leaves_the_queue(cluster: ProcessCluster, client: quorate.Client, tmp_path: Path) -> None:
    with client.lock("taken") as lock:
        with Command("lock", "taken", "--json", "--", "true", cwd=tmp_path, QUORATE_URL=cluster.url) as waiting:
            waiting.event("waiting")
            assert waiting.end(signal.SIGTERM) == 128 + signal.SIGTERM
        until(lambda: not lock.waiters())


def test_forced_release_ends_the_command(cluster: ProcessCluster, client: quorate.Client, tmp_path: Path) -> None:
    with Command("lock", "forced", "--json", "--grace", "0.3", "--lease", "10", "--", *STUBBORN, cwd=tmp_path,
                 QUORATE_URL=cluster.url) as holder:  # fmt: skip
        numbers = process_ids(holder)
        run(cluster.url, "lock", "forced", "--force-release", "maintenance at four")
        assert "maintenance at four" in holder.event("lost")["reason"]
        assert holder.process.wait(PATIENCE) == 75
        until(lambda: have_ended(numbers))  # a signal takes a moment
    assert client.lock("forced").acquire(timeout=0)


def test_unreachable_cluster_ends_the_command_before_the_lease(cluster: ProcessCluster, tmp_path: Path) -> None:
    with Command(
        "lock", "gone", "--json", "--lease", "3", "--", *STUBBORN, cwd=tmp_path, QUORATE_URL=cluster.url
    ) as holder:
        numbers = process_ids(holder)
        cluster.pause("a")
        try:
            holder.event("lost")
            assert holder.process.wait(PATIENCE) == 75
            until(lambda: have_ended(numbers))  # a signal takes a moment
        finally:
            cluster.resume("a")


def test_command_that_ends_after_a_loss_counts_as_failed(
    cluster: ProcessCluster, client: quorate.Client, tmp_path: Path
) -> None:
    wait = ("sh", "-c", "echo ready; while ! [ -e go ]; do sleep 0.02; done")
    with Command("lock", "late", "--json", "--", *wait, cwd=tmp_path, QUORATE_URL=cluster.url) as holder:
        holder.line("ready")
        client.lock("late").force_release("at the last moment")  # the holder does not watch a new lock yet
        (tmp_path / "go").touch()
        assert "at the last moment" in holder.event("lost")["reason"]
        assert holder.process.wait(PATIENCE) == 75


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_command_ends_with_its_holder(
    cluster: ProcessCluster, client: quorate.Client, tmp_path: Path, number: int
) -> None:
    with Command(
        "lock", "holder", "--json", "--lease", "3", "--", *STUBBORN, cwd=tmp_path, QUORATE_URL=cluster.url
    ) as holder:
        numbers = process_ids(holder)
        holder.process.send_signal(number)
        until(lambda: have_ended(numbers))
        with client.lock("holder"):
            pass
        if number == signal.SIGSTOP:
            holder.process.send_signal(signal.SIGCONT)
            assert holder.process.wait(PATIENCE) == 75


def test_command_ends_with_its_supervisor(cluster: ProcessCluster, tmp_path: Path) -> None:
    command = ("sh", "-c", "echo $PPID $$; exec sleep 1000")
    with Command("lock", "guarded", "--json", "--", *command, cwd=tmp_path, QUORATE_URL=cluster.url) as holder:
        supervisor, process = process_ids(holder)
        if not any('"started"' in line for line in holder.seen):
            holder.event("started")
        os.kill(supervisor, signal.SIGKILL)
        until(lambda: have_ended([process]))


def test_whole_group_ends_with_its_holder_without_help_from_the_supervisor(
    cluster: ProcessCluster, tmp_path: Path
) -> None:
    command = ("sh", "-c", "trap '' HUP; sleep 1000 & echo $PPID $!; wait")
    with Command("lock", "both", "--", *command, cwd=tmp_path, QUORATE_URL=cluster.url) as holder:
        supervisor, child = process_ids(holder)
        holder.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, holder.process.pid, os.WSTOPPED)
        os.kill(supervisor, signal.SIGKILL)
        holder.process.kill()
        until(lambda: have_ended([child]))


def test_background_process_survives_an_ordinary_end(cluster: ProcessCluster, tmp_path: Path) -> None:
    script = f"cd '{tmp_path}'; (until [ -e ended ]; do sleep 0.05; done; touch survived) >/dev/null 2>&1 &"
    run(cluster.url, "lock", "background", "--", "sh", "-c", script)
    (tmp_path / "ended").touch()
    until((tmp_path / "survived").exists)


def test_elected_command_publishes_its_value(cluster: ProcessCluster, client: quorate.Client, tmp_path: Path) -> None:
    with Command(
        "elect", "boss", "--json", "--value", "me", "--", *SLEEP, cwd=tmp_path, QUORATE_URL=cluster.url
    ) as leader:
        process_ids(leader)
        leadership = client.election("boss").leader()
        assert leadership is not None
        assert (leadership.value, leadership.token > 0) == (b"me", True)
        assert leader.end(signal.SIGTERM) == 143
    assert client.election("boss").leader() is None


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("lock", "", "--", "true"), "expected 1 to 512"),
        (("lock", "x", "--lease", "0", "--", "true"), "above 0"),
        (("lock", "x", "--grace", "6", "--", "true"), "half of the lease"),
        (("lock", "x", "--timeout", "-1", "--", "true"), "at least 0"),
        (("lock", "x", "--force-release", "why", "--", "true"), "COMMAND"),
    ],
)
def test_invalid_arguments_are_refused_without_a_connection(arguments: tuple[str, ...], message: str) -> None:
    result = CliRunner().invoke(main, arguments)
    assert (result.exit_code, message in result.output) == (2, True), result.output


def test_refusals_and_timeouts_have_their_own_exit_codes(cluster: ProcessCluster, client: quorate.Client) -> None:
    assert "TTL" in run(cluster.url, "lock", "x", "--lease", "0.1", "--", "true", code=2).stderr
    with client.lock("used"):
        pass
    assert "in use as a lock" in run(cluster.url, "elect", "used", "--", "true", code=2).stderr
    # No process listens on this port.
    assert "Error: " in run("quorate://127.0.0.1:1?timeout=0.3", "lock", "x", "--", "true", code=69).stderr


def test_command_has_the_terminal(cluster: ProcessCluster, tmp_path: Path) -> None:
    """The command is in the foreground, so Ctrl-C goes to it."""
    inner = [*QUORATE, "lock", "terminal", "--", "sh", "-c", "stty -a > /dev/null && echo ready; exec sleep 1000"]
    outer = f"import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn({inner!r})))"
    with subprocess.Popen(
        [sys.executable, "-c", outer],
        cwd=tmp_path,
        env={**os.environ, "QUORATE_URL": cluster.url},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            lines = iter(process.stdout.readline, b"")  # a line about the current holder may come first
            assert any(line.strip() == b"ready" for line in lines)
            process.stdin.write(b"\x03")
            process.stdin.flush()
            assert process.wait(PATIENCE) == 128 + signal.SIGINT
        finally:
            process.kill()
