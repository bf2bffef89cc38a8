"""``quorate torture``: options, output, exit codes, and short runs of real clusters."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import xml.etree.ElementTree as ET
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from cli.running import PATIENCE, QUORATE, is_alive, until
from quorate.cli import main
from quorate.testing.torture import host
from quorate.testing.torture.record import Record
from quorate.testing.torture.schedule import FAULTS


def torture(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["torture", *arguments])


def history(path: Path, *, stale: bool) -> Path:
    with Record(path, {"seed": 5, "nodes": 3, "workloads": ["registers"], "missing": {}}) as record:
        record.reply(record.invoke("a", "registers", "k", "write", 1), "ok")
        record.add("fault", number=0, kind="kill", node="a")
        record.add("healed", number=0, kind="kill")
        record.reply(record.invoke("b", "registers", "k", "read"), "ok", None if stale else 1)
        record.add("phase", name="done")
    return path


def test_saved_history_can_be_checked_again(tmp_path: Path) -> None:
    file = history(tmp_path / "h.jsonl", stale=False)
    done = torture("--check", str(file), "--picture", str(tmp_path / "p.svg"))
    assert done.exit_code == 0, done.output
    assert "passed: seed 5, 3 nodes" in done.output
    assert "registers" in done.output
    assert "kill" in done.output
    ET.parse(tmp_path / "p.svg")


def test_invalid_history_has_exit_code_one(tmp_path: Path) -> None:
    file = history(tmp_path / "h.jsonl", stale=True)
    done = torture("--check", str(file))
    assert done.exit_code == 1
    assert "broken: registers: linearizable" in done.output
    done = torture("--check", str(file), "--json")
    assert done.exit_code == 1
    assert json.loads(done.stdout)["problems"][0]["rule"] == "registers: linearizable"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--faults", "fire"), "unknown fault 'fire'"),
        (("--faults", "kill,theseus"), "run it without other faults"),
        (("--replacements", "3"), "only with --faults theseus"),
        (("--workloads", "mining"), "unknown workload 'mining'"),
        (("--nodes", "2"), "2"),
        (("--minutes", "0"), "0"),
        (("--check", "/no/such/file"), "/no/such/file"),
        (("--picture", "/no/such/p.svg"), "no such directory for /no/such/p.svg"),
    ],
)
def test_usage_error_has_exit_code_two(arguments: tuple[str, ...], message: str) -> None:
    done = torture(*arguments)
    assert done.exit_code == 2, done.output
    assert message in done.output


def test_a_file_without_a_history_is_refused(tmp_path: Path) -> None:
    (tmp_path / "x").write_text("hello\n")
    done = torture("--check", str(tmp_path / "x"))
    assert done.exit_code == 2
    assert "not a history" in done.output


def test_faults_are_listed() -> None:
    done = torture("--faults", "list")
    assert done.exit_code == 0
    assert all(name in done.output for name in [*FAULTS, "theseus"])


def test_missing_tools_are_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(host, "FAKETIME_PATHS", (str(tmp_path / "nothing*"),))
    missing = host.missing_tools(tuple(FAULTS))
    assert set(missing) == {"clock"}
    assert "libfaketime" in missing["clock"]
    assert host.fake_clock_environment() == {}
    assert host.missing_tools(("kill",)) == {}
    assert not host.mount_small_disk(tmp_path, 1.0), "the command mounted a disk without its own mount namespace"


def run(tmp_path: Path, *arguments: str) -> tuple[int, dict[str, Any]]:
    """Run the command as a user does. Return its exit code and report, and check that no temporary files are left."""
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    done = subprocess.run(
        [*QUORATE, "torture", "--json", *arguments], cwd=tmp_path, env={**os.environ, "TMPDIR": str(temporary)},
        stdout=subprocess.PIPE, timeout=3 * PATIENCE, check=False,
    )  # fmt: skip
    assert list(temporary.iterdir()) == []
    return done.returncode, json.loads(done.stdout)


def test_cluster_outlives_all_its_first_nodes(tmp_path: Path) -> None:
    code, report = run(tmp_path, "--faults=theseus", "--replacements=3", "--seed=17", "--workloads=registers")
    assert code == 0, report["problems"]
    assert report["converged"]
    assert sorted(fault["node"] for fault in report["each"]) == ["a", "b", "c"]
    assert report["loads"][0]["ok"] > 0


@pytest.mark.slow
def test_short_run_passes(tmp_path: Path) -> None:
    code, report = run(
        tmp_path, "--minutes", "0.13", "--seed", "7", "--faults", "kill,pause,partition,one_way,torn,worker",
        "--history", "h.jsonl", "--picture", "p.svg",
    )  # fmt: skip
    assert code == 0, report["problems"]
    assert report["whole"]
    assert report["converged"]
    assert report["faults"]
    assert all(child["ok"] > 0 for child in report["loads"])
    ET.parse(tmp_path / "p.svg")
    again = torture("--check", str(tmp_path / "h.jsonl"), "--json")
    assert json.loads(again.stdout)["loads"] == report["loads"]


@pytest.mark.slow
def test_stale_reads_are_detected(tmp_path: Path) -> None:
    """The clients claim linearizable reads, but read locally from a follower that is cut off."""
    code, report = run(
        tmp_path, "--minutes", "0.05", "--seed", "3", "--faults", "isolate", "--workloads", "registers", "--stale-reads"
    )
    assert code == 1
    assert {child["rule"] for child in report["problems"]} == {"registers: linearizable"}


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_ended_run_leaves_no_process(tmp_path: Path, number: int) -> None:
    file = tmp_path / "h.jsonl"
    process = subprocess.Popen(
        [*QUORATE, "torture", "--seed", "1", "--minutes", "5", "--faults", "pause", "--history", str(file)],
        cwd=tmp_path, env={**os.environ, "TMPDIR": str(tmp_path)}, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    try:
        until(lambda: file.exists() and '"event": "fault"' in file.read_text())
        children = [
            int(child) for child in Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        ]
        assert len(children) >= 4
        process.send_signal(number)
        process.wait(PATIENCE)
        # This includes processes that SIGSTOP has stopped.
        until(lambda: not any(is_alive(child) for child in children))
    finally:
        process.kill()
        process.wait()
    if number == signal.SIGINT:
        assert [path.name for path in tmp_path.iterdir()] == ["h.jsonl"]


@pytest.mark.slow
def test_node_from_an_older_copy_is_reported_and_catches_up(tmp_path: Path) -> None:
    code, report = run(
        tmp_path, "--minutes", "0.15", "--seed", "1", "--faults", "rollback", "--workloads", "registers,locks",
        "--history", "h.jsonl", "--picture", "p.svg",
    )  # fmt: skip
    assert code == 0, report["problems"]
    assert report["converged"]
    assert '"what": "rollbacks"' in (tmp_path / "h.jsonl").read_text(encoding="utf-8")


@pytest.mark.slow
def test_replicated_object_is_linearizable(tmp_path: Path) -> None:
    faults = "kill,pause,partition,power,rollback"
    code, report = run(tmp_path, "--minutes", "0.2", "--seed", "2", "--faults", faults, "--workloads", "replicated")
    assert code == 0, report["problems"]
    assert report["loads"][0]["ok"] > 0
