"""More real nodes than a cluster has places."""

import resource

import pytest

from polling import until
from quorate.config import RaftConfig
from quorate.limits import MEMBERS_MAX

SLOW = RaftConfig(
    election_timeout_min_ms=10_000, election_timeout_max_ms=12_000, heartbeat_ms=2000,
    snapshot_log_bytes=4096, compaction_tail=2,
)  # fmt: skip
"""The logs are short, because a debug build checks every configuration in them after each step."""
PATIENCE = 300.0


@pytest.fixture
def many_descriptors():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.slow
@pytest.mark.exclusive
@pytest.mark.timeout(900)
def test_two_of_66_nodes_wait_and_the_full_cluster_replaces_a_voter(many_descriptors, fleet):
    fleet.settings |= {"config": SLOW, "durability": "memory", "data_dir": None, "replace_after": 10}
    names = [f"n{number}" for number in range(MEMBERS_MAX + 2)]

    def settled(waiting):
        """Return the voters if all members run and are ready, and so many other nodes say why they are not."""
        reasons = {name: node._native.waits_for() for name, node in fleet.nodes.items()}
        ready = [name for name, reason in reasons.items() if not reason]
        told = [reason for reason in reasons.values() if "further processes should be clients" in reason]
        if (len(ready), len(told)) != (MEMBERS_MAX, waiting):
            return None
        members = fleet.members(ready[0])
        voters = [member.name for member in members if member.role == "voter"]
        return voters if {member.name for member in members} == set(ready) and len(voters) == 5 else None

    fleet.run(names[:3])
    fleet.put(names[0], b"kept")
    fleet.start(names[3:])
    before = until(lambda: settled(waiting=2), PATIENCE)
    fleet.kill(before[:1])
    after = until(lambda: settled(waiting=1), PATIENCE)
    assert before[0] not in after
    assert {fleet.get(name) for name in after} == {b"kept"}
    fleet.kill(fleet.nodes.keys() - after)  # if the voters ended first, all the others would search for a leader
