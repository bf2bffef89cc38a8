"""A running cluster of real nodes scales and heals without a command."""

import shutil
import subprocess
import sys

import quorate
from autopilot.fleet import PATIENCE, STEADY
from node.clusters import transfer
from polling import until
from quorate.node.autopilot.documents import ROSTER_KEY


def test_scaling_out_and_in_keeps_a_lock(fleet, monkeypatch):
    for module in "pilot", "runner":  # on a slow machine, five hand-overs outlast the time that a node gives them
        monkeypatch.setattr(f"quorate.node.autopilot.{module}.LEAVE_SECONDS", PATIENCE)
    fleet.settings["config"] = STEADY
    fleet.run("abc")
    with quorate.connect(fleet.url("a"), timeout=PATIENCE) as client, client.lock("lock", lease=60) as lock:
        fleet.run("defgh")
        until(lambda: [len(names) for names in fleet.roles("a")] == [5, 3])
        voters, learners = fleet.roles("a")
        fleet.stop(voters)
        client.put("key", b"fenced", if_fence=("lock", lock.token))
        fleet.settle(learners)


def test_node_with_a_lost_disk_takes_the_vote_of_its_former_self(fleet):
    fleet.settings["config"] = STEADY  # a new leader would count the silence of the former self anew
    fleet.run("abc")
    fleet.put("a", b"kept")
    former = fleet.card("c")["id"]
    fleet.lose("c")
    fleet.run("c")
    assert fleet.nodes["c"].status()["standing"] == "voter"
    assert fleet.card("c")["id"] != former
    fleet.settle("abc")
    fleet.kill("a")
    assert fleet.get("c") == b"kept"


def test_namesake_waits_while_the_member_runs_and_displaced_member_waits_in_turn(fleet):
    fleet.run("abc")
    fleet.start("d", name="c")
    fleet.waits("d", "the member with the same name")
    fleet.kill("c")
    fleet.wait_ready("d")
    fleet.settle("abc")
    fleet.start("c")
    fleet.waits("c", "the member with the same name")


def test_spare_replaces_a_silent_voter_although_the_store_is_full(fleet):
    fleet.settings["replace_after"] = 2
    fleet.run("abc")
    fleet.put("a", bytes(4096))
    with fleet.nodes["a"].client() as client:
        client.set_limits(store_bytes=1024, timeout=PATIENCE)
    fleet.run("d")
    fleet.kill("c")
    fleet.settle("abd", "c")


def test_voter_that_stopped_without_a_successor_is_replaced_without_a_wait(fleet):
    fleet.settings |= {"replace_after": 3600, "config": STEADY}
    fleet.run("abc")
    fleet.stop("c")
    assert fleet.roles("a") == ("abc", "")
    transfer(fleet.nodes["a"]._native)
    fleet.run("d")
    fleet.settle("abd")


def test_all_nodes_restart_at_new_addresses(fleet):
    fleet.run("abcd")
    fleet.put("a", b"kept")
    fleet.kill("abcd")
    fleet.run("abcd")
    assert fleet.get("d") == b"kept"
    until(lambda: {member.address for member in fleet.members("a")} == set(map(fleet.address, "abcd")))


def test_node_that_a_person_has_removed_stays_out_until_it_is_emptied(fleet):
    fleet.run("abc")
    fleet.run("d")
    with fleet.nodes["a"].client() as client:
        until(lambda: str(fleet.card("d")["id"]).encode() in client.get(ROSTER_KEY).value)
        fleet.kill("d")
        client.remove_member("d", timeout=PATIENCE)
    fleet.start("d")
    fleet.waits("d", "a person has removed it")
    fleet.lose("d")
    fleet.run("d")


def test_roster_is_written_again_if_a_client_spoils_it(fleet):
    fleet.run("a", size=1)
    with fleet.nodes["a"].client() as client:
        for value in b"\xff", b'{"cluster": 5}':
            client.put(ROSTER_KEY, value)
            until(lambda: b"sizes" in client.get(ROSTER_KEY).value)


def test_node_without_its_log_gets_a_new_id_although_its_record_is_left(fleet):
    fleet.run("a", size=1)
    before = fleet.card("a")
    fleet.kill("a")
    shutil.rmtree(fleet.folder / "a" / "log")
    (fleet.folder / "a" / "IDENTITY").unlink()
    fleet.start("a", size=1)
    fleet.waits("a", "no node that answers has any")
    assert fleet.card("a")["cluster"] == before["cluster"]
    assert fleet.card("a")["id"] != before["id"]


def test_policy_begins_when_all_members_of_a_list_have_the_setting(fleet):
    members = {name: f"127.0.0.{number}:{fleet.port}" for number, name in enumerate("abc", 2)}
    fleet.run("abc", peers=None, members=members)
    fleet.put("a", b"kept")
    fleet.start("de")
    for name in "abc":
        fleet.waits("d", "only once all members have the setting")
        assert fleet.nodes[name]._native.reader.get(ROSTER_KEY) is None
        fleet.stop(name)
        fleet.start(name, members=members, listen=None)
        fleet.hosts[name] = members[name].partition(":")[0]
        fleet.wait_ready(name)
    fleet.settle("abcde")
    assert fleet.get("e") == b"kept"


def test_program_that_ends_without_stopping_its_node_leaves_the_cluster(fleet):
    fleet.run("a", size=1)
    node = f"quorate.Node('b', peers={fleet.address('a')!r}, size=1, listen='127.0.0.1:0', durability='memory')"
    subprocess.run([sys.executable, "-c", f"import quorate; {node}.start().wait_ready({PATIENCE})"], check=True)
    assert fleet.roles("a") == ("a", "")
