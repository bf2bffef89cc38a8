"""A running node notices that files which it needs are gone or replaced, and raises no alarm about anything else."""

import fcntl
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

import pytest

import quorate
from node.clusters import PATIENT, Cluster, until
from quorate.config import RaftConfig
from quorate.node.node import NativeNode
from quorate.storage import DataDirectory
from quorate.storage.offline import check_directory
from quorate.store import commands

PATIENCE = 60.0
QUICK = RaftConfig(election_timeout_min_ms=100, election_timeout_max_ms=200, snapshot_log_bytes=0)
COMPACTING = replace(QUICK, snapshot_log_bytes=20_000, compaction_tail=0)


def sole(path, config=QUICK):
    members = {1: ("a", "unix:/unused")}
    return NativeNode("a", 1, members, listen=None, data_dir=path, segment_bytes=1 << 15, config=config)


def write(node, count, size=4000):
    for _ in range(count):
        node.execute(commands.put("key", os.urandom(size)), timeout=PATIENCE)


def loss_of(node):
    return node.status()["disk"].get("loss")


def is_locked(path):
    """Return whether releases up to 0.7, which know only this lock, are locked out."""
    with suppress(FileNotFoundError), (path / "LOCK").open("rb") as file:
        if file.read():  # the node writes it after locking, so this attempt cannot get in its way
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
    return False


def assert_no_alarm(node, path):
    """Wait for a whole check. LOCK returns only after one that has found nothing."""
    (path / "LOCK").unlink()
    until(lambda: is_locked(path) or loss_of(node))
    assert loss_of(node) is None


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """A directory with a snapshot, and several segments after it."""
    path = tmp_path_factory.mktemp("original") / "a"
    with sole(path, COMPACTING) as node:
        write(node, 10)
        until(lambda: node.status()["snapshot"]["made"])
    with sole(path) as node:
        write(node, 20)
    return path


FILES = {
    "directory": lambda path: path,
    "log": lambda path: path / "log",
    "snapshots": lambda path: path / "snapshots",
    "identity": lambda path: path / "IDENTITY",
    "sealed": lambda path: sorted(path.glob("log/*.log"))[-2],
    "active": lambda path: max(path.glob("log/*.log")),
    "snapshot": lambda path: max(path.glob("snapshots/*.snap")),
    "reserve": lambda path: path / "log" / "reserve",
    "lock": lambda path: path / "LOCK",
}


def delete(file):
    shutil.rmtree(file) if file.is_dir() else file.unlink()


def move(file):
    file.rename(f"{file}.moved")


def replace_by_copy(file):
    if file.is_dir():
        shutil.copytree(file, f"{file}.copy")
        move(file)
    else:
        shutil.copy(file, f"{file}.copy")
    os.rename(f"{file}.copy", file)


