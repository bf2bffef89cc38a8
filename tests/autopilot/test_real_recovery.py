"""``quorate recover`` after the loss of a majority, and clusters that begin with one restored node."""

import errno
import itertools
import json
import os
import shutil
import threading
import time

import pytest

import quorate
from cli.running import invoke
from polling import until
from quorate.client import flow
from quorate.node.autopilot import files, pilot, runner, succession
from quorate.storage.offline import check_directory
from recipes.waiting import ThreadCall


def recover(fleet, names, *options):
    return invoke("recover", "--url", fleet.url(names), "--force-new-cluster", *options, cwd=fleet.folder)


def recover_directory(fleet, times=1):
    """Run and stop a cluster, and recover the directory of a. Return the id of the old cluster."""
    fleet.run("abc")
    fleet.put("a", b"kept")
    old = fleet.card("a")["cluster"]
    fleet.kill("bc")  # first, so that a has the newest log
    fleet.kill("a")
    for _ in range(times):
        assert invoke("recover", "a", "--force-new-cluster", "--yes", cwd=fleet.folder).exit_code == 0
    return old


def lose_majority(fleet):
    fleet.run("abc")
    revision = fleet.put("a", b"kept")
    fleet.lose("bc")
    fleet.waits("a", "quorate recover")
    return revision


def test_one_command_recovers_and_empty_nodes_follow(fleet):
    revision = lose_majority(fleet)
    old = fleet.card("a")["cluster"]
    fleet.start("bc", cluster=old)
    fleet.waits("b", "a leader")
    until(lambda: all(fleet.has_read_card("a", name) for name in "bc"))
    fleet.waits("a", "quorate recover")  # it gives no advice while it has yet to ask a new address
    before_recovery = time.time_ns() // 1000
    unconfirmed = recover(fleet, "bca")
    assert unconfirmed.exit_code != 0
    assert "the data of b, c" in unconfirmed.output
    assert fleet.card("a")["cluster"] == old
    assert json.loads(recover(fleet, "bca", "--yes", "--json").stdout)["predecessor"] == old
    fleet.wait_ready("abc")
    fleet.settle("abc")
    assert fleet.get("b") == b"kept"
    assert fleet.put("b", b"new") > before_recovery > revision


def test_survivor_with_an_older_log_is_refused_and_later_keeps_its_files_aside(fleet):
    fleet.run("abcde")
    fleet.settle("abcde")
    assert "knows a leader" in recover(fleet, "a", "--yes").output
    fleet.kill("b")
    fleet.put("a", b"newer")
    fleet.lose("cde")
    fleet.waits("a", "quorate recover")  # as long as a leads, it would send b the newer entry
    fleet.start("b")
    assert f"a has a newer log; recover that node, at {fleet.address('a')}" in recover(fleet, "b", "--yes").output
    assert recover(fleet, "a", "--yes").exit_code == 0
    fleet.wait_ready("b")
    assert fleet.get("b") == b"newer"
    [kept] = (fleet.folder / "b").glob("left-*")
    check = check_directory(kept)
    assert check.whole
    assert check.identity.cluster.hex() == fleet.card("b")["predecessors"][0]


def test_members_wait_until_a_recovered_directory_has_replaced_their_cluster(fleet, monkeypatch, caplog):
    old = recover_directory(fleet)
    for module, name in (succession, "CLAIM_SECONDS"), (pilot, "HOLD_SECONDS"), (runner, "HOLD_SECONDS"):
        monkeypatch.setattr(module, name, 600.0)
    fleet.start("a")
    fleet.waits("a", "whether its former cluster still runs")
    assert invoke("get", "key", "--url", fleet.url("a"), "--timeout=0.5", cwd=fleet.folder).exit_code != 0
    fleet.start("bc")
    for name in "bc":
        fleet.waits(name, "the recovered node a")
    monkeypatch.setattr(succession, "CLAIM_SECONDS", 0.0)
    until(lambda: all(fleet.card(name)["predecessors"] == [old] for name in "abc"))
    fleet.wait_ready("abc")
    assert fleet.get("c") == b"kept"
    assert "two clusters" not in caplog.text


def test_members_follow_a_directory_that_was_recovered_twice(fleet):
    old = recover_directory(fleet, times=2)
    fleet.run("a", cluster=old)
    fleet.start("bc")
    until(lambda: all(fleet.card(name)["predecessors"] == [old] for name in "abc"))
    assert fleet.get("c") == b"kept"


def test_empty_nodes_wait_for_a_recovered_directory_and_learn_which_cluster_it_replaces(fleet, monkeypatch):
    old = recover_directory(fleet)
    monkeypatch.setattr(succession, "CLAIM_SECONDS", 600.0)
    fleet.start("ade")
    for name in "de":
        fleet.waits(name, "the recovered node a")
    monkeypatch.setattr(succession, "CLAIM_SECONDS", 0.0)
    fleet.settle("ade")
    fleet.kill("a")
    fleet.start("bc")
    until(lambda: all(fleet.card(name)["predecessors"] == [old] for name in "bcde"))


