"""The exception hierarchy and the attributes of exceptions are part of the public API."""

from __future__ import annotations

import importlib
import pickle

import pytest

import quorate

TREE = {
    "NotHappened": "QuorateError",
    "NotLeader": "NotHappened",
    "NoQuorum": "NotHappened",
    "Overloaded": "NotHappened",
    "TooLate": "Overloaded",
    "LockBusy": "NotHappened",
    "NeverSupported": "Unsupported",
    "NoRoom": "LimitExceeded",
    "StoreFull": "NoRoom",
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


def test_holders_survive_pickling_but_stay_out_of_vars() -> None:
    with quorate.local() as client, client.semaphore("lock", 1).acquire():
        with pytest.raises(quorate.LockBusy) as refused, client.semaphore("lock", 1).acquire(timeout=0):
            pass
        holders = client.semaphore("lock", 1).holders()
    for error in refused.value, pickle.loads(pickle.dumps(refused.value)):
        assert ([claim.token for claim in error.holders], vars(error)) == ([holders[0].token], {})


def test_other_errors_name_no_holders() -> None:
    assert quorate.NoQuorum().holders == []


def test_no_error_says_both_that_it_happened_and_that_it_did_not() -> None:
    importlib.import_module("quorate.app")

    def descendants(cls: type) -> set[type]:
        return {cls}.union(*map(descendants, cls.__subclasses__()))

    assert not descendants(quorate.NotHappened) & descendants(quorate.Indeterminate)


def test_full_store_and_a_large_request_have_different_classes() -> None:
    with quorate.local() as client:
        client.set_limits(keys=1)
        client.put("a", b"")
        with pytest.raises(quorate.StoreFull):
            client.put("b", b"")
        with pytest.raises(quorate.LimitExceeded) as too_large:
            client.put("a", bytes(2 << 20))
        assert not isinstance(too_large.value, quorate.NoRoom)
