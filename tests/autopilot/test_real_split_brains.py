"""Ordinary events after which a lock could have two holders, or the cluster no way to go on, on real processes."""

import gc
import json
import re
import shlex
import shutil

import pytest

import quorate
from cli.running import invoke
from node.secret_files import quorate_secret
from polling import until
from quorate.node.autopilot.pilot import Pilot
from quorate.node.reports.metrics import metrics_text
from quorate.storage import replay
from quorate.testing.processes import reserve_port


def be_patient(processes):
    """Let nodes that start from now on wait a minute for a call, or for the answers of their peers."""
    (processes.folder / "patient").touch()


def be_watchful(processes):
    """Let nodes that start from now on also report a second cluster that lasts only a moment."""
    (processes.folder / "watchful").touch()


def alarms_of(processes, name):
    """Kill a node, and return its reports of a second cluster."""
    node = processes.nodes[name]
    node.process.kill()
    return [line for line in [*node.seen, *node.lines()] if "two clusters" in line]


def follow_advice(processes, name, words):
    processes.waits(name, words)
    [command] = re.findall("`quorate (recover .+?)`", processes.card(name)["waits_for"])
    result = invoke(*shlex.split(command), "--yes", cwd=processes.folder)
    assert result.exit_code == 0, result.output


def lose_two_and_recover(processes):
    processes.run("abc")
    old = processes.card("c")["cluster"]
    processes.kill("ab")
    follow_advice(processes, "c", "quorate recover")
    return old


def test_members_that_return_after_a_recovery_ask_before_they_vote(processes):
    be_watchful(processes)
    lose_two_and_recover(processes)
    be_patient(processes)
    last_entries = {name: replay(str(processes.folder / name / "log")).last for name in "ab"}
    processes.start("ab")
    processes.wait_ready("ab")
    assert len({processes.card(name)["cluster"] for name in "abc"}) == 1
    for name in "ab":
        [kept] = (processes.folder / name).glob("left-*")
        assert replay(str(kept / "log")).last == last_entries[name]  # a new leader would have appended one
        assert kept.name in processes.nodes[name].line("of former clusters")
    shown = until(lambda: (result := processes.command("abc", "status")).exit_code == 0 and result)
    assert shown.output.count("of former clusters") == 3
    assert [alarms_of(processes, name) for name in "abc"] == [[], [], []]


def test_survivor_follows_a_recovery_without_an_alarm(processes):
    be_watchful(processes)
    processes.run("abc")
    processes.run("d", "--no-voter")
    old = processes.card("c")["cluster"]
    processes.kill("ab")
    processes.cut("d", "c")
    follow_advice(processes, "c", "quorate recover")
    shown = invoke("status", "--url", processes.url("cd"), "--timeout=2", cwd=processes.folder)
    assert "two clusters" not in shown.output
    processes.cut("d", "")
    until(lambda: all(processes.card(name)["predecessors"] == [old] for name in "cd"))
    processes.wait_ready("cd")
    assert [alarms_of(processes, name) for name in "cd"] == [[], []]


def test_members_with_a_leader_follow_when_they_meet_the_recovered_cluster(processes):
    old = lose_two_and_recover(processes)
    processes.cut("ab", "c")
    processes.cut("c", "ab")
    processes.run("ab")
    assert processes.card("a")["cluster"] == old
    processes.cut("abc", "")
    until(lambda: all(processes.card(name)["predecessors"] == [old] for name in "ab"))
    processes.wait_ready("abc")


def test_members_follow_a_directory_that_was_recovered_while_it_was_stopped(processes):
    processes.run("abc")
    old = processes.card("c")["cluster"]
    processes.kill("abc")
    assert invoke("recover", "c", "--force-new-cluster", "--yes", cwd=processes.folder).exit_code == 0
    processes.run("c", "--cluster", old)
    processes.start("ab")
    until(lambda: all(processes.card(name)["predecessors"] == [old] for name in "abc"))


