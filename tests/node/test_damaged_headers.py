"""A member notices a damaged header before its payload."""

from __future__ import annotations

import contextlib
import struct

import pytest

from node.client_wire import FRAME_HEADER, checksum
from node.clusters import PATIENT, free_sockets, members_of, until
from node.fake_member import FakeMember
from quorate.node.node import NativeNode


class Member(FakeMember):
    """Remembers the headers of the node's frames."""

    def next_header(self):
        while len(self._data) < FRAME_HEADER:
            self._data += self._from_node.recv(1 << 16) or pytest.fail("the node ended its connection")
        header = self._data[:FRAME_HEADER]
        self.follow_once()
        return header


def with_check(frame):
    front = frame[:5] + b"\1"
    return front + struct.pack("<H", checksum(front + frame[8:FRAME_HEADER]) & 0xFFFF) + frame[8:]


@contextlib.contextmanager
def node_and_member():
    own, other = free_sockets(2)
    members = members_of(f"127.0.0.1:{listener.getsockname()[1]}" for listener in (own, other))
    node = NativeNode("a", 1, members, listen=own, config=PATIENT, durability="memory")
    with node, Member(node, 2, other) as member:
        yield node, member


def test_headers_have_a_check():
    with node_and_member() as (_, member):
        member.connect()
        member.accept()
        kinds = set()
        while len(kinds) < 2:  # a message of Raft, and a request
            header = member.next_header()
            kinds.add(header[4])
            assert header == with_check(header)


def test_damaged_length_ends_the_connection_without_a_wait_for_the_payload():
    with node_and_member() as (node, member):
        whole = with_check(member.message("HeartbeatResponse", term=0))
        connection = member.connect(whole, whole[:9] + b"\x40" + whole[10:])
        while connection.recv(1 << 16):  # the node's hello; its limit for a payload is longer than that of this socket
            pass
        until(lambda: node.status()["connections"]["damaged"] == 1)
        assert node.status()["connections"]["received"] == 1
