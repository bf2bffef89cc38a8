"""`python -m bench peers` names missing programs, measures and reports, and removes its files and processes."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from polling import until

MAIN = Path(__file__).parents[2] / "bench" / "__main__.py"
pytestmark = [
    pytest.mark.skipif(not MAIN.exists(), reason="bench/ is not here"),
    pytest.mark.skipif(sys.platform != "linux", reason="counts processes in /proc"),
]


def environment(folder):
    """Return an environment without programs and prepared servers, but with the Python packages of this process."""
    paths = [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    nowhere = str(folder / "nowhere")
    return {**os.environ, "PYTHONPATH": os.pathsep.join(paths), "PATH": nowhere, "QUORATE_SERVERS": nowhere}


def run(folder, *arguments, env=None):
    command = [sys.executable, MAIN, "peers", *arguments]
    return subprocess.run(command, env=env or environment(folder), capture_output=True, text=True, cwd=folder)


def times(p50, count=200):
    return {"count": count, "p50": p50, "p99": 2 * p50, "rate": 1 / p50}


def report(folder, rounds, rows, failed=(), **fields):
    """Write the report of a made-up run, and return the lines of the page and those of the terminal."""

    def peer(title, **without):
        return {"title": title, "version": "1", "fsync": "fsync", "via": "calls", "without": without}

    peers = {"etcd": peer("etcd"), "redis": peer("Redis", killed="one server"), "quorate": peer("Quorate")}
    result = {"command": "run", "commit": "abc", "machine": "m", "seconds": {"turn": 1, "outage": 1.5}, "peers": peers}
    rounds = [{"loads": [0.5], "floor": {"put": times(2e-4)}, "peers": figures} for figures in rounds]
    rounds[-1]["failed"] = failed
    (folder / "run.json").write_text(json.dumps({**result, "rows": rows, "rounds": rounds, **fields}))
    printed = run(
        folder,
        "--from",
        "run.json",
        "--ratios",
        env={**environment(folder), "PYTHONPATH": without(folder, "matplotlib")},
    )
    assert printed.returncode == 0, printed.stderr
    (page,) = folder.glob("*.md")
    assert printed.stdout.startswith(page.read_text())
    return page.read_text().splitlines(), printed.stdout.splitlines()


def without(folder, package):
    """Return a PYTHONPATH with which a package cannot be imported."""
    (folder / "sitecustomize.py").write_text(f"import sys\nsys.modules[{package!r}] = None\n")
    return os.pathsep.join(filter(None, [str(folder), environment(folder)["PYTHONPATH"]]))


def parent(process: Path) -> int:
    try:
        return int((process / "stat").read_text().rpartition(")")[2].split()[1])
    except OSError, ValueError:
        return 0


def children(process: int) -> set[int]:
    return {int(child.name) for child in Path("/proc").glob("[0-9]*") if parent(child) == process}


def test_missing_programs_are_named_with_an_install_command(tmp_path):
    result = run(tmp_path, "--list", env={**environment(tmp_path), "PYTHONPATH": without(tmp_path, "kazoo")})
    assert result.returncode == 0, result.stderr
    lines = result.stderr.splitlines()
    assert "etcd: skipped, because it needs" in lines
    assert "consul: skipped, because it needs" in lines
    assert any("the program etcd: apt install etcd-server" in line for line in lines)
    assert any("the program java: apt install" in line for line in lines)
    assert "    the Python package kazoo: pip install kazoo" in lines
    assert any(line.startswith("quorate: ") and "skipped" not in line for line in lines)


@pytest.mark.parametrize(
    ("arguments", "exit_code", "message"),
    [
        (["--peers", "nonsense"], 1, "unknown peer 'nonsense': expected one of "),
        (["--rows", "nonsense"], 1, "unknown row 'nonsense': expected one of "),
        (["--rounds", "0"], 2, "invalid --rounds 0: expected a positive number"),
        (["--before", "nonsense"], 2, "--before: 'nonsense' is not a program: expected a Python"),
        (["--round-trip", "1", "--peers", "quorate"], 1, "--round-trip needs user namespaces"),
    ],
)
def test_bad_arguments_are_refused(tmp_path, arguments, exit_code, message):
    result = run(tmp_path, *arguments)
    assert result.returncode == exit_code
    assert message in result.stderr
    assert not list(tmp_path.iterdir())


def test_build_with_other_libraries_is_refused(tmp_path):
    (tmp_path / "site/uvloop-0.1.dist-info").mkdir(parents=True)
    (tmp_path / "site/uvloop-0.1.dist-info/METADATA").write_text("Name: uvloop\nVersion: 0.1\n")
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH={tmp_path}/site:$PYTHONPATH exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    result = run(tmp_path, "--list", "--before", python)
    assert result.returncode == 2
    assert f"{python} has uvloop 0.1 (here: uvloop " in result.stderr


def test_page_shows_medians_with_spread_and_explains_missing_figures(tmp_path):
    rounds = [
        {
            "quorate": {"put": times(p50), "killed": times(0.2, count=1)},
            "etcd": {"put": times(9e-4, count=100)},
            "redis": {"put": times(1e-4)},
        }
        for p50 in (3.3e-4, 2.7e-4, 3e-4)
    ]
    rounds[0]["etcd"]["killed"] = times(2.0, count=1)
    page, _ = report(tmp_path, rounds, ["put", "read", "killed"], p99={"quorate": {"put": 7e-4}})
    assert "| Quorate | 300 µs (270–330) |" in page
    assert "| etcd | 900 µs (900–900) |" in page
    assert "| floor | 200 µs (200–200) |" in page
    assert "| etcd | 2,000 ms† |" in page
    p99 = page[page.index("| p99 | one put at a time |") :]
    assert "| Quorate | 600 µs (540–660) |" in p99
    assert "| etcd | – |" in p99, "expected no p99 for 300 samples"
    assert any("† marks fewer rounds" in line for line in page)
    assert any("Redis: read failed; one server." in line for line in page)


def test_page_names_a_row_that_failed_in_some_rounds(tmp_path):
    rounds = [{"quorate": {"put": times(3e-4)}}, {"quorate": {}}]
    page, _ = report(tmp_path, rounds, ["put"], failed=["quorate, put"])
    assert "Rounds that failed: 1 of quorate, put." in page


def test_ratios_and_the_other_build_are_printed_but_not_on_the_page(tmp_path):
    figures = {
        "quorate": {"put": times(3e-4), "lock": times(8e-4), "lock-background": times(4e-4)},
        "before:quorate": {"put": times(4e-4), "lock": times(1e-3)},
        "redis": {"put": times(1e-4), "lock": times(5e-4)},
        "etcd": {"put": times(9e-4), "lock": times(4e-3)},
    }
    page, printed = report(tmp_path, [figures] * 3, ["put", "lock", "lock-background"])
    assert "| … with `background_release=True` | 400 µs (400–400) |" in page
    assert not any(word in line for line in page for word in ("before", "target", "ratios", "Missing"))
    assert "| durable put over the floor | 2.00 | 1.50 |" in printed
    assert "| `with lock:` over Redis | 2.00 | 1.60 |" in printed
    assert "| `with lock:` and `background_release` over Redis | – | 0.80 |" in printed
    assert "| lock and release in threads, p99 over p50 | 2.0 | 2.0 |" in printed
    assert "| put, over sockets | 400 µs (400–400) | 300 µs (300–300) | 0.75 |" in printed


def test_failover_waits_for_no_earlier_write_and_gives_none_up(tmp_path):
    program = """
