"""Real nodes put the votes where the cluster survives the most, and `quorate status` says what that is."""

import errno
import json
import tempfile
from functools import partialmethod

import pytest

from autopilot.fleet import PATIENCE, STEADY
from cli.running import invoke
from node.clusters import transfer
from polling import until
from quorate.node.autopilot.documents import ROSTER_KEY
from quorate.node.autopilot.node import PeerNode
from quorate.node.cluster.hosts import read_boot_id
from quorate.storage import Faults

MEMORY = {"durability": "memory", "data_dir": None}


def status(fleet, names, *options):
    return invoke("status", "--url", fleet.url(names), *options, cwd=fleet.folder)


def leader(fleet, asked):
    return until(lambda: fleet.nodes[asked].status()["leader"], PATIENCE)


def test_autoscaling_group_replaces_all_machines_without_a_stop_in_order(fleet):
    fleet.settings["replace_after"] = 3600
    fleet.run("abc")
    fleet.put("a", b"kept")
    for old, new in zip("abc", "def", strict=True):
        fleet.lose(old)
        del fleet.hosts[old]
        fleet.run(new)
        assert old not in fleet.roles(new)[0]
    assert (fleet.roles("f")[0], fleet.get("f")) == ("def", b"kept")


def test_servers_keep_a_majority_while_one_restarts_and_the_memory_nodes_crash(fleet):
    fleet.run("abc")
    fleet.put("a", b"kept")
    fleet.run("xyz", **MEMORY)
    until(lambda: len(fleet.roles("a")[0]) == 5, PATIENCE)
    assert fleet.roles("a")[0].startswith("abc")
    fleet.stop("c")
    fleet.kill("xyz")
    fleet.run("c")
    assert fleet.get("c") == b"kept"


def test_node_on_tmpfs_counts_as_one_without_a_disk(fleet):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        fleet.run("a", size=1, data_dir=folder)
        assert not fleet.card("a")["is_durable"]
        fleet.kill("a")


def test_votes_leave_a_host_that_has_the_majority_and_status_names_it_until_then(fleet):
    def run_on(host, names):
        for name in names:
            fleet.start(name, listen=f"{host}:0")
            del fleet.hosts[name]
        fleet.wait_ready(names)

    fleet.settings["config"] = STEADY
    fleet.run("abc")
    run_on(fleet.hosts["a"], "de")
    fleet.settle("abcde")
    fatal = f"survives 2 further failures\nit does not survive the loss of the host {fleet.hosts['a']}\n"
    until(lambda: status(fleet, "b").output.endswith(fatal), PATIENCE)
    run_on(fleet.hosts["b"], "f")
    assert "f" in fleet.roles("f")[0]
    until(lambda: status(fleet, "b").output.endswith("it survives the loss of any host\n"), PATIENCE)
    fleet.kill("ade")
    fleet.put("b", b"written")


def test_nodes_with_different_addresses_on_one_machine_do_not_survive_its_loss(fleet):
    fleet.is_one_machine = True
    fleet.run("abc")
    assert fleet.card("a")["boot_id"] == read_boot_id()
    fatal = f"it does not survive the loss of the host {' = '.join(sorted(fleet.hosts.values()))}\n"
    until(lambda: status(fleet, "b").output.endswith(f"survives 1 further failure\n{fatal}"), PATIENCE)


def test_five_nodes_found_with_three_voters_if_one_zone_would_have_the_majority(fleet):
    def verdict():
        shown = json.loads(status(fleet, "e", "--json").output)
        return shown["survives"], shown["fatal_hosts"], shown["fatal_zones"]

    fleet.settings["replace_after"] = 3600
    fleet.hosts |= {name: f"127.0.1.{ord(name)}" for name in "abcde"}
    for name, zone in zip("abcde", "xxxyz", strict=True):
        fleet.start(name, zone=zone)
    fleet.wait_ready("abcde")
    voters, _ = fleet.roles("e")
    assert voters[1:] == "de"
    until(lambda: verdict() == (1, [], []), PATIENCE)  # there is none during an election
    fleet.kill(voters[0])
    until(lambda: "the loss of the zone y, or of z" in status(fleet, "e", "--timeout", "1").output, PATIENCE)


def test_voter_whose_disk_stays_full_yields_to_a_spare(fleet, monkeypatch):
    fleet.settings["replace_after"] = 2
    fleet.run("ab", size=2)
    faults = Faults()
    with monkeypatch.context() as patch:
        patch.setattr(PeerNode, "__init__", partialmethod(PeerNode.__init__, faults=faults, segment_bytes=65536))
        fleet.run("c")
    fleet.run("d")
    faults.fail("allocate", error=errno.ENOSPC)
    until(lambda: fleet.put("a", bytes(8000)) and fleet.nodes["c"].status()["disk"]["full"], PATIENCE)
    fleet.settle("abd", "c")
    fleet.kill("b")
    fleet.put("a", b"written")


