"""End sessions of clients from outside, in the way of each service."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any


def password_of(number: int) -> bytes:
    """Return the password of a ZooKeeper session. The server derives it from the number by `java.util.Random`."""
    state = (number ^ 0xB3415C00 ^ 0x5DEECE66D) & (1 << 48) - 1
    password = b""
    while len(password) < 16:
        state = (state * 0x5DEECE66D + 0xB) & (1 << 48) - 1
        password += (state >> 16).to_bytes(4, "little")
    return password


def end_zookeeper_session(addresses: Iterable[str], number: int) -> None:
    """Take over a session with its password, as any client can, and close it."""
    from kazoo.client import KazooClient

    thief = KazooClient(",".join(addresses))
    thief._session_id, thief._session_passwd = number, password_of(number)
    thief.start(20)
    thief.stop()
    thief.close()


def end_from_outside(session: Any) -> None:
    """End a session of a service as its servers do, without a message to its client."""
    module = type(session).__module__
    if "zookeeper" in module:
        end_zookeeper_session([f"{host}:{port}" for host, port in session._connection.client.hosts], session.id)
    elif "etcd" in module:
        from quorate.backends.etcd.wire import message

        session._channel.ask("Lease/LeaseRevoke", message["LeaseRevokeRequest"](ID=session._lease.leases[-1])).wait(20)
    elif "postgres" in module:
        end = "CALL {schema}.quorate_kv_end($1, $2, $3, NULL, NULL)"
        session._thread.ask(session._channel.fetch, end, lambda: (session.id,)).wait(20)
    else:
        session._agents.ask("PUT", f"/v1/session/destroy/{session._lease.name}").wait(20)
