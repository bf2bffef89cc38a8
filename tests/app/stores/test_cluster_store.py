"""The conformance suite on the default store, over each coordination service."""

import contextlib
import uuid

import pytest

from backends.conftest import deployments
from backends.servers import CONSUL
from quorate import aio
from quorate.app.core.records.slots import claim_key
from quorate.app.stores.cluster import ClusterStore
from quorate.testing import StateStoreSuite

__all__ = ["deployments"]


@pytest.fixture(params=["zookeeper-3.8", "etcd-3.5", CONSUL])
def service_url(request, deployments):
    return f"{deployments.cluster(request.param).url}/{uuid.uuid4().hex}/"


class TestOverQuorate(StateStoreSuite):
    @pytest.fixture(autouse=True)
    def service(self, url):
        self.url = url

    @contextlib.asynccontextmanager
    async def open_store(self):
        async with aio.connect(self.url, timeout=60) as client:
            self.client = client.namespace(".quorate/app/shop/")
            yield ClusterStore(self.client)

    async def claim(self, slot_id):
        await self.client.delete(claim_key(*slot_id))
        await self.client.put(claim_key(*slot_id), b"worker")
        return (await self.client.get(claim_key(*slot_id))).create_revision


@pytest.mark.slow
class TestOverOtherServices(TestOverQuorate):
    @pytest.fixture(autouse=True)
    def service(self, service_url):
        self.url = service_url
