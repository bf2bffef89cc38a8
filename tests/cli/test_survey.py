"""``quorate status`` at an address that a member has left: it does not wait for it, and does not ask to start it."""

from dataclasses import replace

import pytest

import quorate
from autopilot.test_recovery_rules import membership
from polling import until
from quorate.cli.data.survey import _is_elsewhere, query_members
from quorate.node.cluster.joining import Welcome
from quorate.node.cluster.split_brain_evidence import Sighting
from quorate.testing.processes import reserve_port


def test_member_that_has_answered_is_not_awaited_at_its_recorded_address(tmp_path):
    with reserve_port() as reserved:
        recorded, actual = f"127.0.0.1:{reserved.getsockname()[1]}", f"unix:{tmp_path}/a"
        with quorate.Node("a", members={"a": recorded}, listen=actual, durability="memory") as node:
            node.wait_ready(60)
            [member] = query_members(actual, timeout=3600)
    assert (member["address"], member["recorded_address"]) == (actual, recorded)


def test_address_that_no_member_has_is_to_be_removed_from_the_url(tmp_path):
    running, removed = f"unix:{tmp_path}/a", f"unix:{tmp_path}/b"
    with quorate.Node("a", members={"a": running}, durability="memory") as node:
        node.wait_ready(60)

        def error_once_the_node_answers():
            member, other = query_members(f"{running},{removed}", timeout=1)
            return "term" in member and other["error"]

        error = until(error_once_the_node_answers)
    assert error.endswith("; no member has this address, so remove it from the URL, or start the node that should join")


def sighting(name, index, address_of_c, cluster=b"M"):
    view = replace(membership("abc", addresses={"c": address_of_c}), index=index)
    return Sighting(name, Welcome(cluster, ord(name), 0, ()), view)


@pytest.mark.parametrize(
    ("other", "is_elsewhere"),
    [
        pytest.param(sighting("c", 5, "old"), True, id="the member itself"),
        pytest.param(sighting("b", 6, "new"), True, id="newer configuration"),
        pytest.param(sighting("b", 6, "old"), False, id="newer configuration with the same address"),
        pytest.param(sighting("b", 4, "older"), False, id="older configuration"),
        pytest.param(sighting("c", 6, "new", b"X"), False, id="another cluster"),
    ],
)
def test_address_is_outdated_only_by_evidence_of_its_own_cluster(other, is_elsewhere):
    informant = sighting("a", 5, "old")
    assert _is_elsewhere(informant, informant.membership.find(ord("c")), [informant, other]) == is_elsewhere
