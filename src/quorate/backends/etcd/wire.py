"""Connections to members of etcd: the messages of its gRPC interface, and its errors.

This file handles the protocol, but not sessions or commands. It defines the messages itself, because generated files
depend on the version of protobuf, and conflict with those of other etcd clients in the same process.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Any, Final, final

from quorate.backends.etcd import http2
from quorate.backends.etcd.http2 import Status
from quorate.backends.etcd.lease_ids import is_successor, session_of
from quorate.backends.reply import Reply
from quorate.backends.service import KeyRow, NoSpace
from quorate.engine.addresses import join_address
from quorate.errors import (
    AccessDenied,
    ConfigError,
    ConnectionLost,
    LimitExceeded,
    NoQuorum,
    Overloaded,
    QuorateError,
    Rejected,
    SessionLost,
)

try:
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
except ImportError as error:
    raise ConfigError("etcd needs the packages hpack and protobuf: pip install hpack protobuf") from error

__all__ = [
    "CREATE", "DELETED", "LEASE", "MOD", "PROXY_ADVICE", "MemberConnection", "message", "range_request", "row_of",
]  # fmt: skip

# The messages and fields of etcd's rpc.proto and kv.proto that this package uses.

MESSAGES: Final = """
ResponseHeader member_id=2:uint64 revision=3:int64 raft_term=4:uint64
KeyValue key=1:bytes create_revision=2:int64 mod_revision=3:int64 version=4:int64 value=5:bytes lease=6:int64
RangeRequest key=1:bytes range_end=2:bytes limit=3:int64 revision=4:int64 serializable=7:bool keys_only=8:bool count_only=9:bool min_mod_revision=10:int64
RangeResponse header=1:ResponseHeader kvs=2:KeyValue* more=3:bool count=4:int64
PutRequest key=1:bytes value=2:bytes lease=3:int64 prev_kv=4:bool ignore_value=5:bool
PutResponse prev_kv=2:KeyValue
DeleteRangeRequest key=1:bytes range_end=2:bytes
RequestOp request_range=1:RangeRequest request_put=2:PutRequest request_delete_range=3:DeleteRangeRequest request_txn=4:TxnRequest
ResponseOp response_range=1:RangeResponse response_put=2:PutResponse
Compare target=2:int32 key=3:bytes create_revision=5:int64 mod_revision=6:int64 lease=8:int64
TxnRequest compare=1:Compare* success=2:RequestOp* failure=3:RequestOp*
TxnResponse header=1:ResponseHeader succeeded=2:bool responses=3:ResponseOp*
WatchCreateRequest key=1:bytes range_end=2:bytes start_revision=3:int64 progress_notify=4:bool prev_kv=6:bool
WatchCancelRequest watch_id=1:int64
WatchProgressRequest
WatchRequest create_request=1:WatchCreateRequest cancel_request=2:WatchCancelRequest progress_request=3:WatchProgressRequest
Event type=1:int32 kv=2:KeyValue prev_kv=3:KeyValue
WatchResponse header=1:ResponseHeader watch_id=2:int64 created=3:bool canceled=4:bool compact_revision=5:int64 cancel_reason=6:string events=11:Event*
LeaseGrantRequest TTL=1:int64 ID=2:int64
LeaseGrantResponse ID=2:int64 TTL=3:int64
LeaseRevokeRequest ID=1:int64
LeaseRevokeResponse header=1:ResponseHeader
LeaseKeepAliveRequest ID=1:int64
LeaseKeepAliveResponse ID=2:int64 TTL=3:int64
LeaseTimeToLiveRequest ID=1:int64 keys=2:bool
LeaseTimeToLiveResponse grantedTTL=4:int64 keys=5:bytes*
StatusRequest
StatusResponse header=1:ResponseHeader version=2:string leader=4:uint64 dbSizeInUse=9:int64 isLearner=10:bool
AuthenticateRequest name=1:string password=2:string
AuthenticateResponse token=2:string
"""  # noqa: E501
PACKAGE: Final = "etcdserverpb"
CREATE: Final = 1
MOD: Final = 2
LEASE: Final = 4
"""Targets of a Compare."""
DELETED: Final = 1
"""The type of an Event."""


def _make_messages() -> dict[str, Any]:
    """Return the classes of the messages. They use a separate descriptor pool."""
    kinds = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="quorate/etcd.proto", package=PACKAGE, syntax="proto3")
    lines = [line.split() for line in MESSAGES.strip().splitlines()]
    for name, *fields in lines:
        described = file.message_type.add(name=name)
        for definition in fields:
            field, _, rest = definition.partition("=")
            number, _, kind = rest.partition(":")
            added = described.field.add(name=field, number=int(number))
            added.label = kinds.LABEL_REPEATED if kind.endswith("*") else kinds.LABEL_OPTIONAL
            if kind[0].isupper():
                added.type, added.type_name = kinds.TYPE_MESSAGE, f".{PACKAGE}.{kind.rstrip('*')}"
            else:
                added.type = getattr(kinds, f"TYPE_{kind.rstrip('*').upper()}")
    # The expected revision of a Compare may be 0. Fields of a `oneof` are sent even then.
    compare = next(described for described in file.message_type if described.name == "Compare")
    compare.oneof_decl.add(name="target_union")
    for target in compare.field:
        if target.name not in ("target", "key"):
            target.oneof_index = 0
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {
        name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"{PACKAGE}.{name}")) for name, *_ in lines
    }


message: Final = _make_messages()
"""The classes of the messages by name."""

METHODS: Final = {
    "KV/Range": "RangeResponse",
    "KV/Txn": "TxnResponse",
    "Lease/LeaseGrant": "LeaseGrantResponse",
    "Lease/LeaseRevoke": "LeaseRevokeResponse",
    "Lease/LeaseTimeToLive": "LeaseTimeToLiveResponse",
    "Maintenance/Status": "StatusResponse",
    "Auth/Authenticate": "AuthenticateResponse",
    "Watch/Watch": "WatchResponse",
}
"""The methods with the types of their answers."""
CLOSE_SECONDS: Final = 1.0


def row_of(kv: Any) -> KeyRow:
    """Convert a KeyValue. The stamp is its lease, if that differs from its session."""
    lease = kv.lease
    if is_successor(lease):
        return KeyRow(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, session_of(lease), lease)
    return KeyRow(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, lease)


def range_request(start: bytes, end: bytes, **options: Any) -> Any:
    """Return a request for start <= key < end. In etcd a zero byte means "no bound"."""
    return message["RangeRequest"](key=start or b"\0", range_end=end or b"\0", **options)


# Errors

UNSENT: Final = ("no leader", "raft proposal dropped")
"""Parts of etcd's messages for requests that it refused before it proposed them."""
DENIED: Final = ("invalid user ID or password", "user name is empty", "permission denied")
PROXY_ADVICE: Final = "`etcd grpc-proxy` does that to clients with a user; put the members' addresses in the URL"
"""The proxy renews leases without a token, and opens all watches with its first client's token. It hides refusals."""
PERMISSION_DENIED: Final = 7
UNAUTHENTICATED: Final = 16
REFUSALS: Final = (3, 9, 11, 12)  # INVALID_ARGUMENT, FAILED_PRECONDITION, OUT_OF_RANGE, UNIMPLEMENTED


