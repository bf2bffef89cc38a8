"""How a node that joins learns the id of its cluster: it asks the running members whose addresses it was given.

It sends the hello of a client (docs/internals/formats.md), before the node's own loop runs.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from quorate._process.inherited import suppress_sigpipe
from quorate.engine.addresses import Address
from quorate.errors import AccessDenied, ConfigError, QuorateError
from quorate.storage._storage import checksum

if TYPE_CHECKING:
    from quorate.engine._engine import Channel, Secret

__all__ = ["BULLETIN_LABEL", "TurnedAway", "Welcome", "exchange", "learn", "send_request"]

KIND_CLIENT: Final = 3
KIND_WELCOME: Final = 4
KIND_ASK: Final = 5
KIND_ANSWER: Final = 6
KIND_REFUSAL: Final = 10
OUTCOME_DONE: Final = 1
OUTCOME_DENIED: Final = 20
LABEL: Final = "joining"
BULLETIN_LABEL: Final = "bulletin"
"""A node that refuses clients still welcomes a connection with this label."""
ANSWER_HEAD: Final = struct.Struct("<QBQQQ")
"""The header of an answer: request id, outcome, index, term and leader."""
REFUSED_FOR_NOW: Final = 3
REFUSED_SECRET: Final = 7
VERSION: Final = 1
HEADER: Final = 24
ANSWER_MAX: Final = 1 << 20
ASK_SECONDS: Final = 2.0
"""Timeout for one member; then the next one is asked."""


class TurnedAway(ConfigError):
    """A node takes no clients now, because it waits for a cluster or has too many."""

    reason = ""


@dataclass(frozen=True)
class Welcome:
    """The answer of a member: the id of the cluster, and (id, name, address, is voter) of each member."""

    cluster: bytes
    node: int
    leader: int
    members: tuple[tuple[int, str, str, bool], ...]
    applied: int = 0
    fingerprint: int = 0

    @classmethod
    def decode(cls, data: bytes, fingerprint: int = 0) -> Welcome:
        """Decode the payload of a welcome. Raises ConfigError if it is malformed."""
        try:
            version, cluster, node, leader, _, applied, count = struct.unpack_from("<B16sQQQQH", data)
            at = struct.calcsize("<B16sQQQQH")
            members = []
            for _ in range(count):
                (id,) = struct.unpack_from("<Q", data, at)
                name = data[at + 9 : at + 9 + data[at + 8]]
                at += 9 + len(name)
                address = data[at + 1 : at + 1 + data[at]]
                at += 1 + len(address)
                members.append(
                    (id, name.decode(errors="replace"), address.decode(errors="replace"), bool(data[at] & 1))
                )
                at += 1
        except struct.error, IndexError:
            raise ConfigError("peer is not a Quorate node") from None
        if version != VERSION:
            raise ConfigError(
                f"the node speaks version {version} of the protocol, but this one speaks version "
                f"{VERSION}; upgrade the older one"
            )
        return cls(cluster, node, leader, tuple(members), applied, fingerprint)


def _frame(kind: int, payload: bytes) -> bytes:
    front = b"QRT\x01" + bytes([kind, 0, 0, 0]) + struct.pack("<I", len(payload))
    back = bytes(8) + payload
    return front + struct.pack("<I", checksum(front + back)) + back


class _Plain:
    """A connection without encryption, with the methods of :class:`~quorate.engine._engine.Channel`."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection

    def send(self, data: bytes, deadline: float) -> None:
        self._connection.settimeout(max(deadline - time.monotonic(), 0.001))
        self._connection.sendall(data)

    def receive(self, size: int, deadline: float) -> bytes:
        self._connection.settimeout(max(deadline - time.monotonic(), 0.001))
        return self._connection.recv(size)


def _channel(connection: socket.socket, secret: Secret | None) -> Channel | _Plain:
    if secret is None:
        return _Plain(connection)
    from quorate.engine._engine import Channel

    return Channel(secret, connection)


def _receive(connection: Channel | _Plain, count: int, deadline: float) -> bytes:
    data = b""
    while len(data) < count:
        part = connection.receive(count - len(data), deadline)
        if not part:
            raise ConfigError("the node closed the connection")
        data += part
    return data


def _read(connection: Channel | _Plain, deadline: float) -> tuple[int, int, bytes]:
    """Return the kind, the group and the payload of the next frame."""
    head = _receive(connection, HEADER, deadline)
    if head[:3] != b"QRT":
        raise ConfigError("peer is not a Quorate node")
    kind = head[4]
    length, crc = struct.unpack_from("<II", head, 8)
    if length > ANSWER_MAX:
        raise ConfigError("peer is not a Quorate node")
    payload = _receive(connection, length, deadline)
    if checksum(head[:12] + head[16:] + payload) != crc:
        raise ConfigError("damaged answer")
    return kind, int.from_bytes(head[16:], "little"), payload