def test_survivor_follows_a_recovered_directory_without_an_alarm(processes):
    be_watchful(processes)
    processes.run("abc")
    old = processes.card("c")["cluster"]
    processes.kill("ac")
    processes.waits("b", "quorate recover")
    assert invoke("recover", "c", "--force-new-cluster", "--yes", cwd=processes.folder).exit_code == 0
    processes.run("c")
    until(lambda: processes.card("b")["predecessors"] == [old])
    assert [alarms_of(processes, name) for name in "bc"] == [[], []]


def test_members_with_a_leader_do_not_follow_a_directory_that_was_recovered_by_mistake(processes):
    processes.run("abc")
    old = processes.card("c")["cluster"]
    processes.kill("c")
    assert invoke("recover", "c", "--force-new-cluster", "--yes", cwd=processes.folder).exit_code == 0
    be_patient(processes)
    processes.start("c")
    processes.waits("c", "the cluster from which its directory was recovered still runs")
    assert processes.command("ab", "put", "key", "value").exit_code == 0
    assert [processes.card(name)["cluster"] for name in "ab"] == [old, old]
    assert (processes.card("c")["predecessors"], processes.card("c")["leader"]) == ([], 0)


def test_listed_nodes_with_empty_directories_are_found_by_the_other_members(processes):
    processes.place("abc")
    peers = "--peers", ",".join(map(processes.address, "abc"))
    processes.run("abc", *peers)
    processes.run("defg", *peers)
    cluster = processes.card("a")["cluster"]
    processes.lose("abc")
    be_patient(processes)
    processes.start("abc", *peers)
    until(lambda: all(processes.card(name)["cluster"] == cluster for name in "abc"))


def test_new_nodes_behind_a_stale_resolver_join(processes):
    processes.run("abc")
    be_patient(processes)
    processes.place("defg")
    for name in "defg":
        processes.resolve(name, [processes.hosts[other] for other in "def"])
    processes.run("defg")
    assert len({processes.card(name)["cluster"] for name in "abcdefg"}) == 1


def test_empty_node_with_other_peers_says_who_has_called_and_founds_nothing(processes):
    processes.run("a", "--size=1")
    be_patient(processes)
    processes.place("b")
    processes.start("b", "--size=1", "--peers", processes.address("b"))
    processes.waits("b", f"the cluster of the node at {processes.address('a')}, which has contacted it")
    assert processes.card("b")["cluster"] == ""


@pytest.mark.parametrize("other", ["peers", "members"])
def test_cluster_that_is_only_called_reports_the_second_one_too(processes, other):
    processes.place("ab")
    processes.run("a", "--size=1", "--peers", processes.address("a"))
    processes.kill("a")
    if other == "peers":
        processes.run("b", "--size=1", "--peers", processes.address("b"))
    else:
        members = {"b": processes.address("b")}
        processes.enter_context(quorate.Node("b", members=members, data_dir=processes.folder / "b")).wait_ready(60)
    processes.run("a", "--size=1")
    for name in "ab":
        until(lambda name=name: "there are two clusters" in processes.command(name, "status").output)
        assert processes.command(name, "status").exit_code == 1


def test_one_of_two_copies_of_a_voter_withdraws_and_both_raise_the_alarm(processes):
    processes.run("abc")
    processes.kill("c")
    del processes.hosts["c"]
    for name in "de":
        shutil.copytree(processes.folder / "c", processes.folder / name)
    processes.start("de")
    for name in "de":
        assert " ERROR " in processes.nodes[name].line("from copies of one data directory")
    [unused] = until(lambda: [name for name in "de" if processes.card(name)["withdrawal"]])
    [used] = set("de") - {unused}
    until(lambda: processes.bulletin(used)["duplicates"]["count"])
    for names in ("ab", "de"):
        until(lambda names=names: f"{processes.address(unused)} takes no" in processes.command(names, "status").output)
        assert processes.command(names, "status").exit_code == 1
    members = json.loads(processes.command("abde", "status", "--json").stdout)["members"]
    assert sorted(member["address"] for member in members) == sorted(map(processes.address, "abde"))
    assert re.search(r"quorate_duplicate_nodes\{.*\} 2", processes.command("de", "status", "--prometheus").output)

    # Even alone with another voter, and after a restart, it gives that voter no majority.
    processes.kill(["b", used, unused])
    processes.start(unused)
    processes.waits(unused, "its data directory is a copy")
    processes.waits("a", "finds no running node with the data of b, c")
    processes.lose(unused)
    processes.run(["b", used])
    until(lambda: processes.command("ab", "status").exit_code == 0)


