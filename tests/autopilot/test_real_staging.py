"""Recovered and restored directories that must not replace a cluster, or serve beside it."""

import shutil

import pytest

import quorate
from autopilot.fleet import PATIENCE
from cli.running import invoke
from polling import until
from quorate.node.autopilot import files, succession
from quorate.storage import replay

STILL_RUNS = "the cluster from which its directory was recovered still runs"


def recover(nodes, name):
    result = invoke("recover", name, "--force-new-cluster", "--yes", cwd=nodes.folder)
    assert result.exit_code == 0, result.output
    return result.output


def copy_disk(nodes, name, copy):
    """Copy a directory as a snapshot of its disk does, which keeps the inodes."""
    shutil.copytree(nodes.folder / name, nodes.folder / copy)
    record = files.load_record(nodes.folder / copy)
    files.save_record(nodes.folder / copy, record._replace(inode=files.inode_of(nodes.folder / copy)))


def put(processes, name, value):
    assert processes.command(name, "put", "key", value).exit_code == 0
    assert get(processes, name) == value


def get(processes, name):
    return processes.command(name, "get", "key").output.strip()


def run_production(processes, copy=copy_disk):
    """Run a, b and c, with a copy s of last night's a. Return the id of their cluster."""
    processes.run("abc")
    put(processes, "a", "last night")
    processes.kill("a")
    copy(processes, "a", "s")
    processes.run("a")
    put(processes, "a", "today")
    assert [get(processes, name) for name in "bc"] == ["today", "today"]
    return processes.card("a")["cluster"]


def assert_unharmed(processes, cluster):
    processes.wait_ready("abc")
    assert [(processes.card(name)["cluster"], get(processes, name)) for name in "abc"] == [(cluster, "today")] * 3


@pytest.mark.parametrize("rebooting", ["bc", "ab"], ids=["the original runs", "the original reboots too"])
def test_staging_with_the_settings_of_production_does_not_replace_it_during_a_reboot(processes, rebooting):
    cluster = run_production(processes)
    recover(processes, "s")
    processes.kill(rebooting)
    [running] = processes.nodes
    processes.waits(running, "a majority")
    (processes.folder / "patient").touch()
    processes.start("s", "--cluster", cluster)
    until(lambda: processes.card("s")["withdrawal"])
    processes.start(rebooting, "--cluster", cluster)
    assert_unharmed(processes, cluster)
    processes.waits("s", STILL_RUNS)
    assert "two clusters" not in processes.command("abcs", "status").output


def test_members_do_not_follow_a_copy_that_began_while_all_were_down(processes):
    cluster = run_production(processes)
    recover(processes, "s")
    processes.kill("abc")
    processes.run("s")
    processes.cut("s", "abc")
    processes.start("a")
    until(lambda: processes.card("a")["copies"])
    processes.start("bc")
    assert_unharmed(processes, cluster)

    until(lambda: all(processes.card(name)["copies"] for name in "bc"))
    processes.kill("abc")
    processes.run("bc")  # they remember, although the original no longer answers
    assert get(processes, "b") == "today"
    processes.cut("s", "")
    until(lambda: processes.card("s")["predecessors"] == [])
    assert get(processes, "s") == "last night"


def test_copy_of_the_files_names_no_predecessor(processes):
    cluster = run_production(processes, lambda nodes, *names: shutil.copytree(*(nodes.folder / one for one in names)))
    assert "is a copy" in recover(processes, "s")
    recover(processes, "s")
    processes.kill("abc")
    processes.start("s", "--cluster", cluster)
    processes.nodes["s"].line("but the setting `cluster` is")
    processes.kill("s")
    processes.run("s")
    assert cluster not in processes.card("s")["predecessors"]
    processes.start("bca")
    assert_unharmed(processes, cluster)


def test_moved_directory_is_no_copy_once_its_node_has_been_ready(fleet):
    fleet.run("a", size=1)
    old = fleet.card("a")["cluster"]
    fleet.kill("a")
    shutil.copytree((fleet.folder / "a").rename(fleet.folder / "former"), fleet.folder / "a")
    fleet.run("a", size=1)
    fleet.kill("a")
    assert "is a copy" not in recover(fleet, "a")
    fleet.run("a", size=1, cluster=old)