@pytest.mark.parametrize("leads", [False, True])
def test_node_with_a_larger_size_leaves_the_cluster_as_it_was(fleet, leads):
    fleet.settings["config"] = STEADY
    fleet.run("abc")
    fleet.run("d", size=4)
    fleet.settle("abcd")
    while leads and (name := leader(fleet, "d")) != "d":
        transfer(fleet.nodes[name]._native, "d")
    fleet.stop("d")
    fleet.settle("abc")


def test_node_with_voter_false_does_not_count_for_a_founding_and_serves_local_reads(fleet):
    fleet.start("ab")
    fleet.start("x", voter=False)
    fleet.waits("a", "not counting those with voter=false: x")
    fleet.start("y", voter=False)
    fleet.run("c")
    fleet.wait_ready("abxy")
    revision = fleet.put("a", b"local")
    assert fleet.roles("a") == ("abc", "xy")
    with fleet.nodes["x"].client() as client:
        until(lambda: (row := client.get("key", consistency="local")) and row.mod_revision == revision, PATIENCE)


def test_voter_that_gets_voter_false_votes_until_a_spare_comes(fleet):
    fleet.run("abc")
    fleet.kill("c")
    fleet.run("c", voter=False)
    until(lambda: "c has the setting voter=false, but remains a voter" in status(fleet, "a").output, PATIENCE)
    fleet.run("d")
    fleet.settle("abd", "c")


def test_voter_that_only_restarts_is_no_newcomer(fleet):
    """Otherwise each change of a shared node's process would end the wait for a silent voter."""
    fleet.run("ab", size=2)
    fleet.kill("ab")
    fleet.start("a", size=2)
    fleet.waits("a", "a majority")
    assert not fleet.card("a")["is_new"]
    fleet.start("c", size=2)
    until(lambda: fleet.card("c")["is_new"], PATIENCE)


def remove_while_down(fleet, name):
    fleet.kill(name)
    with fleet.nodes["a"].client() as client:
        client.remove_member(name, timeout=PATIENCE)


def has_noted_removal(fleet):
    with fleet.nodes["a"].client() as client:
        row = client.get(ROSTER_KEY, timeout=PATIENCE)
    return row is not None and json.loads(row.value)["removed"]


def test_removed_node_stays_out_although_a_limit_has_kept_it_out_of_the_roster(fleet):
    fleet.run("a", size=1)
    with fleet.nodes["a"].client() as client:
        roster = until(lambda: client.get(ROSTER_KEY), PATIENCE)
        client.set_limits(value_bytes=16, timeout=PATIENCE)
        fleet.run("b", size=1)
        assert client.get(ROSTER_KEY).value == roster.value
    remove_while_down(fleet, "b")
    fleet.start("b", size=1)
    fleet.waits("b", "a person has removed it")


def test_removed_node_stays_out_although_a_client_has_deleted_the_roster(fleet):
    fleet.run("a", size=1)
    fleet.run("b", size=1)
    remove_while_down(fleet, "b")
    until(lambda: has_noted_removal(fleet) and fleet.nodes["a"]._native._runner._former_roster.removed, PATIENCE)
    with fleet.nodes["a"].client() as client:
        client.delete(ROSTER_KEY)
    fleet.start("b", size=1)
    fleet.waits("b", "a person has removed it")


def test_removed_node_stays_out_of_a_recovered_cluster(fleet):
    fleet.run("abc")
    fleet.run("d")
    remove_while_down(fleet, "d")
    until(lambda: has_noted_removal(fleet), PATIENCE)
    fleet.lose("bc")
    fleet.waits("a", "quorate recover")
    assert invoke("recover", "--url", fleet.url("a"), "--force-new-cluster", "--yes", cwd=fleet.folder).exit_code == 0
    fleet.start("d")
    fleet.waits("d", "a person has removed it")


def test_node_that_was_removed_before_the_policy_began_stays_out(fleet):
    members = {name: f"127.0.0.{number}:{fleet.port}" for number, name in enumerate("abc", 2)}
    fleet.run("abc", peers=None, members=members)
    remove_while_down(fleet, "c")
    fleet.kill("ab")
    fleet.run("ab", size=2)
    fleet.start("c", size=2)
    fleet.waits("c", "a person has removed it")
