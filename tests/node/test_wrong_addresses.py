"""``members address`` with a wrong address must not cost the majority that could correct it."""

import signal

import pytest

import quorate
from cli.running import PATIENCE
from node.served import Served
from polling import until
from quorate.node.cluster import membership
from quorate.testing.processes import reserve_port


class Grown(Served):
    """Three voters, of which b and c have joined later. So no list of members has their addresses, only the log."""

    def serve(self, names):
        for name in names:
            first = ["--members", f"a={self.addresses['a']}"] if name == "a" else ["--join", self.addresses["a"]]
            self.start(name, joining=[*first, "--listen", self.addresses[name]])

    def free_address(self):
        return f"127.0.0.1:{self.enter_context(reserve_port()).getsockname()[1]}"

    def move(self, name, address, *options):
        return self.command("members", "address", name, address, "--timeout", str(PATIENCE), *options)

    def member(self, name):
        return next(member for member in self.client.members() if member.name == name)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(membership, "ASK_SECONDS", PATIENCE)  # a slow node must not pass for a silent one
    with Grown(tmp_path) as cluster:
        cluster.serve("abc")
        cluster.client = cluster.enter_context(quorate.connect(cluster.url, timeout=PATIENCE))
        for name in "bc":
            cluster.client.add_member(name, cluster.addresses[name], promote=True)
        cluster.settle("abc")
        yield cluster


def test_voter_that_the_majority_needs_gets_only_an_address_at_which_it_answers(cluster):
    right, unused = cluster.addresses["b"], cluster.free_address()
    cluster.nodes["c"].end(signal.SIGKILL)
    until(lambda: not cluster.member("c").connected)
    with quorate.Node("b", members={"a": unused, "b": (twin := cluster.free_address())}, durability="memory"):
        for name, wrong in ("b", unused), ("a", unused), ("b", cluster.addresses["a"]), ("b", twin):
            result = cluster.move(name, wrong)
            assert result.exit_code == 1
            assert f"does not answer at {wrong}; correct the address, or bring back c first" in result.output
    cluster.stop("b")
    cluster.serve("b")
    cluster.put("the majority is still there")

    assert cluster.move("c", unused).exit_code == 0  # the majority does without it already
    assert cluster.move("b", right.replace("127.0.0.1", "localhost")).exit_code == 0
    moved = cluster.free_address()
    assert cluster.move("b", moved, "--force").exit_code == 0
    cluster.stop("b")
    cluster.addresses["b"] = moved
    cluster.serve("b")
    cluster.put("b has moved")


def test_moves_can_be_announced_and_taken_back_while_all_voters_run(cluster, caplog):
    cluster.client.change_address("b", wrong := cluster.free_address(), timeout=PATIENCE)
    assert f"does not answer at {wrong}; move it, or go back to {cluster.addresses['b']}" in caplog.text
    cluster.client.change_address("c", cluster.free_address(), timeout=PATIENCE)
    assert "c is running, but it does not answer" in caplog.text
    for name in "bc":
        cluster.client.change_address(name, cluster.addresses[name], timeout=PATIENCE)
    assert {name: cluster.member(name).address for name in "abc"} == cluster.addresses
