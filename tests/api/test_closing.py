"""Closing a client ends the calls that wait in it, also while its node keeps running."""

from __future__ import annotations

import threading

import pytest

from api.faces import WAYS, client_of
from quorate import QuorateError, SessionLost
from recipes.waiting import ThreadCall

WAITS = {
    "queue": lambda client: client.queue("closing-queue").get(600),
    "watch": lambda client: client.watch("closing-key").next(600),
    "election": lambda client: next(client.election("closing-election").observe()),
}


@pytest.mark.native
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("wait", WAITS)
def test_close_ends_a_long_poll(one_node, way, wait, monkeypatch):
    polling = threading.Event()
    with client_of(one_node, way, "threads") as client:
        backend = client._core.backend
        request = backend._request

        def request_with_endless_polls(send, timeout, **options):
            def send_and_tell(engine, seconds):
                answer = send(engine, 600.0)
                if answer.timeout > 600.0:  # only long polls get extra time
                    polling.set()
                return answer

            return request(send_and_tell if timeout else send, timeout, **options)

        monkeypatch.setattr(backend, "_request", request_with_endless_polls)
        call = ThreadCall(lambda: WAITS[wait](client))
        assert polling.wait(30)
    with pytest.raises(QuorateError, match="client is closed"):
        call.result()


@pytest.mark.native
def test_party_whose_client_is_closed_is_not_told_that_no_round_counts_it(one_node, monkeypatch):
    with one_node.client() as client:
        events = client._core.backend.events

        def close_first(*query):
            client.close()
            return events(*query)

        monkeypatch.setattr(client._core.backend, "events", close_first)
        with pytest.raises(SessionLost, match="client is closed"):
            client.barrier("closing-barrier", 2).wait(600)
