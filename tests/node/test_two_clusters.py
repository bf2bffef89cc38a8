"""Two clusters never pass for one: empty nodes ask before they found, and nodes, clients and commands report twins."""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
import sys

import pytest

import quorate
from cli.running import PATIENCE, invoke
from earlier import release
from node.clusters import PATIENT, STORE_VERSION, transfer, until
from node.served import SHORT_LOGS, Served
from quorate.client._client import NativeClient
from quorate.engine.messages import Kind
from quorate.errors import NoQuorum, QuorateError, Rejected, RequestTimeout
from quorate.node.cluster import split_brain
from quorate.node.cluster.unused_directory import binding_identity, mark_waiting
from quorate.node.reports import warnings
from quorate.testing.processes import reserve_port


class Hosts(contextlib.ExitStack):
    """Addresses and directories for the nodes a to d."""

    def __init__(self, folder, caplog):
        super().__init__()
        self.folder, self.caplog, self.nodes = folder, caplog, {}
        self.at = {name: f"127.0.0.1:{self.enter_context(reserve_port()).getsockname()[1]}" for name in "abcd"}

    def start(self, names, members="", **settings):
        if members:
            settings["members"] = {member: self.at[member] for member in members}
        for name in names:
            own = {"data_dir": self.folder / name, "listen": self.at[name], "config": PATIENT}
            self.nodes[name] = self.enter_context(quorate.Node(name, **own | settings))

    def found(self, names, members, value, **settings):
        self.start(names, members, **settings)
        self.client(names[0]).put("k", value, timeout=PATIENCE)
        for name in names:
            self.nodes[name].wait_ready(PATIENCE)
            until(lambda name=name: self.known_disks(name) >= set(names))
            if names == members:
                until(lambda name=name: self.nodes[name].status()["store"]["version"] >= STORE_VERSION)

    def known_disks(self, name):
        """Return the members whose loss of a disk this node would notice. A slow founder is recorded late."""
        node = self.nodes[name]._native
        view = node._manager().members(timeout=PATIENCE, local=True)
        is_applied = view.index <= node.status()["applied"]
        return {member.name for member in view.members if member.incarnation and is_applied}

    def stop(self, names, wipe=""):
        for name in names:
            self.nodes[name].stop()
        for name in wipe:
            shutil.rmtree(self.folder / name)

    def client(self, name):
        return self.enter_context(self.nodes[name].client())

    def url(self, names):
        return f"quorate://{','.join(self.at[name] for name in names)}"

    def status(self, names, *options):
        return invoke("status", "--url", self.url(names), *options, cwd=self.folder, COLUMNS="1000")

    def report(self, name):
        return self.nodes[name].status()["other_cluster"].get("report")

    def log(self, name):
        own = [record for record in self.caplog.records if getattr(record, "fields", {}).get("node") == name]
        return "\n".join(record.getMessage() for record in own)


