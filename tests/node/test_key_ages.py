"""A key's time to live goes on over elections and restarts."""

import shutil
import struct
import time

import quorate
from node.clusters import Cluster, transfer
from node.test_key_ttl import connect, followers
from polling import until
from quorate.ring._hash import crc32c

HOUR = 3600
HEADERS = 33  # of a note, and of the ages in it


def checkpoints(folder):
    """Return the revisions in a node's note, with their ages in milliseconds."""
    note = folder / "AGES"
    return list(struct.iter_unpack("<QQ", note.read_bytes()[HEADERS:])) if note.exists() else []


def add_an_hour(folder):
    """Change the note of a stopped node, as if it had run for an hour longer."""
    body = (folder / "AGES").read_bytes()[4:HEADERS]
    body += b"".join(struct.pack("<QQ", revision, age + HOUR * 1000) for revision, age in checkpoints(folder))
    (folder / "AGES").write_bytes(struct.pack("<I", crc32c(body)) + body)


def survivors(client):
    """Return the keys that are left when the leader has deleted those that are due."""
    client.put("probe", b"", ttl=0.001)
    until(lambda: client.get("probe") is None)
    return [row.key for row in client.range()]


def test_key_expires_although_no_leader_lasts_for_its_ttl():
    with Cluster() as cluster, connect(cluster.leader()) as client:
        sent_at = time.monotonic()
        client.put("k", b"", ttl=1)

        def is_gone_after_a_transfer():
            transfer(client)
            return client.get("k") is None

        until(is_gone_after_a_transfer)
        assert time.monotonic() - sent_at >= 1


def test_key_expires_although_no_run_lasts_for_its_ttl(tmp_path):
    with quorate.Node("a", data_dir=tmp_path) as node:
        sent_at = time.monotonic()
        node.client().put("k", b"", ttl=0.5)

    def is_gone_after_a_restart():
        with quorate.Node("a", data_dir=tmp_path) as node:
            return not survivors(node.client())

    until(is_gone_after_a_restart)
    assert time.monotonic() - sent_at >= 0.5


def test_idle_node_saves_the_ages_for_a_crash(tmp_path):
    with quorate.Node("a", data_dir=tmp_path) as node:
        node.client().put("k", b"", ttl=HOUR)
        until(lambda: any(age >= 400 for _, age in checkpoints(tmp_path)))


def test_members_learn_of_the_time_that_they_have_missed(tmp_path):
    with Cluster(3, tmp_path) as cluster, connect(cluster.leader()) as client:
        witness, successor = followers(cluster)
        client.put("long", b"", ttl=2 * HOUR)
        client.put("due", b"", ttl=HOUR)
        until(lambda: witness.reader.get("due"))
        witness.stop()
        add_an_hour(tmp_path / witness.name)
        client.put("young", b"", ttl=HOUR)
        witness.start()

        def is_gone_in_a_new_term():
            leader = next(node for node in followers(cluster) if node is not witness)
            transfer(client, leader.name)
            return b"due" not in survivors(client)

        until(is_gone_in_a_new_term)
        assert survivors(client) == [b"long", b"young"]
        successor.stop()
        (tmp_path / successor.name / "AGES").unlink()
        transfer(client, witness.name)
        successor.start()
        until(lambda: any(age >= HOUR * 1000 for _, age in checkpoints(tmp_path / successor.name)))


def test_ages_of_another_history_expire_nothing(tmp_path):
    """Two copies of a disk use the same revisions and terms for different writes."""
    original, copy = tmp_path / "original", tmp_path / "copy"
    with quorate.Node("a", data_dir=original) as node:
        survivors(node.client())
    shutil.copytree(original, copy)
    for folder, writes in ((original, 0), (copy, 10)):
        with quorate.Node("a", data_dir=folder) as node:
            node.client().put("k", b"", ttl=HOUR)
            for _ in range(writes):
                node.client().delete("missing")
    add_an_hour(original)
    shutil.copy(original / "AGES", copy)
    for folder, expected in ((original, []), (copy, [b"k"])):
        with quorate.Node("a", data_dir=folder) as node:
            assert survivors(node.client()) == expected