def _error_of(status: Status) -> QuorateError:
    """Return the exception for a failed request. A proxy passes on the message of etcd, but not always its code."""
    details = status.details.removeprefix("etcdserver: ")
    quoted = f"etcd says: {details}"
    if status.unsent:
        return NoQuorum(details)
    if any(part in details for part in UNSENT):
        return NoQuorum(quoted)
    if "too many requests" in details:
        return Overloaded(quoted)
    if status.code == UNAUTHENTICATED or "auth store is old" in details or "invalid auth token" in details:
        return NoQuorum(f"{quoted}; the client logs in again")
    if status.code == PERMISSION_DENIED or any(part in details for part in DENIED):
        return AccessDenied(f"{quoted}; check the user and password of the URL, and the user's roles")
    if "lease not found" in details:
        return SessionLost("etcd has ended the session")
    if "too large" in details or "too many operations" in details or "larger than max" in details:
        return LimitExceeded(f"the request is too large for etcd: {details}; write less, or raise its limit")
    if "database space exceeded" in details:
        return NoSpace(f"{quoted}; compact and defragment it, and disarm its alarm")
    if status.code in REFUSALS or "mvcc: required revision" in details:
        return Rejected(quoted)
    return ConnectionLost(f"etcd did not answer: {details}")


# Connections


