"""A full store still lets a restarted process take its place."""

import pytest

import quorate
from quorate.errors import StoreFull


@pytest.mark.parametrize("limit", [{"keys": 40}, {"store_bytes": 1 << 16}])
def test_process_joins_locks_and_works_in_a_full_store(limit):
    with quorate.Node("a", durability="memory") as node, node.client() as client:
        client.queue("jobs").put(b"job")
        client.set_limits(**limit)
        for size in (1000, 0):
            with pytest.raises(StoreFull):
                client.put_many((f"{size}/{number}", bytes(size)) for number in range(100))
        with client.group("gateways").join("g1", data=bytes(500)), client.services.register("api", "127.0.0.1", 80):
            assert [member.name for member in client.group("gateways").members()] == ["g1"]
            assert client.services.pick("api").port == 80
            with client.lock("lock"), client.semaphore("permits", 2).acquire(), client.election("e").campaign(b"me"):
                client.queue("jobs").get(0).ack()
            with pytest.raises(StoreFull):
                client.put("more", bytes(2000))