def test_recovered_directory_shows_its_claim_before_its_first_step(fleet, monkeypatch):
    old = recover_directory(fleet)
    monkeypatch.setattr(runner.Runner, "start", lambda self: None)
    assert fleet.start("a")._native.bulletin.topics["peers"]["claims"] == [old]


def test_waiting_call_on_an_embedded_node_names_the_recovery_and_can_be_repeated(fleet, monkeypatch):
    def note_and_wait(step, seconds):
        waiting_threads.add(threading.current_thread())
        return step.wait() if seconds is None else step.wait(seconds)

    waiting_threads = set()
    monkeypatch.setattr(flow, "wait_in_greenlet", note_and_wait)
    lose_majority(fleet)
    with fleet.nodes["a"].client() as client:
        waiting = ThreadCall(lambda: client.lock("job").acquire(timeout=600))
        until(lambda: waiting in waiting_threads)
        assert recover(fleet, "a", "--yes").exit_code == 0
        with pytest.raises(quorate.NodeFailed, match="the node is restarting to change its cluster"):
            waiting.result()
        fleet.wait_ready("a")
        with client.lock("job", timeout=60) as lock:
            assert lock.token > 10**9


def test_survivor_without_any_entry_can_be_recovered(fleet):
    directory = fleet.folder / "a"
    fleet.start("a")
    fleet.kill("a")
    files.save_record(directory, files.load_record(directory)._replace(cluster="0a" * 16))
    fleet.start("a")
    assert recover(fleet, "a", "--yes").exit_code == 0
    assert fleet.put("a", b"first") > 10**9


def test_variable_alone_never_means_a_recovery(tmp_path):
    result = invoke("recover", "--force-new-cluster", "--yes", cwd=tmp_path, QUORATE_URL=f"unix:{tmp_path}/node")
    assert result.exit_code == 2
    assert "DIRECTORY" in result.output


def test_recovery_on_a_full_disk_keeps_the_old_data_and_can_be_repeated(fleet, monkeypatch):
    def fill_disk(*arguments):
        raise OSError(errno.ENOSPC, "No space left on device")
        yield

    lose_majority(fleet)
    with monkeypatch.context() as patch:
        patch.setattr(files, "fold", fill_disk)
        assert "No space left" in recover(fleet, "a", "--yes").output
    assert recover(fleet, "a", "--yes").exit_code == 0
    assert fleet.get("a") == b"kept"


class Crash(BaseException):
    pass


@pytest.mark.parametrize("plan", ["recovers", "abandons"])
def test_next_start_finishes_what_a_crash_has_interrupted(fleet, monkeypatch, plan):
    fleet.settings["size"] = 1
    fleet.run("a")
    fleet.put("a", b"kept")
    fleet.kill("a")
    directory, rename = fleet.folder / "a", os.rename
    old = files.load_record(directory)
    successor = old._replace(id=old.id - 1, cluster="0a" * 16, has_log=False, abandons=old.cluster)
    files.save_record(directory, old._replace(recovers=True) if plan == "recovers" else successor)
    for attempt in itertools.count():
        renames = itertools.count()

        def crash_after_one_rename(source, target, renames=renames, attempt=attempt):
            if next(renames) == min(attempt, 1):
                raise Crash
            rename(source, target)

        monkeypatch.setattr(os, "rename", crash_after_one_rename)
        try:
            fleet.start("a")
            break
        except Crash:
            assert attempt < 20
    assert attempt >= 3
    [kept] = directory.glob("*-*")
    assert check_directory(kept).whole
    if plan == "recovers":
        assert fleet.get("a") == b"kept"
        assert fleet.card("a")["predecessors"] == [old.cluster]
    else:
        assert fleet.card("a")["cluster"] == successor.cluster


def test_damaged_record_is_reported(fleet):
    fleet.start("a")
    fleet.kill("a")
    record = fleet.folder / "a" / "PEERS"
    record.write_bytes(record.read_bytes().replace(b'"a"', b'"b"'))
    with pytest.raises(quorate.StorageError, match="checksum"):
        fleet.start("a")


def test_restored_cluster_grows_from_one_voter(fleet):
    lose_majority(fleet)
    fleet.start("b")  # it joins the old cluster, and gets no data from it
    fleet.waits("b", "a leader")
    fleet.kill("a")
    assert invoke("snapshot", "save", "a", "backup", cwd=fleet.folder).exit_code == 0
    shutil.rmtree(fleet.folder / "a")
    assert invoke("snapshot", "restore", "backup", "a", "--name", "a", cwd=fleet.folder).exit_code == 0
    fleet.run("ac")
    fleet.settle("abc")
    assert fleet.get("c") == b"kept"


def test_two_clusters_report_each_other_and_an_empty_node_joins_neither(fleet):
    fleet.settings["size"] = 1
    fleet.run("a")
    fleet.kill("a")
    del fleet.hosts["a"]
    fleet.run("b")
    fleet.run("a")
    fleet.start("c")
    fleet.waits("c", "a person to choose between the clusters")
    until(lambda: all(fleet.nodes[name].status()["other_cluster"]["nodes"] for name in "ab"))
    assert invoke("status", "--url", fleet.url("a"), cwd=fleet.folder).exit_code == 1
