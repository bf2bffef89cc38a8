"""Settings and services over ZooKeeper, etcd and Consul with the same public client."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import quorate
from node.clusters import until

PATIENCE = 30.0


@pytest.fixture
def client(service_url: str) -> Iterator[quorate.Client]:
    with quorate.connect(service_url, timeout=30) as client:
        yield client


def test_settings(client: quorate.Client) -> None:
    client.put("config/rate", b"1")
    with client.mapping("config/") as settings:
        assert settings.value == {"rate": 1}
        for number in range(2, 12):
            client.put("config/rate", b"%d" % number)
            assert until(lambda number=number: settings["rate"] == number, PATIENCE)
        client.put("config/db/port", b"5432")
        client.delete("config/rate")
        assert until(lambda: settings.value == {"db/port": 5432}, PATIENCE)


def test_services(client: quorate.Client) -> None:
    services = client.services
    with services.watch("api") as watch, services.register("api", "127.0.0.1", 8000) as registration:
        while not (event := watch.next(PATIENCE)):
            assert event is not None
        assert str(services.pick("api")) == "127.0.0.1:8000"
        registration.update(tags=["v2"])
        assert services.discover("api", tag="v2")
        registration.close()
        assert until(lambda: services.discover("api") == [], PATIENCE)
        assert watch.next(PATIENCE) is not None
