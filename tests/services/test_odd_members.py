"""No instance breaks the callers of its service, whatever its record says."""

import contextlib
import json
from collections import Counter

import pytest

from polling import until
from quorate.services.instance import Instance, encoded, prefix_of
from quorate.services.picking import Picker

KEYS = [f"user:{number}" for number in range(3000)]


def owners(weights):
    picker = Picker([Instance("api", "127.0.0.1", port, weight=weight) for port, weight in enumerate(weights)])
    return [picker.owner(key).port for key in KEYS]


def test_seven_heavy_instances_share_the_keys(client):
    with contextlib.ExitStack() as stack:
        for port in range(8000, 8007):
            stack.enter_context(client.services.register("api", "127.0.0.1", port, weight=16384))
        assert {client.services.pick("api", key=key).port for key in KEYS[:200]} == set(range(8000, 8007))


def test_large_weights_keep_their_proportion_and_a_new_instance_moves_only_its_keys():
    assert Counter(owners([3e6, 1e6]))[0] == pytest.approx(2250, abs=100)
    assert {new for old, new in zip(owners(6 * [16384]), owners(7 * [16384]), strict=True) if old != new} == {6}
    assert set(owners([1e308, 1, 5e-324])) == {0}
    assert len(set(owners(110 * [1000]))) == 110


@pytest.mark.parametrize(
    "change",
    [
        {"weight": 0}, {"weight": -1}, {"weight": float("nan")}, {"weight": float("inf")}, {"weight": 10**400},
        {"port": float("inf")}, {"address": 300 * "x"}, {"address": "\ud800"},
    ],
    ids=lambda change: ascii(change)[:20],
)  # fmt: skip
def test_invalid_record_of_another_program_is_ignored(threads, change):
    with threads.services.register("api", "127.0.0.1", 1):
        assert threads.services.pick("api").port == 1
        record = json.loads(encoded(Instance("api", "127.0.0.1", 9))) | change
        threads.put(f"{prefix_of('api')}other:9/0", json.dumps(record).encode())
        with threads.services.register("api", "127.0.0.1", 2):
            until(lambda: threads.services.pick("api").port == 2)
            assert {threads.services.pick("api", key=key).port for key in KEYS[:100]} == {1, 2}
            assert len(threads.services.discover()) == 2