@final
class MemberConnection:
    """A connection to one member. Methods may be called from any thread."""

    def __init__(self, host: str, port: int, context: ssl.SSLContext | None, on_failure: Callable[[], None]) -> None:
        self.address: Final = join_address(host, port)
        self.version = ""
        self.has_user = False
        self.reports_progress = True  # whether the progress of watches may be requested
        self.why = ""  # the reason for which it failed, or empty
        self._on_failure = on_failure
        self._line = http2.Http2Connection(host, port, context, [(b"hasleader", b"true")], self.fail)

    def log_in(self, token: str) -> None:
        """Send a token with all later requests."""
        self._line.add_header(b"token", token.encode())
        self.has_user = True

    def soon(self, call: Callable[[], Any]) -> None:
        """Run a callback in the connection's thread, or in the current thread if the connection has ended."""
        self._line.soon(call)

    def ask(self, method: str, request: Any) -> Reply[Any]:
        """Send a request."""
        reply: Reply[Any] = Reply()
        answer: list[bytes] = []

        def end(status: Status | None) -> None:
            if status is None:
                reply.set(message[METHODS[method]].FromString(answer[0]))
                return
            error = _error_of(status)
            if isinstance(error, (ConnectionLost, NoQuorum)):
                self.fail(str(error))
            reply.fail(error)

        call = self._line.call(b"/etcdserverpb.%s" % method.encode(), answer.append, end)
        call.send(request.SerializeToString(), last=True)
        return reply

    def renew(self, lease: int) -> Reply[int]:
        """Renew a lease. Return its remaining seconds, which are not positive if it has ended.

        Each renewal has its own stream. While a stream is open, `etcd grpc-proxy` renews at its own pace, and its
        answer may stand for a renewal from before the request.
        """
        reply: Reply[int] = Reply()

        def handle_message(data: bytes) -> None:
            if reply.set(message["LeaseKeepAliveResponse"].FromString(data).TTL):
                call.finish()  # not with the request, or the proxy would not answer

        def end(status: Status | None) -> None:
            error = ConnectionLost("etcd has ended a stream") if status is None else _error_of(status)
            if reply.fail(error):
                self.fail(str(error))

        call = self._line.call(b"/etcdserverpb.Lease/LeaseKeepAlive", handle_message, end)
        call.send(message["LeaseKeepAliveRequest"](ID=lease).SerializeToString())
        return reply

    def stream(self, method: str, on_message: Callable[[Any], None]) -> Callable[[Any], None]:
        """Open a stream and return a function that sends requests. The connection fails if the stream ends."""

        def decode_message(data: bytes) -> None:
            on_message(message[METHODS[method]].FromString(data))

        def end(status: Status | None) -> None:
            self.fail("etcd has ended a stream" if status is None else str(_error_of(status)))

        call = self._line.call(b"/etcdserverpb.%s" % method.encode(), decode_message, end)
        return lambda request: call.send(request.SerializeToString())

    def fail(self, why: str) -> None:
        """Mark the connection as failed. Its owner closes it and creates another one."""
        if not self.why:
            self.why = why
            self._on_failure()

    def close(self) -> None:
        """Close the connection and wait until its callbacks have returned. Open requests fail."""
        self.why = self.why or "closed"
        self._line.close(CLOSE_SECONDS)
