"""Candidates, endless waits and full leases over each service."""

from __future__ import annotations

import threading
from contextlib import ExitStack, suppress

import pytest

import quorate
from api.faces import FACES, ExternalService, client_of
from backends.servers import Cluster
from backends.setups import POSTGRES, SERVICES, SETTINGS
from quorate.testing import PostgresServer
from recipes import test_candidate, test_endless_waits, test_full_lease


@pytest.mark.parametrize("face", FACES)
def test_candidates_take_turns(plain_url: str, face: str) -> None:
    with client_of(ExternalService(plain_url), "remote", face) as client:
        test_candidate.test_candidates_take_turns(client)
        test_candidate.test_closed_standby_leaves_the_queue_and_ends_its_waits(client)


@pytest.mark.slow
def test_candidate_campaigns_again_after_each_loss(plain_url: str) -> None:
    with quorate.connect(plain_url, timeout=30) as client:
        test_candidate.test_dropped_candidate_campaigns_again_after_each_loss(client)


@pytest.mark.slow
@pytest.mark.parametrize("face", FACES)
def test_closing_the_client_ends_its_waits(plain_url: str, face: str) -> None:
    with quorate.connect(plain_url, timeout=30) as other:
        service = ExternalService(plain_url)
        test_endless_waits.test_closing_the_client_ends_its_waits(service, other.namespace("n/"), "remote", face)


def test_full_lease_outlives_its_process_and_its_local_deadline(plain_url: str) -> None:
    test_full_lease.test_full_lease_outlives_a_client_process(ExternalService(plain_url), "exit")
    with quorate.connect(plain_url, timeout=30) as client:
        test_full_lease.test_loss_is_reported_before_the_keys_are_freed(client)


@pytest.mark.slow
@pytest.mark.parametrize("service", SERVICES)
def test_leader_and_waiters_return_after_an_outage(service: str) -> None:
    with ExitStack() as stack:
        if service == POSTGRES:
            server = stack.enter_context(PostgresServer({"fsync": "off"}))
            url, kill, restart = server.url, server.stop, server.restart
        else:
            cluster = stack.enter_context(Cluster(service, settings=SETTINGS.get(service)))
            url, kill, restart = cluster.url, cluster.members[0].kill, cluster.start
        client = stack.enter_context(quorate.connect(url, timeout=30))
        deposed = threading.Event()
        candidate = client.election("e", lease=4).candidate(on_deposed=deposed.set)
        token = candidate.wait(60).token
        waits = test_endless_waits.start_waits(client, 4.0, kill)
        assert deposed.wait(60)
        assert candidate.wait(4) is None
        restart()
        assert candidate.wait(90).token > token
        test_endless_waits.end_waits(client)
        for wait in waits:
            with suppress(quorate.Compacted):  # a watch of a service without history
                assert wait.result()
