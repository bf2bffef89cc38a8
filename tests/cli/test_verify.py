"""`quorate status --verify` finds members whose states differ, and no others."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace

import pytest

import quorate
from cli.running import PATIENCE, invoke, until
from cli.test_online_backup import VALUES, filled
from node.client_wire import DONE, OVERLOADED, WireClient
from node.clusters import PATIENT, TIGHT, Cluster
from node.secret_files import quorate_secret
from quorate.cli.commands.status import query_members
from quorate.cli.data import digests
from quorate.client._client import NativeClient
from quorate.engine.messages import DigestState, Kind, decode_digest, digest_query
from quorate.storage import DataDirectory, Snapshots
from quorate.store import commands
from quorate.store.views import Result

COMPACTING = replace(PATIENT, snapshot_log_bytes=100_000, compaction_tail=0)


def verify(node, tmp_path, timeout=PATIENCE):
    """Return the exit code, the verdict, and the result of each member."""
    url = f"--url=quorate://{node.address}"
    shown = invoke("status", "--verify", "--json", url, f"--timeout={timeout}", cwd=tmp_path)
    report = json.loads(shown.stdout)["verify"]
    return shown.exit_code, report["verdict"], {member["name"]: member["result"] for member in report["members"]}


def test_members_agree_while_idle_and_under_load_also_after_a_snapshot(tmp_path):
    same = "same", dict.fromkeys("abc", "same")
    is_over = threading.Event()
    with Cluster(3, tmp_path, config=COMPACTING) as cluster, ThreadPoolExecutor(1) as pool:
        leader = cluster.leader()
        follower = next(node for node in cluster.running if node is not leader)
        assert verify(leader, tmp_path) == (0, *same)

        def load():
            with quorate.connect(f"quorate://{leader.address}", timeout=PATIENCE) as client:
                while not is_over.is_set():
                    with client.lock("lock"):
                        client.put_many({f"key/{number}": bytes(100) for number in range(200)})

        follower.stop()
        writing = pool.submit(load)
        try:
            until(lambda: leader.status()["snapshot"]["made"] > 1)
            follower.start()
            until(lambda: follower.status()["snapshot"]["installed"])
            for _ in range(5):
                assert verify(leader, tmp_path)[1:] == same
        finally:
            is_over.set()
        writing.result()


def test_digest_begins_again_at_full_speed_when_a_memory_limit_ends_it(monkeypatch):
    pauses = []

    def pause(*_):
        """Outlast the timeout, and replace the whole store. So only a digest without pauses can end."""
        pauses.append(PATIENCE)
        client.put_many(dict.fromkeys(VALUES, bytes(50_000)))

    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + sum(pauses), sleep=time.sleep)
    monkeypatch.setattr(digests, "time", clock)
    monkeypatch.setattr(digests.Pace, "wait", pause)
    with Cluster(1, memory=TIGHT) as cluster, quorate.connect(url := filled(cluster), timeout=PATIENCE) as client:
        before = cluster.leader().status()["revision"]
        report = digests.verify(query_members(url, PATIENCE), None, PATIENCE)
    assert report["verdict"] == "same"
    assert report["index"] > before


def test_one_changed_byte_is_found(tmp_path):
    with Cluster(3, tmp_path, config=COMPACTING) as cluster:
        cluster.leader().execute(commands.put("key", bytes(600_000) + b"original"), timeout=PATIENCE)
        node = cluster.nodes["c"]
        until(lambda: node.status()["snapshot"]["index"])
        node.stop()
        with DataDirectory(tmp_path / "c") as directory, Snapshots(directory).open() as reader:
            fields = "term", "index", "configuration", "configuration_index", "id", "content_format"
            writer = Snapshots(directory).create(**{field: getattr(reader.meta, field) for field in fields})
            writer.write(b"".join(reader.chunks()).replace(b"original", b"Original"))
            writer.finish()
        node.start()
        assert verify(cluster.leader(), tmp_path) == (3, "different", {"a": "same", "b": "same", "c": "different"})
        shown = invoke("status", "--verify", f"--url=quorate://{node.address}", cwd=tmp_path)
        assert "the members differ at revision" in shown.output
        cluster.nodes["a"].stop()
        without_majority = {"a": "no_answer", "b": "different", "c": "different"}
        assert verify(cluster.leader(), tmp_path, timeout=1) == (3, "different", without_majority)
        shown = invoke("status", "--verify", "--timeout=2", f"--url=quorate://{node.address}", cwd=tmp_path)
        assert "keep all directories" in shown.output


@pytest.mark.slow
def test_members_that_are_behind_or_ahead_are_not_compared(tmp_path):
    with Cluster(3, tmp_path) as cluster, Cluster(1) as other:
        leader = cluster.leader()
        behind = next(node for node in cluster.running if node is not leader)
        (tmp_path / behind.name / "IDENTITY").unlink()
        until(lambda: behind.status()["disk"]["lost"])
        for _ in range(10):
            leader.execute(commands.put("key", "value"), timeout=PATIENCE)
        expected = dict.fromkeys("abc", "same") | {behind.name: "behind"}
        assert verify(leader, tmp_path, timeout=1) == (1, "incomplete", expected)

        statuses = [query_members(f"quorate://{node.address}", PATIENCE)[0] for node in (other.leader(), leader)]
        statuses[1]["role"] = "follower"  # of a leader with a shorter history
        report = digests.verify(statuses, None, PATIENCE)
        assert [member["result"] for member in report["members"]] == ["alone", "ahead"]


def test_digests_in_the_middle_of_a_batch_leave_its_results_intact():
    def poll(client, index):
        return decode_digest(client.ask(Kind.QUERY, digest_query(index), PATIENCE).wait()[1])

    with Cluster(1) as cluster, ExitStack() as stack:
        node = cluster.leader()
        start = node.barrier()
        wanted = [(stack.enter_context(NativeClient([node.address])), start + more) for more in (500, 500, 501)]
        assert {poll(*request)[0] for request in wanted} == {DigestState.WAITING}
        replies = [node.propose(commands.increment("count"), timeout=PATIENCE) for _ in range(1000)]
        assert [Result.decode(reply.wait()[1]).number for reply in replies] == list(range(1, 1001))
        first, second, later = (poll(*request) for request in wanted)
        assert first[0] is later[0] is DigestState.COMPLETE
        assert first == second != later
        assert poll(wanted[0][0], start)[0] is DigestState.MISSED


def test_digests_are_limited_and_end_with_their_connections(tmp_path):
    with Cluster(1) as cluster, ExitStack() as stack:
        node = cluster.leader()
        query = digest_query(node.execute(commands.put("key", bytes(600_000))).revision)
        clients = [stack.enter_context(WireClient(node)) for _ in range(5)]
        assert [client.answer(client.ask(Kind.QUERY, query)).outcome for client in clients] == [DONE] * 4 + [OVERLOADED]
        assert verify(node, tmp_path) == (1, "incomplete", {"a": "busy"})
        clients[0].socket.close()
        until(lambda: verify(node, tmp_path) == (0, "same", {"a": "same"}))


def test_only_an_operator_can_verify(tmp_path):
    key = tmp_path / "key"
    quorate_secret("new", key)
    quorate_secret("grant", "writer", "--secret", key, "--write", "", "-o", tmp_path / "writer")
    quorate_secret("grant", "admin", "--secret", key, "--operator", "-o", tmp_path / "admin")
    with Cluster(1, secret=key) as cluster:
        command = "status", "--verify", f"--url=quorate://{cluster.leader().address}"
        denied = invoke(*command, cwd=tmp_path, QUORATE_SECRET="writer")
        assert (denied.exit_code, "--operator" in denied.output) == (1, True)
        assert invoke(*command, cwd=tmp_path, QUORATE_SECRET="admin").exit_code == 0


@pytest.mark.parametrize(
    ("option", "message"), [("--prometheus", "omit --prometheus"), ("--url=etcd://127.0.0.1:1", "Quorate's nodes")]
)
def test_mistakes_are_explained(tmp_path, option, message):
    assert message in invoke("status", "--verify", option, cwd=tmp_path).output
