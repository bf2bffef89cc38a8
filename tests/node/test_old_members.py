"""A member of a release before 0.10.0 is refused by name, until it returns with a later one."""

import contextlib
import logging

import pytest

import quorate
from cli.running import PATIENCE
from earlier import release
from node.clusters import PATIENT, free_sockets, members_of, until
from node.fake_member import DONE, NOT_LEADER, FakeMember
from node.served import Served
from quorate.engine.messages import TOO_OLD
from quorate.node.cluster.membership import OWN_VIEW, REQUEST_MEMBERS, Membership
from quorate.node.node import NativeNode


@contextlib.contextmanager
def node_and_member():
    own, other = free_sockets(2)
    members = members_of(f"127.0.0.1:{listener.getsockname()[1]}" for listener in (own, other))
    node = NativeNode("a", 1, members, listen=own, config=PATIENT, durability="memory")
    with node, FakeMember(node, 2, other) as member:
        yield node, member


def trouble_of_b(node):
    _, answer = node.ask(REQUEST_MEMBERS, OWN_VIEW, timeout=PATIENCE).wait()
    return Membership.decode(answer).find("b").trouble


def test_member_without_checks_of_headers_is_refused_at_its_hello(caplog):
    with caplog.at_level(logging.WARNING, "quorate"), node_and_member() as (node, member):
        member.group = 0
        member.connect(member.message("HeartbeatResponse", term=0))
        until(lambda: f"member b: {TOO_OLD}" in caplog.text)
        assert node.status()["connections"]["received"] == 0


@pytest.mark.parametrize("answer", [(NOT_LEADER, b""), (DONE, bytes(27))], ids=["follower", "leader"])
def test_member_that_does_not_know_its_speed_is_refused_until_it_is_upgraded(answer):
    with node_and_member() as (node, member):
        member.speed = answer
        member.connect()
        member.accept()
        with pytest.raises(ConnectionError):  # noqa: PT012
            while True:
                member.follow_once()
        assert trouble_of_b(node) == TOO_OLD
        assert member.connect().recv(1) == b""

        member.birth, member.speed = 2, (DONE, b"")
        assert member.connect().recv(1)
        assert trouble_of_b(node) is None


@pytest.mark.slow
@pytest.mark.parametrize("old_python", [release("d090fc9f")])
def test_older_cluster_refuses_a_rolling_upgrade_and_is_upgraded_at_once(tmp_path, old_python):
    with Served(tmp_path) as cluster, quorate.connect(cluster.url, timeout=PATIENCE) as client:
        cluster.start("abc", old_python)
        client.put("before", b"")
        cluster.stop("a")
        cluster.start("a")
        assert " member " in cluster.logged("a", TOO_OLD)
        client.put("meanwhile", b"")
        shown = cluster.command("status")
        assert (shown.exit_code, "runs a release before 0.10.0" in shown.output) == (1, True)

        cluster.stop("a")
        cluster.start("a", old_python)
        client.put("rolled back", b"")
        cluster.stop("abc")
        cluster.start("abc")
        assert [row.key for row in client.range()] == [b"before", b"meanwhile", b"rolled back"]
        cluster.verify()