import threading
from peers.harness.worker import first_success

elected = threading.Event()

def refuse():
    elected.set()
    raise ConnectionError

# The first write is never answered, and only the second one succeeds, after a later one was refused.
writes = iter([threading.Event().wait, elected.wait])
first_success(lambda: next(writes, refuse)())
assert elected.is_set()
"""
    subprocess.run([sys.executable, "-c", program], cwd=MAIN.parent, env=environment(tmp_path), check=True)


@pytest.mark.slow
def test_cluster_recovers_between_the_rounds_of_elections():
    command = [sys.executable, MAIN, "elections", "--peers=quorate-1s", "--rounds=3", "--seconds=0"]
    page = subprocess.check_output(command, encoding="utf-8")
    assert re.search(r"^\| Quorate, 1 s( \| [\d,]+ ms \(\S+\)){2} \|$", page, re.M), page
    assert "left out" not in page


@pytest.mark.slow
def test_quick_run_measures_quorate(tmp_path):
    rows = ["put", "put-64", "read", "lock", "killed"]
    result = run(tmp_path, "--quick", "--no-floor", "--peers", "quorate", "--rows", *rows, "--out", "out")
    assert result.returncode == 0, result.stderr
    (figures,) = json.loads((tmp_path / "out" / "peers.json").read_text())["rounds"]
    assert set(figures["peers"]["quorate"]) == set(rows), result.stderr
    assert all(figures["peers"]["quorate"][row]["p50"] > 0 for row in rows)
    assert "| Quorate, over sockets |" in (tmp_path / "out" / "peers.md").read_text()
    assert [path.name for path in tmp_path.iterdir()] == ["out"], "data was left behind"


@pytest.mark.slow
def test_builds_take_turns_and_slow_failures_are_not_repeated(tmp_path):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\necho "$*" >> {tmp_path}/started\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    options = ["--quick", "--rounds=2", "--outage=1e-9", "--no-floor", "--before", python, "--out=out"]
    result = run(tmp_path, *options, "--peers", "quorate", "--rows", "put", "killed")
    assert result.returncode == 0, result.stderr
    first, second = (one["peers"] for one in json.loads((tmp_path / "out" / "peers.json").read_text())["rounds"])
    assert [(name, list(rows)) for name, rows in first.items()] == [
        ("quorate", ["put", "killed"]),
        ("before:quorate", ["put"]),
    ]
    assert [(name, list(rows)) for name, rows in second.items()] == [("before:quorate", ["put"]), ("quorate", ["put"])]
    started = (tmp_path / "started").read_text()
    assert (started.count("quorate serve"), started.count("harness.worker")) == (6, 2)


@pytest.mark.slow
def test_round_trip_delays_members_clients_and_the_floor(tmp_path):
    options = ["--quick", "--round-trip=10", "--peers", "quorate", "--rows", "put", "--out=out"]
    result = run(tmp_path, *options, env={**environment(tmp_path), "PATH": os.environ["PATH"]})
    if "cannot delay packets" in result.stderr:
        pytest.skip(result.stderr.splitlines()[-1])
    assert result.returncode == 0, result.stderr
    measured = json.loads((tmp_path / "out" / "peers-delayed.json").read_text())
    (figures,) = measured["rounds"]
    # Lower bounds hold on any machine. A put takes one round trip to the leader and one to a follower.
    assert measured["round_trip"] >= 0.01
    assert figures["peers"]["quorate"]["put"]["p50"] >= 0.02
    assert figures["floor"]["put"]["p50"] >= 0.02
    assert "| Round trip of " in (tmp_path / "out" / "peers-delayed.md").read_text()


def test_ctrl_c_ends_every_process_of_a_run(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, MAIN, "peers", "--quick", "--no-floor", "--peers", "quorate-embedded", "--rows", "rest"],
        env=environment(tmp_path), cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    ) as runner:  # fmt: skip
        started: set[int] = set()
        try:

            def all_started() -> bool:
                started.update(children(runner.pid))
                assert runner.poll() is None, "the run ended before its processes were listed"
                return len(started) >= 3

            until(all_started)
            runner.send_signal(signal.SIGINT)
            runner.communicate(timeout=60)
        finally:
            runner.kill()
    until(lambda: not any(Path(f"/proc/{process}").exists() for process in started))