@pytest.fixture
def hosts(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(split_brain, "PAUSE_SECONDS", 0.2)
    monkeypatch.setattr(split_brain, "ASK_SECONDS", PATIENCE)  # a slow node must not pass for a silent one
    monkeypatch.setattr("quorate.cli.data.survey.GREETING_SECONDS", PATIENCE)
    monkeypatch.setattr(warnings, "CHECK_SECONDS", 0.2)
    with Hosts(tmp_path, caplog) as hosts:
        yield hosts


def resolve_as(monkeypatch, name, *numbers):
    real = socket.getaddrinfo

    def resolve(host, *arguments, **options):
        return [info for one in (numbers if host == name else [host]) for info in real(one, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)


# An empty node asks


@pytest.mark.parametrize(("first", "others"), [("a", "bc"), ("b", "ac")])  # in the second list, a takes the id of b
def test_nodes_of_a_longer_list_wait_and_can_follow_their_advice(hosts, first, others):
    hosts.found(first, first, b"old")
    hosts.start(others, "abc")
    for name in others:
        until(lambda name=name: f"--join {hosts.at[first]} --listen {hosts.at[name]}" in hosts.log(name))
    with pytest.raises(NoQuorum, match="already has a cluster"):
        hosts.nodes[others[0]].wait_ready(1.0)
    assert [hosts.nodes[name].status()["term"] for name in others] == [0, 0]
    status = hosts.status("abc")
    assert (status.exit_code, status.output.count("already has a cluster")) == (1, 2)
    for _ in range(5):  # each client begins with another address
        with quorate.connect(hosts.url("abc"), timeout=PATIENCE) as client:
            assert client.get("k").value == b"old"

    hosts.client(first).add_member("c", hosts.at["c"], promote=False)  # the order of the two steps does not matter
    hosts.stop(others)
    hosts.start(others, join=hosts.at[first])
    for name in others:
        hosts.client(first).add_member(name, hosts.at[name], promote=True, timeout=PATIENCE)
        assert hosts.client(name).get("k", timeout=PATIENCE).value == b"old"
    until(lambda: "the cluster survives 1 further failure" in hosts.status("abc").output)


def test_node_asks_again_while_it_waits_for_a_majority(hosts):
    hosts.start("b", "abc")
    until(lambda: hosts.nodes["b"].status()["role"] == "pre_candidate")
    hosts.found("a", "a", b"old")
    until(lambda: "waiting" in hosts.nodes["b"].status())
    hosts.stop("a")
    hosts.start("c", "abc")  # it finds nobody, and asks b for its vote
    until(lambda: hosts.nodes["b"].status()["connections"]["received"] >= 2)
    assert [hosts.nodes[name].status()["term"] for name in "bc"] == [0, 0]


def test_empty_directory_of_a_founder_that_met_nobody_can_join(hosts):
    hosts.start("b", "abc")
    hosts.stop("b")
    hosts.found("a", "a", b"old")
    hosts.start("b", join=hosts.at["a"])
    until(lambda: "restart this node to join" in hosts.log("b"))
    hosts.stop("b")
    hosts.start("b", join=hosts.at["a"])
    hosts.client("a").add_member("b", hosts.at["b"], promote=True, timeout=PATIENCE)


def test_silent_address_does_not_prevent_a_founding(hosts, monkeypatch):
    monkeypatch.setattr(split_brain, "ASK_SECONDS", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hosts.at["a"] = f"127.0.0.1:{silent.getsockname()[1]}"
        hosts.found("bc", "abc", b"new")
        assert hosts.client("c").get("k").value == b"new"


def test_nodes_with_lost_disks_found_nothing_beside_the_survivor(hosts):
    hosts.found("abc", "abc", b"old")
    hosts.stop("abc", wipe="bc")
    hosts.start("abc", "abc")
    until(lambda: all("quorate recover" in hosts.log(name) for name in "abc"))
    status = hosts.status("abc")
    assert status.exit_code == 1
    assert "quorate members" not in hosts.caplog.text + status.output
    assert [hosts.nodes[name].status()["last_index"] for name in "bc"] == [0, 0]

    hosts.stop("abc")
    recovery = invoke("recover", "a", "--force-new-cluster", "--yes", cwd=hosts.folder)
    assert recovery.exit_code == 0, recovery.output
    hosts.start("a", "abc")
    hosts.start("b", join=hosts.at["a"])
    hosts.client("a").add_member("b", hosts.at["b"], promote=True, timeout=PATIENCE)
    assert hosts.client("b").get("k", timeout=PATIENCE).value == b"old"


def test_nodes_found_anew_when_the_last_survivor_is_empty_too(hosts):
    memory = {"data_dir": None, "durability": "memory"}
    hosts.found("ab", "ab", b"old", **memory)
    hosts.stop("b")
    hosts.start("b", "ab", **memory)
    until(lambda: "waiting" in hosts.nodes["b"].status())
    hosts.stop("a")
    hosts.found("a", "ab", b"new", **memory)
    until(lambda: "waiting" not in hosts.nodes["b"].status())


def test_mark_of_a_waiting_node_never_frees_a_directory_with_entries(hosts):
    hosts.found("a", "a", b"old")
    hosts.stop("a")
    mark_waiting(hosts.folder / "a", waits=True)  # as if an earlier release had used the directory since
    assert binding_identity(hosts.folder / "a") is not None
    hosts.start("a", "ab")
    assert hosts.client("a").get("k", timeout=PATIENCE).value == b"old"


# A second cluster


@pytest.mark.parametrize("founders", ["abc", "ab"])
@pytest.mark.parametrize("is_ahead", [False, True])
def test_second_founding_with_the_same_id_is_reported_by_all(hosts, founders, is_ahead):
    hosts.found(founders, "abc", b"old")
    old = hosts.nodes["a"].status()
    hosts.stop(founders, wipe=founders[1:])
    hosts.found("bc", "abc", b"new")
    client = hosts.client("b")
    if is_ahead:
        while hosts.nodes["b"].status()["term"] < old["term"] + 4:
            transfer(client)
        while hosts.nodes["b"].status()["last_index"] <= old["last_index"] + 5:
            client.put("filler", b"", timeout=PATIENCE)
        client.add_member("d", hosts.at["d"], promote=False, timeout=PATIENCE)
        client.remove_member("d", timeout=PATIENCE)
    hosts.start("a", "abc")
    until(lambda: all("The cluster of a is older" in hosts.log(name) for name in "ab"))
    until(lambda: "two clusters" in hosts.log("c"))
    transfer(client)  # the younger cluster can still elect
    assert client.get("k", timeout=PATIENCE).value == b"new"
    assert hosts.nodes["a"].status()["connections"]["received"] == 0
    assert hosts.client("a").get("k", consistency="local").value == b"old"
    status = hosts.status("b")
    assert (status.exit_code, status.output.count("The cluster of a is older")) == (1, 1)
    assert "network" not in status.output
    assert "quorate members" not in hosts.caplog.text + status.output
    assert "empty directories" not in hosts.status("abc", "--verify").output
    hosts.stop("bc")
    until(lambda: not hosts.report("a"))


@pytest.mark.slow
@pytest.mark.parametrize("python", [pytest.param(sys.executable, id="current"), release("e1bbf8d9")])
def test_survivor_without_its_first_mark_refuses_a_second_founding(tmp_path, python):
    with Served(tmp_path, SHORT_LOGS) as cluster:
        cluster.start("abc")
        until(lambda: cluster.put("old", 40) or (tmp_path / "a" / "HISTORY").exists())
        until(lambda: cluster.statuses("a")[0]["store"]["version"] >= STORE_VERSION)
        cluster.settle("abc")
        [old] = cluster.statuses("a")
        cluster.stop("abc")
        (tmp_path / "a" / "HISTORY").unlink()  # as after a thousand terms
        for name in "bc":
            shutil.rmtree(tmp_path / name)
        cluster.start("bc", python)
        cluster.put("new", old["last_index"] + 10)
        with quorate.connect(cluster.url, timeout=PATIENCE) as client:
            for _ in range(old["term"] + 4):
                transfer(client)
            client.add_member("d", f"unix:{tmp_path}/d", promote=False)
            client.remove_member("d")
        cluster.start("a")
        cluster.logged("a", "The cluster of a is older")
        [survivor] = cluster.statuses("a")
        assert (survivor["connections"]["received"], survivor["leader"]) == (0, None)
        assert "two clusters" in cluster.command("status").output


@pytest.mark.slow
@pytest.mark.parametrize("python", [pytest.param(sys.executable, id="current"), release("e1bbf8d9")])
def test_served_node_waits_beside_a_single_node_and_then_joins_it(tmp_path, python):
    with Served(tmp_path) as cluster:
        cluster.start("a", python, ["--listen", cluster.addresses["a"]])
        cluster.put("old")
        cluster.start("b")
        _, options, _, command, _ = cluster.logged("b", "instead of forming a cluster").split("`")
        cluster.stop("b")
        cluster.start("b", joining=options.split())
        assert cluster.command(*command.split()[1:], f"--timeout={PATIENCE}").exit_code == 0


def test_first_node_reports_a_cluster_that_its_own_list_does_not_name(hosts):
    hosts.found("bc", "abc", b"new")
    hosts.found("a", "a", b"old")
    until(lambda: all("It is not known which is older" in hosts.log(name) for name in "abc"))
    assert hosts.status("a").exit_code == 1
    assert 'quorate_other_cluster_nodes{node="a"} 2.0' in hosts.status("abc", "--prometheus").output


@pytest.mark.parametrize("setting", ["join", "members"])
def test_directory_that_ran_alone_does_not_serve_beside_the_cluster_of_its_settings(hosts, setting):
    hosts.found("a", "a", b"old")
    hosts.found("d", "d", b"alone")
    hosts.stop("d")
    hosts.start("d", **{setting: hosts.at["a"] if setting == "join" else "ad"})
    until(lambda: f"remove it from --{setting}" in hosts.log("d"))
    assert hosts.nodes["d"].status()["role"] != "leader"
    assert hosts.status("d").exit_code == 1
    hosts.stop("a")
    assert hosts.client("d").get("k", timeout=PATIENCE).value == b"alone"


def test_setting_cluster_keeps_listed_nodes_without_their_volumes_from_founding(hosts):
    hosts.found("ab", "ab", b"kept")
    hosts.stop("ab")
    cluster = binding_identity(hosts.folder / "a").cluster.hex()
    members = f"a={hosts.at['a']},b={hosts.at['b']}"
    result = invoke("serve", "--name=a", "--data-dir=new", "--members", members, "--cluster", cluster, cwd=hosts.folder)
    assert (result.exit_code, "is mounted" in result.output) == (2, True)
    assert not (hosts.folder / "new").exists()
    hosts.start("a", "ab", data_dir=hosts.folder / "new")  # this directory gets the same id, but no entries
    hosts.stop("a")
    with pytest.raises(quorate.ConfigError, match="has no data"):
        hosts.start("a", "ab", data_dir=hosts.folder / "new", cluster=cluster)
    hosts.start("ab", "ab", cluster=cluster)
    assert hosts.client("a").get("k", timeout=PATIENCE).value == b"kept"


def test_setting_cluster_is_compared_with_the_directory_and_with_the_cluster_to_join(hosts):
    hosts.found("a", "a", b"kept")
    cluster, other = binding_identity(hosts.folder / "a").cluster.hex(), "0" * 32
    with pytest.raises(quorate.ConfigError, match=f"`join` belongs to the cluster {cluster}"):
        hosts.start("b", join=hosts.at["a"], cluster=other)
    hosts.start("b", join=hosts.at["a"], cluster=cluster)
    hosts.client("a").add_member("b", hosts.at["b"], timeout=PATIENCE)
    hosts.stop("ba")
    with pytest.raises(quorate.ConfigError, match=f"data directory belongs to the cluster {cluster}"):
        hosts.start("a", "a", cluster=other)
    hosts.stop("a")
    assert invoke("recover", "a", "--force-new-cluster", "--yes", cwd=hosts.folder).exit_code == 0
    hosts.start("a", "a", cluster=binding_identity(hosts.folder / "a").cluster.hex())
    assert hosts.client("a").get("k", timeout=PATIENCE).value == b"kept"


def test_only_one_of_two_recovered_survivors_serves(hosts):
    hosts.found("abc", "abc", b"kept")
    hosts.stop("abc", wipe="c")
    for name in "ab":
        assert invoke("recover", name, "--force-new-cluster", "--yes", cwd=hosts.folder).exit_code == 0
    hosts.start("a", "abc")
    assert hosts.client("a").get("k", timeout=PATIENCE).value == b"kept"
    hosts.start("b", "abc")
    until(lambda: f"a at {hosts.at['a']} has another" in hosts.log("b"))
    assert hosts.nodes["b"].status()["role"] != "leader"


def test_join_with_a_directory_that_ran_alone_is_reported(hosts):
    hosts.found("a", "a", b"old")
    hosts.found("d", "d", b"alone")
    hosts.stop("ad")
    hosts.start("d", join=hosts.at["a"])
    hosts.nodes["d"].wait_ready(PATIENCE)
    hosts.start("a", "a")
    until(lambda: "--join has no effect" in hosts.log("d"))
    status = hosts.status("d")
    assert (status.exit_code, "--join has no effect" in status.output) == (1, True)
    with pytest.raises(Rejected, match="belongs to another cluster"):
        hosts.client("a").add_member("d", hosts.at["d"])


def test_stranger_at_a_members_address_counts_only_if_the_address_is_watched(hosts):
    hosts.at["d"] = hosts.at["c"]
    hosts.found("d", "d", b"stranger")
    hosts.found("ab", "abc", b"ours")
    asked = hosts.nodes["d"].status()["clients"]["welcomed"]
    until(lambda: hosts.nodes["d"].status()["clients"]["welcomed"] > asked + 8)
    assert "two clusters" not in hosts.caplog.text + hosts.status("a").output
    hosts.nodes["a"]._native.split_brain_guard.watch([hosts.at["d"]])
    assert f"d at {hosts.at['d']}" in until(lambda: hosts.report("a"))


def test_other_member_at_a_former_address_is_not_taken_for_a_wrong_secret(hosts):
    assert invoke("secret", "new", "key", cwd=hosts.folder).exit_code == 0
    hosts.start("a", "abc", secret=hosts.folder / "key")
    hosts.at["b"], hosts.at["c"] = hosts.at["c"], hosts.at["b"]
    hosts.start("b", "abc", secret=hosts.folder / "key")
    until(lambda: hosts.nodes["b"].status()["connections"]["not_member"])
    assert hosts.nodes["b"].status()["connections"]["wrong_secret"] == 0


# Clients and quorate status


def start_namesakes(hosts):
    """Start two clusters with the same id: a node named a at the address of a, and another at that of b."""
    for place in "ab":
        node = quorate.Node("a", data_dir=hosts.folder / place, listen=hosts.at[place])
        hosts.nodes[place] = hosts.enter_context(node)
        hosts.client(place).put("k", place.encode(), timeout=PATIENCE)


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
def test_status_asks_every_address_of_a_name(hosts, monkeypatch):
    hosts.at["b"] = hosts.at["a"].replace("127.0.0.1", "127.0.0.2")
    hosts.at["c"] = hosts.at["a"].replace("127.0.0.1", "localhost")
    start_namesakes(hosts)
    resolve_as(monkeypatch, "localhost", "127.0.0.1", "127.0.0.2", "127.0.0.3")
    status = hosts.status("c")
    assert (status.exit_code, "two clusters" in status.output) == (1, True)
    hosts.stop("b")
    assert hosts.status("c").exit_code == 0


def test_client_follows_a_replacement_once_and_does_not_go_back(hosts):
    start_namesakes(hosts)
    hosts.stop("b")
    with quorate.connect(hosts.url("ab"), timeout=PATIENCE) as client:
        assert client.get("k").value == b"a"
        hosts.stop("a")
        hosts.nodes["b"].start()
        assert client.get("k").value == b"b"
        until(lambda: client.get("k") and "given up its sessions" in hosts.caplog.text)
        hosts.nodes["a"].start()
        hosts.stop("b")

        def has_refused():
            with pytest.raises(QuorateError):
                client.get("k", timeout=0.2)
            return "two clusters" in hosts.caplog.text

        until(has_refused)
        hosts.nodes["b"].start()
        assert client.get("k").value == b"b"


def test_client_gives_up_its_sessions_if_the_replacement_passes_its_revision_after_the_welcome(hosts):
    def start(places, names="ab", suffix=""):
        members = {name: hosts.at[place] for name, place in zip("ab", places, strict=True)}
        for name, place in zip(names, places, strict=False):
            node = quorate.Node(name, members=members, data_dir=hosts.folder / (place + suffix), config=PATIENT)
            hosts.nodes[place] = hosts.enter_context(node)

    def write(places, count):
        start(places)
        with quorate.connect(hosts.url(places), timeout=PATIENCE) as writer:
            for _ in range(count):
                writer.put("k", places.encode())

    write("cd", 1)
    hosts.stop("cd")
    shutil.copytree(hosts.folder / "c", hosts.folder / "c-lagging")
    write("cd", 60)
    hosts.stop("cd")
    write("ab", 30)
    with quorate.connect(hosts.url("ac"), timeout=PATIENCE) as client:
        assert client.get("k").value == b"ab"
        hosts.stop("ab")
        start("cd", names="a", suffix="-lagging")  # no leader can verify the client's revision yet

        def is_connected():
            with contextlib.suppress(QuorateError):
                return client.status(timeout=0.5)

        until(is_connected)
        hosts.stop("c")
        start("cd")
        assert client.get("k").value == b"cd"
        until(lambda: client.get("k") and "given up its sessions" in hosts.caplog.text)


@pytest.mark.parametrize("members", ["abc", "bc"])  # with the same id, and with another
def test_client_stays_with_a_cluster_that_has_lost_its_majority(hosts, members):
    hosts.found("abc", "abc", b"old")
    hosts.stop("abc", wipe="bc")
    hosts.found("bc", members, b"new")
    hosts.stop("bc")
    hosts.start("a", "abc")
    with NativeClient([hosts.at[name] for name in "abc"]) as client:
        client.ask(Kind.STATUS, b"", PATIENCE).wait()
        hosts.start("bc", members)
        hosts.nodes["b"].wait_ready(PATIENCE)

        def has_refused():
            with pytest.raises(QuorateError):
                client.barrier(0.2).wait()
            return "The client stays with its cluster" in hosts.caplog.text

        until(has_refused)


def test_status_marks_learners_and_excuses_silent_ones_only_with_peers(hosts):
    hosts.found("a", "a", b"old")
    hosts.start("d", join=hosts.at["a"])
    hosts.client("a").add_member("d", hosts.at["d"], promote=False)
    assert "learner" in hosts.status("a").output
    assert json.loads(hosts.status("a", "--json").output)["survives"] == 0
    hosts.stop("d")
    assert hosts.status("a", "--timeout=0.5").exit_code == 1
    hosts.nodes["a"]._native.bulletin.post("peers", {"waits_for": "a third node"})
    status = until(lambda: (result := hosts.status("a", "--timeout=0.5")).exit_code == 0 and result)
    assert "silent learner" in status.output
    assert "a third node" in status.output


# Changes of members


def test_replace_refuses_an_unknown_member_unless_it_is_repeated(hosts):
    hosts.found("ab", "abc", b"old")
    hosts.start("d", join=hosts.at["a"])
    client = hosts.client("a")
    with pytest.raises(Rejected, match="no such member: 'C'; the members are a, b, c"):
        client.replace_member("C", "d", hosts.at["d"])
    assert len(client.members()) == 3
    for _ in range(2):
        client.replace_member("c", "d", hosts.at["d"], timeout=PATIENCE)
    with pytest.raises(Rejected, match="no such member"):
        client.replace_member("c", "d", hosts.at["c"])
    assert {member.name for member in client.members() if member.voter} == set("abd")


def test_learner_that_has_stopped_gets_no_vote_that_the_majority_would_need(hosts):
    hosts.found("a", "a", b"old")
    hosts.start("d", join=hosts.at["a"])
    client = hosts.client("a")
    client.add_member("d", hosts.at["d"], promote=False)
    hosts.nodes["d"].wait_ready(PATIENCE)
    hosts.stop("d")
    with pytest.raises((Rejected, RequestTimeout)):
        client.promote_member("d", timeout=1.0)
    assert [member.name for member in client.members() if member.voter] == ["a"]


def test_learner_that_cannot_answer_the_leader_names_the_address(hosts):
    # Nothing listens at this address, as on another host than that of a node with --listen 0.0.0.0:7400.
    wildcard = hosts.at["b"].replace("127.0.0.1", "0.0.0.0")
    node = quorate.Node("a", durability="memory", members={"a": wildcard}, listen=hosts.at["a"])
    hosts.nodes["a"] = hosts.enter_context(node)
    node.wait_ready(PATIENCE)
    hosts.start("d", join=hosts.at["a"])
    client = hosts.client("a")
    client.add_member("d", hosts.at["d"], promote=False, timeout=PATIENCE)

    def names_the_address():
        with pytest.raises(RequestTimeout) as caught:
            client.add_member("d", hosts.at["d"], promote=True, timeout=0.5)
        return f"{wildcard}, which other hosts cannot use; correct that with `quorate members" in str(caught.value)

    until(names_the_address)
    client.change_address("a", hosts.at["a"], timeout=PATIENCE)
    client.add_member("d", hosts.at["d"], promote=True, timeout=PATIENCE)


def test_node_warns_if_its_host_name_leads_to_loopback(hosts, monkeypatch):
    resolve_as(monkeypatch, "debian", "127.0.0.1")
    hosts.start("a", listen=hosts.at["a"].replace("127.0.0.1", "debian"))
    until(lambda: f"it listens on {hosts.at['a']}, which other hosts cannot reach" in hosts.log("a"))
