"""Workers on etcd keep their slots, sessions and attempts when their keys move to new leases."""

import asyncio

import pytest

from app.support.apps.patient_app import LoopStep, in_thread, on_loop
from app.support.event_loop import in_event_loop
from backends import hosting
from backends.hosting import Site, eventually
from backends.servers import ETCD
from backends.setups import SETTINGS, cluster_of
from backends.test_etcd_elections import elect, leases_of, revoke

pytestmark = pytest.mark.slow

REJOINED = "lost its session and joins again"


class ElectingSite(Site):
    """Workers on three members of etcd."""

    def _start_service(self, name):
        self.cluster = self.enter_context(cluster_of(name, 3, settings=SETTINGS[name]))
        return self.cluster.url

    def _find_name(self, group, program, owner):
        return f"{group}-{program}-{len(self.runs)}"  # a worker may have no slot of a program

    async def elect(self):
        return await asyncio.to_thread(elect, self.cluster)

    def sessions(self):
        return {name: worker.session for name, worker in self.table.workers.items()}

    async def run_tasks(self, group):
        await self.begin(group, [on_loop, in_thread, LoopStep], list(self.workers))
        await self.finish(group)


@pytest.fixture(autouse=True)
def _long_lease(monkeypatch):
    monkeypatch.setattr(hosting, "LEASE", 20.0)


@in_event_loop
async def test_workers_notice_nothing(tmp_path):
    async with ElectingSite(ETCD, tmp_path) as site:
        await site.open()
        for name in ("w1", "w2", "w3"):
            await site.start_worker(name, "--processes=1")
        await site.begin("long", [on_loop, in_thread, LoopStep], ["w1", "w2", "w3"])
        sessions = site.sessions()
        for number in range(2):
            known = await site.elect()
            await eventually(lambda: not known & leases_of(site.cluster))  # noqa: B023
            revoke(site.cluster, known)
            await site.run_tasks(f"round{number}")
            assert site.sessions() == sessions
        await site.start_worker("w4", "--processes=1")  # it reads rows that have moved, and takes over their slots
        await site.run_tasks("joined")
        await site.finish("long")
        assert not site.repeated()
        assert not any(REJOINED in site.log_of(name) for name in site.workers)