def test_copy_that_was_refused_runs_on_its_own_after_another_recovery(fleet):
    fleet.run("abc")
    fleet.put("a", b"kept")
    assert fleet.get("a") == b"kept"
    fleet.kill("a")
    copy_disk(fleet, "a", "s")
    fleet.run("a")
    recover(fleet, "s")
    fleet.start("s", name="a")
    fleet.waits("s", STILL_RUNS)
    assert (
        "recovered already"
        in invoke("recover", "--url", fleet.url("s"), "--force-new-cluster", cwd=fleet.folder).output
    )
    fleet.kill("s")
    recover(fleet, "s")
    fleet.run("s", name="a", peers=f"127.0.1.1:{fleet.port}", listen=f"127.0.1.1:{fleet.port}")
    assert fleet.get("s") == b"kept"
    assert fleet.card("a")["cluster"] not in fleet.card("s")["predecessors"]


def lose_three_of_five(fleet):
    """Leave the stopped survivors a and b, of which a has the newer log."""
    fleet.run("abcde")
    fleet.settle("abcde")
    fleet.kill("b")
    fleet.put("a", b"newer")
    assert fleet.get("a") == b"newer"
    fleet.kill("a")
    fleet.lose("cde")


def test_of_two_recovered_survivors_the_one_with_the_older_log_follows_the_other(processes):
    processes.run("abc")
    processes.kill("b")
    put(processes, "a", "newer")
    processes.kill("a")
    processes.lose("c")
    recover(processes, "a")
    recover(processes, "b")
    (processes.folder / "patient").touch()
    processes.start("b")
    processes.waits("b", "whether its former cluster")
    (processes.folder / "patient").unlink()
    processes.start("a")
    until(lambda: processes.card("b")["cluster"] == processes.card("a")["cluster"])
    assert get(processes, "b") == "newer"


def test_survivor_that_is_recovered_later_follows_the_first_and_keeps_its_files(fleet):
    lose_three_of_five(fleet)
    recover(fleet, "a")
    recover(fleet, "b")
    last_entry = replay(str(fleet.folder / "a" / "log")).last
    fleet.run("b")
    fleet.run("a")
    assert fleet.card("a")["cluster"] == fleet.card("b")["cluster"]
    [kept] = (fleet.folder / "a").glob("left-*")
    assert replay(str(kept / "log")).last == last_entry  # it has never led


def test_recovered_directory_yields_to_a_running_survivor_with_a_newer_log(fleet, caplog):
    lose_three_of_five(fleet)
    recover(fleet, "b")
    fleet.start("ab")
    fleet.waits("b", "the recovery of the survivor with the newest log")
    assert "a has a newer log" in caplog.text
    assert invoke("recover", "--url", fleet.url("a"), "--force-new-cluster", "--yes", cwd=fleet.folder).exit_code == 0
    fleet.wait_ready("ab")
    assert fleet.get("b") == b"newer"


def test_directory_that_has_yielded_can_be_recovered_again(fleet):
    lose_three_of_five(fleet)
    old = files.load_record(fleet.folder / "b").cluster
    recover(fleet, "b")
    fleet.start("ab")
    fleet.waits("b", "the recovery of the survivor with the newest log")
    fleet.kill("ab")
    recover(fleet, "b")
    fleet.run("b", cluster=old)
    assert fleet.card("b")["predecessors"] == [old]


def test_recovered_directory_grants_its_own_program_nothing_while_it_asks(fleet, monkeypatch):
    fleet.run("a", size=1)
    fleet.kill("a")
    recover(fleet, "a")
    monkeypatch.setattr(succession, "CLAIM_SECONDS", 600.0)
    with fleet.start("a", size=1).client() as client:
        fleet.waits("a", "whether its former cluster")
        with pytest.raises(quorate.QuorateError):
            client.put("key", b"too early", timeout=2)
        assert fleet.nodes["a"].status()["role"] != "leader"
        monkeypatch.setattr(succession, "CLAIM_SECONDS", 0.0)
        client.put("key", b"in time", timeout=PATIENCE)


def test_backup_that_was_restored_on_two_machines_serves_on_one(fleet):
    fleet.run("a", size=1)
    fleet.put("a", b"kept")
    assert invoke("snapshot", "save", "--url", fleet.url("a"), "backup", cwd=fleet.folder).exit_code == 0
    fleet.lose("a")
    for name in "ab":
        assert invoke("snapshot", "restore", "backup", name, "--name", name, cwd=fleet.folder).exit_code == 0
    fleet.run("a")
    fleet.start("b")
    fleet.waits("b", "its peer a has another cluster")
    assert fleet.nodes["b"].status()["role"] != "leader"
    fleet.kill("a")
    assert fleet.get("b") == b"kept"
