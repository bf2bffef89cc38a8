"""A client finds the leader of a large cluster whose nodes and addresses keep changing."""

import contextlib
import subprocess
import sys

import pytest

from client.fake import FakeNode, cluster_of_fakes
from polling import until
from quorate.client._client import NativeClient
from quorate.testing.processes import reserve_port

CONNECTIONS_MAX = 16
ENDPOINTS_MAX = 128


@pytest.fixture
def fakes():
    with contextlib.ExitStack() as stack:
        yield lambda count, **settings: [stack.enter_context(node) for node in cluster_of_fakes(count, **settings)]


def connected(client):
    return client.status()["connections"]["nodes"]


@pytest.mark.parametrize("is_reported", [True, False])
def test_client_reaches_the_leader_although_its_search_has_used_all_connections(fakes, is_reported):
    nodes = fakes(20, leadership=(0, 1))
    with NativeClient(nodes[0].address) as client:
        until(lambda: sum(bool(node.hellos) for node in nodes) >= CONNECTIONS_MAX)
        for node in nodes if is_reported else nodes[-1:]:
            node.announce(20, 2)
        until(lambda: "n20" in connected(client))


def test_client_reaches_a_leader_at_the_former_address_of_another_member(fakes):
    follower, leader = fakes(2, leadership=(0, 1))
    members, follower.members = follower.members, {1: ("n1", leader.address)}
    with NativeClient(follower.address) as client:
        until(lambda: connected(client) == ["n1"])
        follower.members = members
        for node in leader, follower:
            node.announce(2, 2)
        until(lambda: "n2" in connected(client))


def test_client_without_a_leader_forgets_former_members_to_make_room_for_new_ones(fakes, tmp_path):
    follower, leader = fakes(2, leadership=(0, 1))
    members, follower.members = follower.members, {}
    with NativeClient(follower.address) as client:
        until(lambda: connected(client))
        for id in range(3, 3 + ENDPOINTS_MAX):
            follower.members = {1: members[1], id: ("gone", f"unix:{tmp_path}/{id}")}
            follower.announce(0, 1)
        follower.members = members
        for node in leader, follower:
            node.announce(2, 2)
        until(lambda: "n2" in connected(client))


CONNECT = """
import sys
from quorate.client._client import NativeClient
with NativeClient(sys.argv[1]) as client:
    client.barrier(60).wait()
"""


@pytest.mark.slow
def test_client_tries_all_addresses_of_a_name_that_has_many(tmp_path):
    isolated = ["unshare", "--map-root-user", "--mount"]
    if subprocess.run([*isolated, "true"]).returncode:
        pytest.skip("cannot create a network namespace or a mount namespace")
    (tmp_path / "hosts").write_text("".join(f"127.0.0.{number} nodes.test\n" for number in range(2, 41)))
    with FakeNode(1) as node, reserve_port() as reserved:
        node.stop()
        node.port = reserved.getsockname()[1]
        node.restart("127.0.0.40")
        script = 'mount --bind hosts /etc/hosts; RESOLV_MULTI=on exec "$@"'
        client = [sys.executable, "-c", CONNECT, f"nodes.test:{node.port}"]
        subprocess.run([*isolated, "sh", "-ec", script, "sh", *client], cwd=tmp_path, check=True)
