"""Replicated objects over each service."""

from __future__ import annotations

import pytest

import quorate
from replicated.objects import Stock, compact, latest, stored


def test_object_is_replicated_where_watches_report_every_change(plain_url: str) -> None:
    with quorate.connect(plain_url, timeout=30) as client, quorate.connect(plain_url, timeout=30) as second:
        if client.capabilities.watch != "every":
            with pytest.raises(quorate.Unsupported, match="every change"):
                client.replicated("stock", Stock)
            return
        with client.replicated("stock", Stock) as one, second.replicated("stock", Stock) as other:
            for number in range(10):
                futures = [one.submit(Stock.note, "one"), other.submit(Stock.note, "other")]
                assert {future.result() for future in futures} == {2 * number + 1, 2 * number + 2}
                if number == 5:
                    compact(client)
            assert latest(one) == latest(other) == stored(client)
            one.delete()
        assert client.count(prefix=".quorate/replicated/") == 0
