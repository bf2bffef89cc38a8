"""Copied directories, full and slow disks, and a recovery under a shared node."""

import errno
import shutil
import threading

import pytest

import quorate
from autopilot.fleet import NAME, PATIENCE
from cli.running import invoke
from polling import until
from quorate.node.autopilot import files


def copy_sole_voter(fleet):
    fleet.settings |= {"size": 1, "name": "a"}
    fleet.run("a")
    fleet.put("a", b"copied")
    fleet.kill("a")
    shutil.copytree(fleet.folder / "a", fleet.folder / "b")


def test_copy_of_a_running_sole_voter_does_not_start(fleet):
    copy_sole_voter(fleet)
    fleet.run("a", listen=fleet.address("a"))
    with pytest.raises(quorate.ConfigError, match="is a copy"):
        fleet.start("b")


def test_copies_of_a_sole_voter_at_new_addresses_report_two_clusters(fleet, monkeypatch):
    copy_sole_voter(fleet)
    with monkeypatch.context() as patch:
        # If one copy led before the other had elected itself, that other one would withdraw instead.
        patch.setattr("quorate.node.autopilot.duplicates.choose_unused", lambda *_: ())
        fleet.run("ab")
    until(lambda: all(node.status()["other_cluster"]["nodes"] for node in fleet.nodes.values()), PATIENCE)
    shown = invoke("status", "--url", fleet.url("ab"), cwd=fleet.folder)
    assert shown.exit_code == 1
    assert "there are two clusters" in shown.output


def test_copies_of_a_directory_that_has_only_waited_found_a_cluster(fleet):
    fleet.start("a")
    fleet.stop("a")
    for name in "bc":
        shutil.copytree(fleet.folder / "a", fleet.folder / name)
    fleet.start("abc")
    assert len({fleet.card(name)["id"] for name in "abc"}) == 3
    fleet.wait_ready("abc")


def test_newcomer_with_a_full_disk_says_so_and_joins_later(fleet, monkeypatch, caplog):
    save_record, refused = files.save_record, []

    def fill_disk(directory, record):
        if record.cluster:
            refused.append(record)
            raise OSError(errno.ENOSPC, "No space left on device")
        save_record(directory, record)

    caplog.set_level("INFO", "quorate.node")
    fleet.settings["size"] = 1
    fleet.run("a")
    with monkeypatch.context() as patch:
        patch.setattr(files, "save_record", fill_disk)
        fleet.start("b")
        until(lambda: len(refused) > 2, PATIENCE)
        assert "No space left" in fleet.card("b")["waits_for"]
    fleet.wait_ready("b")
    assert caplog.text.count("joining the cluster") == 1


def test_shared_node_stays_with_its_process_during_a_recovery(fleet, caplog):
    holder = fleet.start("a", shared=True, size=2)
    fleet.start("b", size=2)
    fleet.wait_ready("ab")
    fleet.put("a", b"kept")
    place = {"listen": fleet.address("a"), "data_dir": fleet.folder / "a"}
    with quorate.Node(peers=f"{NAME}:{fleet.port}", shared=True, **place) as other:
        try:
            fleet.lose("b")
            fleet.waits("a", "quorate recover")
            recovery = invoke("recover", "--url", fleet.url("a"), "--force-new-cluster", "--yes", cwd=fleet.folder)
            assert recovery.exit_code == 0
            assert holder.running
            assert holder._sharing._lock.is_held
            assert "runs the shared node" not in caplog.text
            assert "the node failed" not in caplog.text
        finally:
            holder.stop()
        other.wait_ready(PATIENCE)
        with other.client() as client:
            assert client.get("key", timeout=PATIENCE).value == b"kept"


def test_founder_advises_no_recovery_while_the_others_still_open_their_logs(fleet, monkeypatch):
    save_record, entering, released = files.save_record, [], threading.Event()

    def delay_all_but_the_first(directory, record):
        if record.cluster:
            entering.append(record.name)
            if record.name != entering[0]:
                released.wait(PATIENCE)
        save_record(directory, record)

    monkeypatch.setattr(files, "save_record", delay_all_but_the_first)
    try:
        fleet.start("abc")
        until(lambda: entering, PATIENCE)
        fleet.waits(entering[0], "a majority")
        assert "quorate recover" not in fleet.card(entering[0])["waits_for"]
    finally:
        released.set()
    fleet.wait_ready("abc")


def test_process_that_only_shares_a_node_knows_its_address(fleet):
    fleet.run("a", shared=True, size=1)
    place = {"listen": f"0.0.0.0:{fleet.port}", "insecure": True, "data_dir": fleet.folder / "a"}
    with quorate.Node(peers=f"{NAME}:{fleet.port}", shared=True, **place) as other:
        other.wait_ready(PATIENCE)
        assert not other.running
        assert other.address == fleet.address("a")
