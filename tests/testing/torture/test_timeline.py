"""The picture of a run is valid SVG with all operations, faults and leaders."""

from __future__ import annotations

import xml.etree.ElementTree as ET

from quorate.testing.torture.timeline import draw
from testing.torture.histories import HistoryBuilder

SPACE = "{http://www.w3.org/2000/svg}"


def test_operations_faults_and_leaders_are_drawn() -> None:
    history = HistoryBuilder("counters")
    history.record.add("office", node="a", role="leader", term=1)
    history.record.add("office", node="<b>", role="follower", term=1)
    history.add("x", "k", "increment", 1, 1)
    history.end(history.begin("x", "k", "increment", 1), "unknown")
    history.end(history.begin("x", "k", "increment", 1), "fail")
    history.record.add("fault", number=0, kind="slow_sync", node="a")
    history.record.add("fault", number=1, kind="kill", node="a")
    history.record.add("healed", number=0, kind="slow_sync")
    history.record.add("office", node="a", role="silent", term=None)
    picture = ET.fromstring(draw(history.record.events))
    texts = [text.text for text in picture.iter(f"{SPACE}text")]
    for expected in ("slow sync", "kill", "node a", "node <b>", "operations"):
        assert expected in texts
    titles = [title.text or "" for title in picture.iter(f"{SPACE}title")]
    for part in ("1 ok", "1 unknown", "1 fail", "slow_sync, node a", "a leader, term 1", "<b> follower"):
        assert any(part in title for title in titles), part


def test_a_run_without_operations_has_a_picture() -> None:
    picture = ET.fromstring(draw(HistoryBuilder("counters").record.events))
    assert picture.tag == f"{SPACE}svg"
    assert "operations" in [text.text for text in picture.iter(f"{SPACE}text")]
