"""Real servers that the tests of this folder share. A test that lacks its server is skipped, with the reason."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterator

import pytest

from backends.servers import CONSUL, Cluster
from backends.setups import SERVICES, SETTINGS, Deployments

__all__ = ["SETTINGS"]


@pytest.fixture(autouse=True)
def _without_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the developer's own credentials away from the test servers."""
    for name in [name for name in os.environ if name.startswith(("CONSUL_", "ETCDCTL_"))]:
        monkeypatch.delenv(name)


@pytest.fixture(scope="session")
def deployments() -> Iterator[Deployments]:
    with Deployments() as running:
        yield running


@pytest.fixture(scope="session")
def shared_cluster(deployments: Deployments) -> Callable[[str], Cluster]:
    """``shared_cluster("etcd-3.5")`` returns a running server of this kind. The first call starts it.

    Tests that stop or pause members start a :class:`Cluster` of their own.
    """
    return deployments.cluster


@pytest.fixture(
    params=[
        *itertools.product(SERVICES, ["plain", "proxy", "prefix-user", "foreign-keys"]),
        (CONSUL, "proxy-user"),  # etcd's proxy cannot renew the leases of users; see test_etcd.py
    ],
    ids="-".join,
)
def service_url(request: pytest.FixtureRequest, deployments: Deployments) -> str:
    """The URL of each service in each set-up that allows writes, with a namespace that no other test uses."""
    return deployments.new(*request.param).url


@pytest.fixture(params=SERVICES)
def plain_url(request: pytest.FixtureRequest, deployments: Deployments) -> str:
    """The same without the set-ups, for tests that concern only the client's process."""
    return deployments.new(request.param, "plain").url
