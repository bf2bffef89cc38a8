"""Directories, secrets and sockets stay the same after a change of the working directory, and after a deployment."""

import multiprocessing
import os
import shutil
import socket
from pathlib import Path

import pytest
from click.testing import CliRunner

import quorate
from backends.servers import Tls
from node.test_lost_files import COMPACTING, PATIENCE, assert_no_alarm, sole, write
from polling import until
from quorate._paths import PinnedFile
from quorate.cli import main
from quorate.postgres.url import parse_url
from quorate.storage import DataDirectory
from quorate.storage.offline import check_directory
from quorate.testing import ProcessCluster


@pytest.fixture
def root(tmp_path_factory, monkeypatch):
    """A deployment, whose path is short enough for sockets. The working directory is the release `old`."""
    root = tmp_path_factory.mktemp("site")
    for name in "shared", "old", "new":
        (root / name).mkdir()
    (root / "old/data").symlink_to("../shared")
    (root / "current").symlink_to("old")
    monkeypatch.chdir(root / "old")
    return root


def leave(root):
    os.chdir(root / "new")


def prune(root):
    shutil.rmtree(root / "old")


def relink(root):
    for link in root / "current", root / "old/data":
        link.unlink()
        link.symlink_to(root / "new")


each_change = pytest.mark.parametrize("change", [leave, prune, relink])


def next_token(node):
    node.wait_ready(PATIENCE)
    with node.client() as client, client.lock("lock", timeout=PATIENCE) as lock:
        return lock.token


def create_secret(root):
    assert CliRunner().invoke(main, ["secret", "new", "../key"]).exit_code == 0
    Path("key").symlink_to("../key")


@each_change
@pytest.mark.parametrize("shared", [False, True])
def test_restarted_node_repeats_no_token(root, change, shared):
    with quorate.Node("a", data_dir="data", shared=shared) as node:
        token = next_token(node)
    change(root)
    with node:
        assert next_token(node) > token
    assert not os.listdir(root / "new")


@pytest.mark.parametrize("change", [prune, relink])
@pytest.mark.parametrize("path", ["data", "../current/data"])
def test_running_node_outlasts_a_deployment(root, change, path):
    with sole(path, COMPACTING) as node:
        change(root)
        write(node, 20)
        until(lambda: node.status()["snapshot"]["made"])
        assert_no_alarm(node, root / "shared")
    assert check_directory(root / "shared").problems == []
    assert not os.listdir(root / "new")


@each_change
def test_shared_node_is_taken_over_with_its_directory_and_secret(root, change):
    create_secret(root)
    first, second = (quorate.Node("a", data_dir="data", shared=True, secret="key") for _ in range(2))
    with first, second, quorate.connect("unix:data/socket?secret=key", timeout=PATIENCE) as client:
        client.put("key", b"value")
        change(root)
        first.stop()
        assert client.get("key").value == b"value"
        assert next_token(second)
    assert not os.listdir(root / "new")


def test_restarted_node_keeps_its_socket_and_the_secret_of_the_environment(root, monkeypatch):
    create_secret(root)
    monkeypatch.setenv("QUORATE_SECRET", "key")
    node = quorate.Node("a", data_dir="data", listen="unix:socket")
    with node, quorate.connect(node.address, timeout=PATIENCE) as client:
        client.put("key", b"value")
        node.stop()
        leave(root)
        node.start()
        assert client.get("key").value == b"value"
    assert not os.listdir(root / "new")


def test_secret_is_reloaded_after_its_link_was_pruned(root):
    create_secret(root)
    with quorate.Node("a", data_dir="data", listen="127.0.0.1:0", secret="key") as node:
        (root / "key").unlink()
        prune(root)
        leave(root)
        create_secret(root)
        assert node.reload_secret()


def test_first_start_chooses_the_directory(root):
    node = quorate.Node("a", data_dir="data")
    leave(root)
    with node:
        assert (root / "new/data/IDENTITY").exists()


def test_stopped_node_follows_its_link_to_the_moved_directory(root):
    with quorate.Node("a", data_dir="data") as node:
        token = next_token(node)
    (root / "shared").rename(root / "new")
    relink(root)
    with node:
        assert next_token(node) > token


def test_target_of_a_dangling_link_is_not_created(root):
    (root / "shared").rmdir()
    with pytest.raises(FileExistsError):
        quorate.Node("a", data_dir="data").start()
    assert not (root / "shared").exists()


def test_link_still_shortens_the_path_of_a_shared_socket(root):
    (target := root / ("long" * 30)).mkdir()
    Path("short").symlink_to(target)
    with quorate.Node("a", data_dir="short", shared=True) as node:
        (target / "socket").unlink()
        assert next_token(node)


def test_pinned_file_follows_a_renewed_link(root):
    for name in "shared", "new":
        (root / name / "key").write_bytes(name.encode())
    file = PinnedFile("data/key")
    relink(root)
    assert Path(file).read_bytes() == b"new"


def test_certificate_of_a_database_gets_an_absolute_path(root):
    Path("ca.pem").touch()
    assert parse_url("postgresql://db/shop?sslrootcert=ca.pem").files == {"sslrootcert": str(root / "old/ca.pem")}


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.parametrize("scheme", ["etcd", "consul"])
def test_forked_child_finds_the_certificate_of_a_service(root, scheme):
    def read():
        with pytest.raises((quorate.NotHappened, quorate.RequestTimeout)):  # a missing file raises ConfigError
            client.get("key", timeout=0.1)

    shutil.copy(Tls(root / "shared").authority, "ca.pem")
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        with quorate.connect(f"{scheme}://127.0.0.1:{closed_port.getsockname()[1]}?ca=ca.pem") as client:
            leave(root)
            child = multiprocessing.get_context("fork").Process(target=read)
            child.start()
            child.join()
            assert child.exitcode == 0


def test_process_cluster_restarts_a_node_in_its_directory(root):
    with ProcessCluster(1, directory="data") as cluster, quorate.connect(cluster.url, timeout=PATIENCE) as client:
        client.put("key", b"value")
        leave(root)
        cluster.kill("a")
        cluster.restart("a")
        assert not os.listdir(root / "new")
        assert client.get("key").value == b"value"


def test_emptied_directory_stays_locked(root):
    with DataDirectory("data", node=1):
        for file in Path("data").iterdir():
            file.rename(root / "new" / file.name)
        with pytest.raises(quorate.ConfigError, match="already open"):
            DataDirectory(root / "shared", node=1)
