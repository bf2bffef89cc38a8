"""Consul through its HTTP API and the standard library: three servers.

The lock follows Consul's documentation: try to acquire a key with a session, wait for the key to change, and try again.
The lock delay keeps its default of 15 s, and 10 s is the shortest session that Consul allows.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import http.client
import json
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any

from common.workloads import TIMEOUT, Samples, flood_with_tasks, lock_with_threads
from peers.harness.contract import ATTEMPT_SECONDS, Client, Layout, Lock, Peer, find_program, missing_program

SERVER = "consul-1.8"
SESSION_SECONDS = 10.0
HTTP, RPC, SERF_LAN, SERF_WAN = range(4)


class ConsulError(Exception):
    pass


class Http:
    """A keep-alive connection to one server for each thread."""

    def __init__(self, port: int, timeout: float) -> None:
        self.port = port
        self.timeout = timeout
        self.state = threading.local()

    def request(self, method: str, path: str, body: bytes = b"", *, missing: bool = False) -> tuple[Any, int]:
        """Return the decoded body and the index of the response. With ``missing``, a missing key returns None."""
        connection = getattr(self.state, "connection", None)
        if connection is None:
            connection = self.state.connection = http.client.HTTPConnection(
                "127.0.0.1", self.port, timeout=self.timeout
            )
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException):
            connection.close()
            self.state.connection = None
            raise
        if response.status == 404 and missing:
            return None, int(response.headers.get("X-Consul-Index", 0))
        if response.status != 200:
            raise ConsulError(f"{response.status} {content[:200]!r}")
        return json.loads(content), int(response.headers.get("X-Consul-Index", 0))


class ConsulLock(Lock):
    def __init__(self, client: ConsulClient, name: str) -> None:
        self.http = Http(client.ports[0], 2 * TIMEOUT)
        self.path = f"/v1/kv/locks/{name}"
        options = json.dumps({"TTL": f"{SESSION_SECONDS:g}s", "Behavior": "release"}).encode()
        self.session = self.http.request("PUT", "/v1/session/create", options)[0]["ID"]

    def acquire(self) -> None:
        was_free, renewed_at = False, time.monotonic()
        while not self.http.request("PUT", f"{self.path}?acquire={self.session}")[0]:
            rows, index = self.http.request("GET", f"{self.path}?consistent", missing=True)
            is_free = rows is None or not rows[0].get("Session")
            if not is_free:
                self.http.request("GET", f"{self.path}?index={index}&wait=1s", missing=True)
            elif was_free:
                time.sleep(0.05)  # refused twice although it is free, so the lock delay is running
            was_free = is_free
            if time.monotonic() > renewed_at + SESSION_SECONDS / 3:  # a wait may last longer than the session
                self.refresh()
                renewed_at = time.monotonic()

    def release(self) -> None:
        if not self.http.request("PUT", f"{self.path}?release={self.session}")[0]:
            raise ConsulError("the released lock was not held")

    def refresh(self) -> None:
        self.http.request("PUT", f"/v1/session/renew/{self.session}")


class ConsulClient(Client):
    def __init__(self, layout: Layout) -> None:
        self.ports = layout.leader_first()
        self.servers = [Http(port, ATTEMPT_SECONDS) for port in self.ports]

    def put(self, key: str, value: bytes) -> None:
        try:
            if not self.servers[0].request("PUT", f"/v1/kv/{key}", value)[0]:
                raise ConsulError("the put was refused")
        except (OSError, http.client.HTTPException, ConsulError):
            self.servers.append(self.servers.pop(0))
            raise

    def read(self, key: str) -> None:
        base64.b64decode(self.servers[0].request("GET", f"/v1/kv/{key}?consistent")[0][0]["Value"])

    def read_local(self, key: str) -> None:
        base64.b64decode(self.servers[0].request("GET", f"/v1/kv/{key}?stale")[0][0]["Value"])

    def flood(self, window: int, seconds: float) -> Samples:
        async def run() -> Samples:
            idle: asyncio.LifoQueue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.LifoQueue()
            connections = [await asyncio.open_connection("127.0.0.1", self.ports[0]) for _ in range(window)]
            for connection in connections:
                idle.put_nowait(connection)

            async def put(key: str, value: bytes) -> None:
                reader, writer = await idle.get()
                head = f"PUT /v1/kv/{key} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(value)}\r\n\r\n"
                writer.write(head.encode() + value)
                response = (await reader.readuntil(b"\r\n\r\n")).lower()
                length = int(response.partition(b"content-length:")[2].split(b"\r\n")[0])
                content = await reader.readexactly(length)
                if b" 200 " not in response.split(b"\r\n")[0] or not content.startswith(b"true"):
                    raise ConsulError(f"{response[:60]!r} {content[:60]!r}")
                idle.put_nowait((reader, writer))

            try:
                return await flood_with_tasks(put, window, seconds)
            finally:
                for _, writer in connections:
                    writer.close()

        return asyncio.run(run())

    def lock(self, name: str) -> Lock:
        return ConsulLock(self, name)

    def flood_locks(self, tasks: int, seconds: float) -> Samples:
        own = threading.local()

        def use(name: str) -> None:
            if not hasattr(own, "lock"):
                own.lock = ConsulLock(self, name)  # each thread keeps its connection and its session
            own.lock.path = f"/v1/kv/locks/{name}"
            own.lock.enter_and_exit()

        return lock_with_threads(use, tasks, seconds)


class Consul(Peer):
    name = "consul"
    title = "Consul"
    fsync = "fsync on a majority"
    via = f"HTTP, raft_multiplier 1; session of {SESSION_SECONDS:g} s, lock delay 15 s"
    ports_per_member = 4
    without: Mapping[str, str] = {"lock-aio": "no asyncio lock"}

    def missing(self) -> list[str]:
        return missing_program("consul", "see developer.hashicorp.com/consul/install", SERVER)

    def version(self) -> str:
        output = subprocess.run(
            [str(find_program("consul", SERVER)), "version"], capture_output=True, text=True, check=True
        ).stdout
        return output.split()[1].removeprefix("v")

    def prepare(self, layout: Layout) -> None:
        has_grpc_tls = tuple(map(int, self.version().split(".")[:2])) >= (1, 14)
        for member, ports in enumerate(layout.ports):
            settings = {
                "server": True,
                "bootstrap_expect": self.members,
                "node_name": f"m{member}",
                "data_dir": str(layout.folder / f"m{member}"),
                "bind_addr": "127.0.0.1",
                "client_addr": "127.0.0.1",
                "ports": {
                    "http": ports[HTTP],
                    "server": ports[RPC],
                    "serf_lan": ports[SERF_LAN],
                    "serf_wan": ports[SERF_WAN],
                    "dns": -1,
                    **({"grpc_tls": -1} if has_grpc_tls else {}),
                },
                "retry_join": [f"127.0.0.1:{other[SERF_LAN]}" for other in layout.ports if other != ports],
                "retry_interval": "200ms",
                "limits": {"http_max_conns_per_client": 4096},
                "performance": {"raft_multiplier": 1},
                "disable_update_check": True,
                "log_level": "ERROR",
            }
            (layout.folder / f"m{member}.json").write_text(json.dumps(settings))

    def command(self, layout: Layout, member: int) -> Sequence[str]:
        return [str(find_program("consul", SERVER)), "agent", "-config-file", str(layout.folder / f"m{member}.json")]

    def leader(self, layout: Layout) -> int | None:
        addresses = [f"127.0.0.1:{ports[RPC]}" for ports in layout.ports]
        servers = [Http(ports[HTTP], 1.0) for ports in layout.ports]
        with contextlib.suppress(OSError, http.client.HTTPException, ConsulError, ValueError):
            leaders = {server.request("GET", "/v1/status/leader")[0] for server in servers}
            if len(leaders) == 1 and (leader := leaders.pop()) in addresses:
                # Consul names a leader before it accepts sessions, which need a passing health check of their node.
                checks = servers[0].request("GET", "/v1/health/state/passing?consistent")[0]
                return addresses.index(leader) if len(checks) == self.members else None
        return None

    def client(self, layout: Layout) -> Client:
        return ConsulClient(layout)
