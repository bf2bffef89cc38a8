"""Candidates, endless waits and full leases over each service."""

from __future__ import annotations

import pytest

import quorate
from api.faces import FACES, ExternalService, client_of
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
