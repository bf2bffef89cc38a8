"""The age of a live ring, which a barrier confirms."""

from __future__ import annotations

import time

import pytest

import quorate
from backends.setups import PATIENCE, SERVICES
from polling import until
from quorate.backends.history import Mirror


@pytest.fixture(params=SERVICES)
def url(request, deployments, monkeypatch):
    monkeypatch.setattr("quorate.recipes.ring.POLL_SECONDS", 0.2)
    return deployments.new(request.param, "plain").url


def await_confirmation(live):
    began = time.monotonic()
    until(lambda: live.age < time.monotonic() - began, 20)


def await_watch(backend):
    """Wait until the service feeds a watch. A write before that may make the ring read its members once more."""
    mirrors = backend._watches._mirrors
    until(lambda: [mirror for mirror, _ in list(mirrors.values()) if mirror.is_awaited and mirror.revision])


def test_quiet_ring_is_confirmed_without_writes_or_reads_of_its_members(url, monkeypatch):
    with quorate.connect(url, timeout=PATIENCE) as client, quorate.connect(url, timeout=PATIENCE) as other:
        other.put("other", b"")
        with client.ring("caches") as live:
            backend, calls = client._core.backend, []
            await_watch(backend)
            for name in ("write", "write_many", "range"):
                monkeypatch.setattr(backend, name, lambda *arguments, name=name: calls.append(name))

            def confirm_beside_other_writes():
                other.put("other", b"")
                await_confirmation(live)
                await_confirmation(live)

            confirm_beside_other_writes()
            with other.group("caches").join("a"):
                with other.group("caches").join("b"):
                    until(lambda: len(live.ring) == 2)
                    confirm_beside_other_writes()
                until(lambda: len(live.ring) == 1)
                confirm_beside_other_writes()
            until(lambda: len(live.ring) == 0)
            confirm_beside_other_writes()
            assert not calls


@pytest.mark.parametrize("change", ["join", "leave"])
def test_ring_is_not_confirmed_while_it_lacks_a_change(url, monkeypatch, change):
    with (
        quorate.connect(url, timeout=PATIENCE) as client,
        quorate.connect(url, timeout=PATIENCE) as other,
        other.group("caches").join("a") as member,
        client.ring("caches") as live,
    ):
        await_confirmation(live)
        backend, barriers = client._core.backend, []
        await_watch(backend)
        for name in ("changed", "reset"):
            monkeypatch.setattr(Mirror, name, lambda *arguments: None)
        joined = other.group("caches").join("b") if change == "join" else member.leave()
        changed_at, range_barrier = time.monotonic(), backend.range_barrier
        monkeypatch.setattr(backend, "range_barrier", lambda *given: barriers.append(1) or range_barrier(*given))
        until(lambda: len(barriers) >= 3)
        assert time.monotonic() - changed_at <= live.age
        if joined is not None:
            joined.leave()
