"""The exception hierarchy and the attributes of exceptions are part of the public API."""

from __future__ import annotations

import pytest

import quorate

TREE = {
    "NotHappened": "QuorateError",
    "NotLeader": "NotHappened",
    "NoQuorum": "NotHappened",
    "Overloaded": "NotHappened",
    "Rejected": "NotHappened",
    "AccessDenied": "NotHappened",
    "Unsupported": "NotHappened",
    "Moved": "NotHappened",
    "Unreachable": "NotHappened",
    "CallCycle": "NotHappened",
    "CallFailed": "QuorateError",
    "Indeterminate": "QuorateError",
    "RequestTimeout": "Indeterminate",
    "ConnectionLost": "Indeterminate",
    "SessionLost": "QuorateError",
    "LockLost": "SessionLost",
    "Compacted": "QuorateError",
    "ReplicaStopped": "QuorateError",
    "InvalidArgument": "QuorateError",
    "LimitExceeded": "QuorateError",
    "ConfigError": "QuorateError",
    "EmptyRing": "QuorateError",
    "NodeFailed": "QuorateError",
    "StorageError": "NodeFailed",
    "InvariantBroken": "NodeFailed",
}


@pytest.mark.parametrize(("name", "parent"), TREE.items())
def test_error_has_its_documented_parent(name: str, parent: str) -> None:
    assert getattr(quorate, name).__bases__[0] is getattr(quorate, parent)


def test_errors_derive_from_builtin_exceptions() -> None:
    assert issubclass(quorate.InvalidArgument, ValueError)
    assert issubclass(quorate.EmptyRing, LookupError)


def test_errors_have_attributes() -> None:
    assert quorate.NotLeader(leader="b").leader == "b"
    assert "b" in str(quorate.NotLeader(leader="b"))
    error = quorate.StorageError("bad checksum", file="0001.log", offset=512, advice="restore a snapshot")
    assert str(error) == "0001.log, offset 512: bad checksum. restore a snapshot"
    assert (error.file, error.offset) == ("0001.log", 512)
    failed = quorate.CallFailed("Cart 'anna': add() raised KeyError: 'x'", type="KeyError", text="'x'")
    assert (failed.type, failed.text) == ("KeyError", "'x'")
    pending = quorate.RequestTimeout()
    assert quorate.SessionLost(outcome=pending).outcome is pending
