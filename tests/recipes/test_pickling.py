"""Clients and handles belong to their process, so sending one to another fails in the sender."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

import pytest

HANDLES: dict[str, Callable[[Any], Any]] = {
    "client": lambda client: client,
    "lock": lambda client: client.lock("x"),
    "sticky_lock": lambda client: client.sticky_lock("x"),
    "multi_lock": lambda client: client.multi_lock(["x"]),
    "rwlock": lambda client: client.rwlock("x"),
    "read lock": lambda client: client.rwlock("x").read(),
    "semaphore": lambda client: client.semaphore("semaphore", 1),
    "permits": lambda client: client.semaphore("semaphore", 1).acquire(),
    "election": lambda client: client.election("x"),
    "term": lambda client: client.election("term").campaign(),
    "candidate": lambda client: client.election("candidate").candidate(),
    "group": lambda client: client.group("group"),
    "membership": lambda client: client.group("group").join("me"),
    "ring": lambda client: client.ring("group"),
    "queue": lambda client: client.queue("queue"),
    "item": lambda client: (client.queue("queue").put(b""), client.queue("queue").get())[1],
    "counter": lambda client: client.counter("counter"),
    "barrier": lambda client: client.barrier("barrier", 1),
    "double_barrier": lambda client: client.double_barrier("double", 1),
    "session": lambda client: client.session(),
    "transaction": lambda client: client.transaction(),
    "watch": lambda client: client.watch("key"),
    "mapping": lambda client: client.mapping("settings/"),
    "services": lambda client: client.services,
}


def test_no_handle_can_be_pickled(client: Any) -> None:
    messages = {}
    for name, make in HANDLES.items():
        handle = make(client)
        with pytest.raises(TypeError) as refusal:
            pickle.dumps(vars(handle).get("_thing", handle) if hasattr(handle, "__dict__") else handle)
        messages[name] = str(refusal.value)
    assert {name: message for name, message in messages.items() if "belongs to this process" not in message} == {}