def test_member_returns_while_the_name_does_not_resolve(processes):
    processes.run("abcde")
    processes.kill("e")
    processes.resolve("e", [])
    port = processes.enter_context(reserve_port()).getsockname()[1]
    processes.start("e", "--insecure", f"--listen=0.0.0.0:{port}", listens=False)
    address = f"127.0.0.1:{port}"  # from which this machine reaches the others
    until(lambda: address in processes.command("a", "members", "list").output)
    with quorate.connect(f"quorate://{address}?follow=false", timeout=60) as client:
        client.put("key", b"value")


@pytest.mark.parametrize("resolves", ["at once", "later"])
def test_node_listens_on_ipv6_if_the_name_has_no_other_address(processes, resolves):
    secret = processes.folder / "cluster.key"
    quorate_secret("new", secret)
    processes.resolve("a", ["::1"] if resolves == "at once" else [])
    processes.start("a", "--size=1", "--secret", secret.name, listens=False)
    processes.nodes["a"].line("started")
    processes.resolve("a", ["::1"])
    with quorate.connect(f"quorate://[::1]:{processes.port}?secret={secret}", timeout=60) as client:
        client.put("key", b"value")


def test_node_that_listens_on_ipv4_among_ipv6_peers_names_the_setting(processes):
    processes.resolve("a", ["::1"])
    processes.start("a", "--size=1")
    processes.waits("a", f"set `listen` to [::]:{processes.port}")


def test_memory_node_is_recovered_with_its_data(processes):
    processes.run("abc", "--durability=memory")
    with quorate.connect(processes.url("a") + "?follow=false", timeout=60) as client:
        revision = client.put("key", b"kept")
        assert client.get("key", consistency="local").value == b"kept"
    processes.kill("bc")
    processes.start("bc", "--durability=memory")
    until(lambda: all(processes.card(name)["cluster"] for name in "bc"))
    follow_advice(processes, "a", "quorate recover")
    processes.wait_ready("abc")
    with quorate.connect(processes.url("b") + "?follow=false", timeout=60) as client:
        assert client.put("later", b"") > revision + 100_000, "it has moved up to the clock"
        assert client.get("key", consistency="local").value == b"kept"


def test_nodes_say_that_none_has_data_and_how_to_begin_again(processes):
    processes.run("abc", "--durability=memory")
    for names in ("bc", "a"):
        processes.kill(names)
        processes.start(names, "--durability=memory")
        until(lambda names=names: all(processes.card(name)["cluster"] for name in names))
    processes.waits("b", "no node that answers has any")
    assert f"--url {processes.url('b')} --force" in processes.command("abc", "status").output
    follow_advice(processes, "b", "no node that answers has any")
    processes.wait_ready("abc")


def test_fault_in_the_pilot_is_logged_counted_and_fails_the_status(fleet, monkeypatch, caplog):
    gc.collect()  # the garbage of earlier tests may log too
    caplog.clear()
    fleet.run("a", size=1)
    monkeypatch.setattr("quorate.node.autopilot.runner.COMPLAINT_SECONDS", 0.1)
    with monkeypatch.context() as patch:
        patch.setattr(Pilot, "step", lambda *_: {}["missing"])
        until(lambda: fleet.nodes["a"].status()["pilot_errors"]["count"] > 1)
        shown = invoke("status", "--url", fleet.url("a"), cwd=fleet.folder)
    assert (shown.exit_code, "KeyError('missing')" in shown.output) == (1, True)
    assert [record.exc_info[0] for record in caplog.records if record.levelname == "ERROR"] == [KeyError]
    assert b"quorate_pilot_errors_total" in metrics_text([fleet.nodes["a"].status()])
    until(lambda: "report" not in fleet.nodes["a"].status()["pilot_errors"])
