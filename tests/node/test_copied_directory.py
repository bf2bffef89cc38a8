"""A copy of a running member's data directory never acts in that member's cluster."""

import os
import shutil

import pytest

import quorate
from polling import until
from quorate.engine.addresses import parse_address
from quorate.errors import ConfigError
from quorate.node.cluster.joining import send_request
from quorate.node.cluster.membership import OWN_VIEW, REQUEST_MEMBERS, Membership
from quorate.testing import ProcessCluster
from quorate.testing.processes import reserve_port

PATIENCE = 60.0


@pytest.fixture(autouse=True)
def _wait_for_the_original(monkeypatch):
    """An original that answers too late counts as gone."""
    monkeypatch.setattr("quorate.node.cluster.copies.ASK_SECONDS", PATIENCE)


def copy_directory(cluster, folder):
    def has_recorded_itself():
        result = send_request(parse_address(cluster.members["a"]), None, REQUEST_MEMBERS, OWN_VIEW, PATIENCE)[1]
        return Membership.decode(result).find("a").incarnation

    until(has_recorded_itself)
    cluster.client().put("where", b"original", timeout=PATIENCE)
    cluster.wait_ready(PATIENCE)
    cluster.pause("a")
    os.waitpid(cluster.pid("a"), os.WUNTRACED)  # until all its threads have stopped
    shutil.copytree(folder / "original" / "a", folder / "copy")
    cluster.resume("a")
    return folder / "copy"


@pytest.fixture
def address():
    with reserve_port() as reserved:
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


def test_copy_of_a_member_starts_only_after_that_member_has_stopped(tmp_path, address):
    with ProcessCluster(directory=tmp_path / "original") as cluster:
        copy = copy_directory(cluster, tmp_path)
        for members in (cluster.members, cluster.members | {"a": address}, {"a": address}):
            node = quorate.Node("a", members=members, listen=address, data_dir=copy)
            with pytest.raises(ConfigError, match=r"a copy of that of the member a.*quorate recover"), node:
                pass
        cluster.kill("a")
        with node:
            assert node.running


def test_copy_of_the_only_member_does_not_name_the_original_to_its_clients(tmp_path, address):
    with ProcessCluster(1, directory=tmp_path / "original") as cluster:
        node = quorate.Node("a", members={"a": address}, data_dir=copy_directory(cluster, tmp_path))
        with node, quorate.connect(f"quorate://{address}", timeout=PATIENCE) as client:
            client.put("where", b"copy")
            node.stop()
            with pytest.raises(quorate.QuorateError):
                client.get("where", timeout=1)
        assert cluster.client().get("where", timeout=PATIENCE).value == b"original"


def test_member_moves_although_a_namesake_has_its_former_address(tmp_path, address):
    with ProcessCluster(2, directory=tmp_path / "original") as cluster:
        copy = copy_directory(cluster, tmp_path)
        for name in cluster.names:
            cluster.kill(name)
            shutil.rmtree(tmp_path / "original" / name)
        for name in cluster.names:
            cluster.restart(name)
        cluster.wait_ready(PATIENCE)
        with quorate.Node("a", members=cluster.members | {"a": address}, data_dir=copy) as node:
            assert node.running
