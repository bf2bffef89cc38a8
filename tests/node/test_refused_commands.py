"""Commands that would harm every node once committed are refused before they are proposed."""

from __future__ import annotations

import struct

import pytest

from node.client_wire import DONE, MALFORMED, WireClient
from node.clusters import Cluster, until
from quorate.engine.messages import Kind
from quorate.errors import InvalidArgument
from quorate.store import commands
from quorate.store.views import Result, Status

PATIENCE = 20.0
HEAD = struct.Struct("<BBHIQQ")
PUT = 1

HARMFUL = {
    "a command of a newer version": HEAD.pack(2, PUT, 0, 0, 0, 0) + b"\1\0k\0\0\0\0",
    "an unknown store version": commands.set_version(9),
    "an expiry that the leader has not decided": commands.expire_keys([(1, 1)]),
    "a time after the year 9999": commands.session_open(b"n" * 16, 5000, now_ms=(1 << 64) - 1),
}


@pytest.mark.parametrize("command", HARMFUL.values(), ids=HARMFUL)
def test_harmful_command_of_a_client_is_refused(command: bytes) -> None:
    with Cluster(1) as cluster:
        node = cluster.leader()
        before = node.status()["last_index"]
        with WireClient(node) as client:
            assert client.answer(client.ask(Kind.PROPOSE, command)).outcome == MALFORMED
        with pytest.raises(InvalidArgument, match="invalid command: "):
            node.ask(Kind.PROPOSE, command)
        assert node.status()["last_index"] == before


def test_member_name_that_is_not_utf8_is_refused() -> None:
    """A name that is not UTF-8 would stop every node that shows it."""
    with Cluster(1) as cluster:
        node = cluster.leader()
        body = struct.pack("<BHBQ", 0, 1, 1, 7) + b"\x03b\xff\xfe" + b"\x0e127.0.0.1:9999"
        with WireClient(node) as client:
            answer = client.answer(client.ask(Kind.CHANGE, body))
            assert (answer.outcome, b"UTF-8" in answer.result) == (MALFORMED, True)
            done = client.answer(client.ask(Kind.PROPOSE, commands.put("k", "v")))
        assert (done.outcome, Result.decode(done.result).status) == (DONE, Status.OK)
        assert len(until(lambda: node.members())) == 1
