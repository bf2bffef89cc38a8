"""What a person sees of nodes with ``peers`` in ``quorate status`` and the console, and does to them by command."""

import quorate
from autopilot.fleet import PATIENCE
from cli.running import invoke
from polling import until
from quorate.cli.data.survey import query_members
from quorate.console.cluster import Monitor


def status(fleet, names):
    return invoke("status", "--url", fleet.url(names), cwd=fleet.folder).output


def console(fleet, names):
    """Return the roles and the alarms on the page of the cluster."""
    monitor = Monitor(None, None)
    monitor._update(query_members(fleet.url(names), 2.0))
    return {member["name"]: member["label"] for member in monitor.page()["members"]}, "\n".join(monitor._find_alarms())


def test_status_shows_the_id_and_a_paused_policy(fleet):
    fleet.run("a", size=1)
    assert f"the id of the cluster is {fleet.card('a')['cluster']}\n" in status(fleet, "a")
    with quorate.Node("b", join=fleet.address("a"), listen="127.0.0.1:0", data_dir=fleet.folder / "b") as node:
        with fleet.nodes["a"].client() as client:
            client.add_member("b", node.address, timeout=PATIENCE)
        until(lambda: "automatic membership changes are paused" in status(fleet, "a"), PATIENCE)


def test_node_that_waits_is_shown_by_name_with_its_reason(fleet):
    fleet.run("a", size=1)
    fleet.start("b", cluster="0a" * 16)
    fleet.waits("b", "a peer that belongs")
    shown = status(fleet, "ab")
    assert "unknown" not in shown
    assert "\nb waits for a peer that belongs" in shown
    roles, alarms = console(fleet, "ab")
    assert roles["b"] == "waits"
    assert "Node b waits for a peer that belongs" in alarms


def test_console_shows_learners_and_raises_no_alarm_for_a_silent_one(fleet):
    fleet.run("a", size=1)
    fleet.run("b", size=1)
    until(lambda: console(fleet, "a")[0] == {"a": "leader", "b": "learner"}, PATIENCE)
    fleet.kill("b")
    until(lambda: console(fleet, "a") == ({"a": "leader", "b": "silent learner"}, ""), PATIENCE)


def test_person_adds_a_node_with_peers_under_its_own_id_while_the_policy_waits(fleet):
    with quorate.Node("a", listen="127.0.0.1:0", data_dir=fleet.folder / "a") as first, first.client() as client:
        client.put("key", b"kept", timeout=PATIENCE)
        fleet.start("b", peers=first.address)
        fleet.waits("b", "once all members have the setting")
        client.add_member("b", fleet.address("b"), timeout=PATIENCE)
        assert fleet.card("b")["id"] in {member.id for member in client.members()}
        fleet.wait_ready("b")
        assert fleet.get("b") == b"kept"