def truncate(file):
    os.truncate(file, file.stat().st_size // 2)


def overwrite(file):
    with file.open("r+b") as opened:
        opened.write(bytes(file.stat().st_size))


def run_cases(original, tmp_path, cases, check):
    """Give each case a node of its own. They run side by side, because each mostly waits."""

    def run(name, change):
        path = shutil.copytree(original, tmp_path / f"{name}-{change.__name__}")
        with sole(path) as node:
            write(node, 1, size=1)
            until(FILES["reserve"](path).exists)
            file = FILES[name](path)
            change(file)
            check(node, path, file)

    with ThreadPoolExecutor(len(cases)) as pool:
        outcomes = {(name, change.__name__): pool.submit(run, name, change) for name, change in cases}
    assert {case: outcome.exception() for case, outcome in outcomes.items() if outcome.exception()} == {}


def test_idle_node_notices_each_loss_and_takes_no_more_writes(original, tmp_path):
    def check(node, path, file):
        assert str(file) in until(lambda: loss_of(node))
        with pytest.raises(quorate.NoQuorum, match="has lost its files"):
            node.propose(commands.put("late", ""), timeout=PATIENCE).wait()
        assert node.running
        assert node.reader.count() == 1

    files = "identity", "sealed", "active", "snapshot"
    cases = [(name, change) for name in ("directory", "log", "snapshots", *files) for change in (delete, move)]
    cases += [(name, change) for name in files for change in (truncate, overwrite)]
    cases += [(name, replace_by_copy) for name in ("directory", "log", "active")]
    run_cases(original, tmp_path, cases, check)


def test_harmless_changes_stop_nothing(original, tmp_path):
    def link_backup(path):
        shutil.copytree(path, f"{path}.backup", copy_function=os.link)
        shutil.rmtree(f"{path}.backup")

    def move_behind_link(path):
        move(path)
        path.symlink_to(f"{path}.moved")

    def change_attributes(path):
        for file in (path, *path.rglob("*")):
            file.chmod(0o750)
            os.utime(file, (0, 0))

    def check(node, path, file):
        until(lambda: is_locked(path))
        assert_no_alarm(node, path)
        write(node, 20)
        assert_no_alarm(node, path)
        node.stop()
        assert check_directory(path).problems == []

    cases = [(name, change) for name in ("reserve", "lock") for change in (delete, replace_by_copy, truncate)]
    cases += [(name, replace_by_copy) for name in ("identity", "sealed", "snapshot", "snapshots")]
    cases += [("directory", change) for change in (link_backup, move_behind_link, change_attributes)]
    run_cases(original, tmp_path, cases, check)


def test_obsolete_files_may_be_deleted(tmp_path):
    path = tmp_path / "a"
    with Cluster(1, tmp_path, faults=True, config=COMPACTING, segment_bytes=1 << 15) as cluster:
        node = cluster.leader()
        cluster.faults["a"].fail("unlink")  # so that the node leaves them
        until(lambda: write(node, 1) or node.status()["snapshot"]["made"] > 5)
        for file in (min(path.glob("snapshots/*.snap")), path / "log" / f"{1:016}.log", path / "log" / f"{2:016}.log"):
            file.unlink(missing_ok=True)
        assert_no_alarm(node, path)


def test_older_copy_is_noticed_although_writes_continue_behind_it(tmp_path):
    with sole(tmp_path) as node:
        write(node, 1, size=1)
        with FILES["active"](tmp_path).open("r+b", buffering=0) as segment:
            older = segment.read()
            write(node, 2, size=1)
            os.pwrite(segment.fileno(), older, 0)
        with suppress(quorate.QuorateError):
            node.execute(commands.put("key", "behind the hole"), timeout=1)
        assert "overwritten" in until(lambda: loss_of(node))


def test_change_of_segments_neither_ends_the_node_nor_touches_the_copy_at_its_path(tmp_path):
    def contents():
        return {file: file.read_bytes() for file in tmp_path.glob("a/log/*")}

    with sole(tmp_path / "a") as node:
        write(node, 1, size=20_000)
        until(FILES["reserve"](tmp_path / "a").exists)
        replace_by_copy(tmp_path / "a")
        before = contents()
        node.propose(commands.put("key", bytes(20_000)))
        assert "replaced" in until(lambda: loss_of(node))
        assert node.running
    assert contents() == before


def test_node_withdraws_if_another_process_has_taken_a_new_lock(tmp_path):
    with sole(tmp_path / "a") as node, (tmp_path / "LOCK").open("w") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        (tmp_path / "LOCK").rename(tmp_path / "a" / "LOCK")
        assert "another process has locked it" in until(lambda: loss_of(node))


def test_directory_stays_locked_without_its_lock_file_and_opens_afterwards(original, tmp_path):
    path = shutil.copytree(original, tmp_path / "a")
    with DataDirectory(path):
        (path / "LOCK").unlink()
        for create in (True, False):
            with pytest.raises(quorate.ConfigError, match="already open"):
                DataDirectory(path, create=create)
    assert check_directory(path).problems == []


@pytest.mark.parametrize("role", ["leader", "follower", "learner"])
def test_member_without_its_files_neither_votes_nor_acknowledges(tmp_path, role):
    with Cluster(3, tmp_path) as cluster:
        leader = cluster.leader()
        lost = leader if role == "leader" else next(node for node in cluster.running if node is not leader)
        if role == "learner":
            leader.demote_member(lost.name, timeout=PATIENCE)
        first, second = (node for node in cluster.running if node is not lost)
        with quorate.connect(f"quorate://{lost.address}", timeout=PATIENCE) as client, client.watch("key") as watch:
            move(tmp_path / lost.name)
            until(lambda: loss_of(lost) and lost.status()["leader"] is None)
            before = lost.status()
            until(lambda: first.status()["leader"] in (first.name, second.name))
            write(first, 1)
            assert next(iter(watch)).key == b"key"
        first.stop(hand_over=0)
        until(lambda: second.status()["role"] == "pre_candidate")
        after = lost.status()
        assert (after["role"], after["connections"]["members"]) == ("follower", 0)
        assert after["connections"]["sent"] == before["connections"]["sent"]
        assert after["last_index"] == before["last_index"]


@pytest.mark.parametrize("seconds", [0, pytest.param(20, marks=pytest.mark.slow)])
def test_compaction_and_installed_snapshots_raise_no_alarm(tmp_path, seconds):
    config = replace(PATIENT, snapshot_log_bytes=20_000, compaction_tail=0)
    with Cluster(3, tmp_path, config=config, segment_bytes=1 << 15) as cluster:
        leader = cluster.leader()
        follower = next(node for node in cluster.running if node is not leader)
        with quorate.connect(f"quorate://{leader.address}", timeout=PATIENCE) as client:
            follower.stop()
            while leader.status()["snapshot"]["made"] < 3:
                client.put("key", bytes(4000))
            follower.start()
            end = time.monotonic() + seconds
            while not follower.status()["snapshot"]["installed"] or time.monotonic() < end:
                client.put("key", bytes(4000))
                for unfinished in tmp_path.glob(f"{leader.name}/snapshots/*.part") if not seconds else ():
                    unfinished.unlink(missing_ok=True)
        for name, node in cluster.nodes.items():
            assert_no_alarm(node, tmp_path / name)
        follower.wait_ready(PATIENCE)
        until(lambda: not follower.status()["snapshot"]["making"])
        delete(FILES["snapshot"](tmp_path / follower.name))
        assert ".snap was deleted" in until(lambda: loss_of(follower))
