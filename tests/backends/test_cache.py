"""The cache over each service. `pytest tests/recipes/test_cache.py --over` runs all its tests over one of them."""

from __future__ import annotations

import pytest

import quorate
from polling import until
from quorate.errors import NeverSupported


def test_invalidation_drops_one_key_in_another_client_and_a_limiter_is_refused(plain_url: str) -> None:
    with quorate.connect(plain_url, timeout=30) as reader, quorate.connect(plain_url, timeout=30) as writer:
        users, other = reader.cache("users", lambda key: object()), writer.cache("users", str)
        until(lambda: users.get("kept") is users.get("kept"))
        kept = users.get("kept")
        for _ in range(3):
            former = users.get(7)
            other.invalidate(7)
            assert users.get(7) is not former
        assert users.get("kept") is kept
        with pytest.raises(NeverSupported, match="a limiter needs Quorate's own nodes"):
            reader.limiter("api", rate=100)
