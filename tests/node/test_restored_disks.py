"""Members that return from older copies of their directories, as real processes."""

import contextlib
import re
import shutil

import pytest

import quorate
from cli.running import PATIENCE
from node.served import SHORT_LOGS, Served
from polling import until
from quorate.errors import StorageError
from quorate.storage._storage import replay

STEADY = ("election_timeout_min_ms=1500", "election_timeout_max_ms=2000")


def diverge(cluster, *, elects, writes=1):
    """Commit a key on two members, and let one of them forget it. Return the other one, that one, and the third."""
    cluster.start("abc")
    cluster.put("shared")
    knowing = cluster.settle("abc")
    restored, absent = sorted(set("abc") - {knowing})
    cluster.copy(restored)
    cluster.settle("abc")
    cluster.stop(absent)
    if elects:
        cluster.stop(knowing)
        cluster.start(knowing)
    cluster.put("lost", writes)
    cluster.settle(knowing + restored)
    cluster.stop(knowing + restored)
    cluster.restore(restored)
    cluster.start(restored + absent)
    cluster.put("other", 3 * writes)
    cluster.settle(restored + absent)
    return knowing, restored, absent


@pytest.mark.parametrize("elects", [True, False])
def test_member_that_knew_more_stops_and_its_advice_works(tmp_path, elects):
    with Served(tmp_path) as cluster:
        knowing, *majority = diverge(cluster, elects=elects)
        cluster.start(knowing)
        error = cluster.logged(knowing, "a majority of the cluster has a different history")
        assert cluster.nodes[knowing].process.wait(PATIENCE) == 1
        for name in majority:
            assert " ERROR " in cluster.logged(name, f"the member {knowing} has a different history")
        status = cluster.command("status", "--timeout=2")
        assert (status.exit_code, status.output.count(f"the member {knowing} has a different history")) == (1, 2)

        shutil.move(tmp_path / knowing, tmp_path / "kept")
        assert cluster.command("recover", "kept", "--force-new-cluster", "--yes").exit_code == 0
        first, last = map(int, re.search(r"revisions (\d+) to (\d+)", error).groups())
        with quorate.Node(knowing, data_dir=tmp_path / "kept") as node:
            assert first <= node.client().get("lost", timeout=PATIENCE).mod_revision <= last

        remove, joining, add = (advice.split() for advice in re.findall("`(.+?)`", error)[-3:])
        assert cluster.command(*remove[1:], f"--timeout={PATIENCE}").exit_code == 0
        cluster.start(knowing, joining=joining)
        assert cluster.command(*add[1:], f"--timeout={PATIENCE}").exit_code == 0
        until(lambda: cluster.command("status", "--verify").exit_code == 0)


def test_difference_outlives_snapshots_and_restarts_and_needs_a_majority(tmp_path, caplog):
    with Served(tmp_path, SHORT_LOGS) as cluster:
        knowing, restored, absent = diverge(cluster, elects=True, writes=40)
        cluster.stop(restored + absent)
        assert all((tmp_path / name / "HISTORY").exists() for name in "abc")
        cluster.start(restored)
        with quorate.Node(knowing, members=cluster.addresses, data_dir=tmp_path / knowing) as node:
            cluster.logged(restored, f"the member {knowing} has a different history")
            until(lambda: f"the member {restored} has a different history" in caplog.text)
            metrics = cluster.command("status", "--prometheus", "--timeout=2").output
            assert f'quorate_history_differs{{node="{knowing}"}} 1.0' in metrics
            assert node.running
            cluster.start(absent)
            until(lambda: "a majority of the cluster has a different history" in caplog.text)
            with pytest.raises(StorageError, match="Keep this directory"):
                node.status()
        cluster.put("again")
        cluster.stop(restored + absent)
        with pytest.raises(StorageError, match="Keep this directory"):
            node.start()


def test_idle_node_stores_that_its_last_write_is_committed(tmp_path):
    """After a kill, only that tells an acknowledged write from one that another leader may replace in silence."""
    with quorate.Node("a", data_dir=tmp_path / "a") as node:
        node.client().put("last", b"", timeout=PATIENCE)
        index = node.status()["applied"]

        def stored_commit():
            with contextlib.suppress(StorageError):  # it was read in the middle of a write
                return replay(str(tmp_path / "a" / "log")).hard_state[2]
            return 0

        until(lambda: stored_commit() >= index)


@pytest.mark.parametrize("settings", [(), SHORT_LOGS], ids=["log", "snapshot"])
def test_follower_from_an_older_copy_catches_up_under_the_same_leader(tmp_path, settings):
    with Served(tmp_path, (*STEADY, *settings)) as cluster:
        cluster.start("abc")
        leader = cluster.settle("abc")
        restored, other = sorted(set("abc") - {leader})
        cluster.copy(restored)
        cluster.put("key", 50)
        cluster.settle("abc")
        cluster.stop(restored)
        cluster.restore(restored)
        cluster.start(restored)
        for name in (leader, restored):
            assert "older copy" in cluster.logged(name, f"the member {restored} lost entries")
        cluster.settle("abc")
        status = cluster.command("status", "--verify")
        assert (status.exit_code, status.output.count("lost entries")) == (0, 1)
        cluster.stop(other)
        cluster.put("with the restored member")

        # As if the member had stopped after it was told, and before it had caught up.
        cluster.stop(leader + restored)
        shutil.copy(tmp_path / restored / "ACKNOWLEDGED", tmp_path / f"{restored}.copy")
        cluster.restore(restored)
        cluster.start(restored)
        cluster.logged(restored, "votes only for members that have them")
