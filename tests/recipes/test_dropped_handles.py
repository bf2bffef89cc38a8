"""Whatever garbage collection ends is logged, once for each name."""

from __future__ import annotations

import gc
from typing import Any

import pytest

import quorate
from recipes.waiting import until

DROPS = {
    "term": lambda client, name: client.election(name).campaign(timeout=30),
    "permits": lambda client, name: client.semaphore(name, 1).acquire(timeout=30),
    "write lock": lambda client, name: client.rwlock(name).write().acquire(30),
    "item": lambda client, name: (client.queue(name).put(b""), client.queue(name).get(30)),
    "session": lambda client, name: client.session(label=name),
    "ring": lambda client, name: client.ring(name).on_change(print),
    "mapping": lambda client, name: client.mapping(name).on_change(print),
}


@pytest.mark.parametrize("kind", DROPS)
def test_dropped_handle_warns_once(threads: quorate.Client, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    for name in ("twice", "twice", "single"):
        assert DROPS[kind](threads, name)
        gc.collect()
    assert [caplog.text.count(f"'{name}") for name in ("twice", "single")] == [1, 1]


def test_handles_that_have_ended_do_not_warn(one_node: Any, caplog: pytest.LogCaptureFixture) -> None:
    with one_node.client() as client:
        client.election("undropped").campaign().resign()
        client.session(label="undropped").close()
        handles = [
            client.election("undropped").campaign(),
            client.session(label="undropped"),
            client.group("undropped").join("a"),
        ]
    del client, handles
    gc.collect()
    assert "undropped" not in caplog.text


def test_dropped_client_warns_of_its_membership_and_keeps_its_lock(
    one_node: Any, caplog: pytest.LogCaptureFixture
) -> None:
    assert one_node.client().lock("of a dropped client").acquire()
    one_node.client().group("of-nobody").join("a")
    until(lambda: gc.collect() >= 0 and "'of-nobody' was released because its client" in caplog.text)
    with one_node.client() as other:
        assert other.lock("of a dropped client").force_release("the test ends") == 1


def test_session_ends_with_a_dropped_client_whose_callback_refers_to_it(
    one_node: Any, caplog: pytest.LogCaptureFixture
) -> None:
    def start() -> None:
        client = one_node.client()
        session = client.session(2, label="in a cycle")
        client.put("in a cycle", b"", session=session)
        client.on_state(lambda state: session.alive)

    start()
    until(lambda: gc.collect() >= 0 and "'in a cycle' was released" in caplog.text)
    with one_node.client() as other:
        until(lambda: other.get("in a cycle") is None)
