"""The leader stamps the takes of limiters, whichever node they come through, and their time goes on over restarts."""

import pytest

import quorate
from node.clusters import Cluster, transfer
from node.secret_files import quorate_secret
from node.test_key_ages import add_an_hour, checkpoints
from node.test_key_ttl import upgraded
from polling import until
from quorate.api.core import Core
from quorate.client.embedded import EmbeddedBackend
from quorate.errors import AccessDenied

DAY = 86_400


def embedded(node):
    return quorate.Client(Core(EmbeddedBackend(node), timeout=60))


def test_first_hit_raises_the_store_version_and_each_node_gets_its_takes_stamped():
    with upgraded() as cluster:
        clients = [embedded(node) for node in cluster.nodes.values()]
        limiters = [client.limiter("logins", rate=9, per=DAY) for client in clients]
        remaining = []
        for _ in range(3):
            remaining += [limiter.hit("anna").remaining for limiter in limiters]
            transfer(clients[0])
        assert remaining == list(range(8, -1, -1))
        assert not any(limiter.hit("anna") for limiter in limiters)
        assert cluster.leader().status()["store"]["version"] == 7
        for client in clients:
            client.close()


def test_bucket_is_neither_forgotten_nor_stopped_by_a_restart(tmp_path):
    def allowed_hits():
        with quorate.Node("a", data_dir=tmp_path) as node, node.client() as client:
            limiter = client.limiter("logins", rate=2, per=3600, burst=10, timeout=60)
            allowed = sum(bool(limiter.hit("anna")) for _ in range(11))
            until(lambda: checkpoints(tmp_path))
            return allowed

    assert (allowed_hits(), allowed_hits()) == (10, 0)
    add_an_hour(tmp_path)
    assert allowed_hits() == 2


def test_grant_needs_the_right_to_write_its_limiter_and_cache(tmp_path):
    quorate_secret("new", tmp_path / "cluster")
    rights = ["--write", "shop/", "--read", "billing/"]
    quorate_secret("grant", "shop", "--secret", tmp_path / "cluster", *rights, "-o", tmp_path / "shop")
    with (
        Cluster(1, secret=tmp_path / "cluster") as cluster,
        quorate.connect(f"quorate://{cluster.leader().address}", secret=tmp_path / "shop", timeout=60) as client,
    ):
        shop, billing = client.namespace("shop/"), client.namespace("billing/")
        assert shop.limiter("api", rate=5).hit("anna")
        shop.cache("users", str).invalidate(7)
        with pytest.raises(AccessDenied, match=r"billing/\.quorate/limiter/api/buckets"):
            billing.limiter("api", rate=5, when_cut_off="allow").hit("anna")
        users = billing.cache("users", lambda key: object())
        assert users.get(7) is not users.get(7)
        with pytest.raises(AccessDenied):
            users.invalidate(7)