def ask_one(address: Address, secret: Secret | None = None, seconds: float = ASK_SECONDS) -> Welcome:
    """Return the welcome of a node. Raises ConfigError, AccessDenied or OSError."""
    with _connect(address, secret, seconds) as (_, welcome):
        return welcome


def send_request(
    address: Address, secret: Secret | None, request: int, body: bytes, seconds: float
) -> tuple[Welcome, bytes]:
    """Return the welcome of a node, and the result of one request. Raises the errors of :func:`ask_one`."""
    welcome, result = exchange(address, secret, request, body, seconds, LABEL)
    if result is None:
        raise ConfigError("the node refused the request")
    return welcome, result


def exchange(
    address: Address, secret: Secret | None, request: int, body: bytes, seconds: float, label: str
) -> tuple[Welcome, bytes | None]:
    """Like :func:`send_request`, but with a label in the hello, and with None as the result of a failed request."""
    deadline = time.monotonic() + seconds
    with _connect(address, secret, seconds, label) as (channel, welcome):
        channel.send(_frame(KIND_ASK, struct.pack("<QIB", 1, int(seconds * 1000), request) + body), deadline)
        kind, _, payload = _read(channel, deadline)
        while kind != KIND_ANSWER:
            kind, _, payload = _read(channel, deadline)
    outcome = ANSWER_HEAD.unpack_from(payload)[1] if len(payload) >= ANSWER_HEAD.size else None
    if outcome == OUTCOME_DENIED:
        raise AccessDenied("the grant does not allow this request; use the cluster's secret, or a grant for operators")
    return welcome, payload[ANSWER_HEAD.size :] if outcome == OUTCOME_DONE else None


@contextlib.contextmanager
def _connect(
    address: Address, secret: Secret | None, seconds: float, label: str = LABEL
) -> Iterator[tuple[Channel | _Plain, Welcome]]:
    deadline = time.monotonic() + seconds
    if address.path is not None:
        opened = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    else:
        opened = socket.create_connection((address.host, address.port), timeout=seconds)
    with suppress_sigpipe(), opened as connection:
        if address.path is not None:
            connection.settimeout(seconds)
            connection.connect(address.path)
        else:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # a handshake is several small messages
        hello = (
            bytes([VERSION]) + bytes(16) + secrets.token_bytes(16) + bytes(12) + bytes([len(label)]) + label.encode()
        )
        channel = _channel(connection, secret)
        channel.send(_frame(KIND_CLIENT, hello), deadline)
        kind, fingerprint, payload = _read(channel, deadline)
        if kind == KIND_REFUSAL and len(payload) >= 2:
            reason = payload[2 : 2 + payload[1]].decode(errors="replace")
            if payload[0] == REFUSED_FOR_NOW:
                refusal = TurnedAway(f"the node refused the connection: {reason}")
                refusal.reason = reason
                raise refusal
            kind_of_error = AccessDenied if payload[0] == REFUSED_SECRET else ConfigError
            raise kind_of_error(f"the node refused the connection: {reason}")
        if kind != KIND_WELCOME:
            raise ConfigError("peer is not a Quorate node")
        yield channel, Welcome.decode(payload, fingerprint)


def learn(addresses: Sequence[Address], timeout: float = 10.0, *, secret: Secret | None = None) -> Welcome:
    """Ask one address after the other until a member answers.

    Raises ConfigError after ``timeout`` seconds, with the answer of each address. If no member answers and one refuses
    the secret, it raises at once, because waiting does not help.
    """
    deadline = time.monotonic() + timeout
    while True:
        answers = []
        is_denied = False
        for address in addresses:
            try:
                return ask_one(address, secret, min(ASK_SECONDS, max(deadline - time.monotonic(), 0.1)))
            except (OSError, QuorateError) as error:
                answers.append(f"{address}: {error}")
                is_denied = is_denied or isinstance(error, AccessDenied)
        if is_denied:
            raise ConfigError(
                f"cannot join the cluster: {'; '.join(answers)}; start this node with the secret that the members use: "
                "--secret FILE (secret=)"
            )
        if time.monotonic() + 0.1 >= deadline:
            raise ConfigError(
                f"cannot join the cluster: none of its members answered ({'; '.join(answers)}); start one, or "
                "correct join="
            ) from None
        time.sleep(0.1)
