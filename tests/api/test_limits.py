"""Limits of the store are read and changed while the cluster runs."""

from __future__ import annotations

from typing import Any

import pytest

from quorate import InvalidArgument, LimitExceeded, Unsupported
from quorate.api import limits
from quorate.testing.flows import FlowRig

pytestmark = pytest.mark.native


def test_limit_changes_for_every_client_at_once(client: Any) -> None:
    before = client.limits()
    assert before["key_bytes"] == 4096
    client.set_limits(key_bytes=10, session_keys=20_000)
    try:
        assert client.limits() == {**before, "key_bytes": 10, "session_keys": 20_000}
        with pytest.raises(LimitExceeded):
            client.put("k" * 11, b"v")
    finally:
        client.set_limits(key_bytes=4096, session_keys=before["session_keys"])


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"session_key": 1}, "did you mean 'session_keys'"),
        ({"sessions": 0}, "expected an integer from 1 to 1,000,000"),
        ({"sessions": True}, "expected an integer"),
        ({"sessions": "5"}, "expected an integer"),
        ({}, "no limit given"),
        ({"session_ttl_min_ms": 60_000, "session_ttl_max_ms": 1000}, "must not be above"),
    ],
)
def test_invalid_limit_is_refused_and_changes_nothing(client: Any, values: dict[str, Any], words: str) -> None:
    before = client.limits()
    with pytest.raises(InvalidArgument, match=words):
        client.set_limits(**values)
    assert client.limits() == before


def test_client_limits_are_unsupported_until_the_store_version_rises() -> None:
    """The simulated store has version 1."""
    with FlowRig() as rig:
        client = rig.client()
        with pytest.raises(Unsupported, match="only after all members have run"):
            rig.run(limits.write(client.backend, {"client_bytes": 5000}, 5.0), client)
