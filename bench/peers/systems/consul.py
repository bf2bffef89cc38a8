"""Consul through its HTTP API and the standard library: three servers.

The lock follows Consul's documentation: try to acquire a key with a session, wait for the key to change, and try again.
The lock delay is off, because no other system has one, and 10 s is the shortest session that Consul allows.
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
from peers.harness.contract import Client, Layout, Lock, Peer, Put, find_program, missing_program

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
        except OSError, http.client.HTTPException:
            connection.close()
            self.state.connection = None
            raise
        if response.status == 404 and missing:
            return None, int(response.headers.get("X-Consul-Index", 0))
        if response.status != 200:
            raise ConsulError(f"{response.status} {content[:200]!r}")
        return json.loads(content), int(response.headers.get("X-Consul-Index", 0))

    def put(self, key: str, value: bytes) -> None:
        if not self.request("PUT", f"/v1/kv/{key}", value)[0]:
            raise ConsulError("the put was refused")


class ConsulLock(Lock):
    def __init__(self, client: ConsulClient, name: str) -> None:
        self.http = Http(client.server.port, 2 * TIMEOUT)
        self.path = f"/v1/kv/locks/{name}"
        options = json.dumps({"TTL": f"{SESSION_SECONDS:g}s", "Behavior": "release", "LockDelay": "0s"}).encode()
        self.session = self.http.request("PUT", "/v1/session/create", options)[0]["ID"]
        self.renewed_at = time.monotonic()

    def acquire(self) -> None:
        while not self.http.request("PUT", f"{self.path}?acquire={self.session}")[0]:
            self._wait_until_free()

    def _wait_until_free(self) -> None:
        index = 0
        while True:
            rows, index = self.http.request("GET", f"{self.path}?index={index}&wait=1s", missing=True)
            if time.monotonic() > self.renewed_at + SESSION_SECONDS / 3:  # a wait may last longer than the session
                self.refresh()
            if rows is None or not rows[0].get("Session"):
                return

    def release(self) -> None:
        if not self.http.request("PUT", f"{self.path}?release={self.session}")[0]:
            raise ConsulError("the released lock was not held")

    def refresh(self) -> None:
        self.http.request("PUT", f"/v1/session/renew/{self.session}")
        self.renewed_at = time.monotonic()


class ConsulClient(Client):
    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.server = Http(layout.ports[layout.leader][HTTP], TIMEOUT)

    def put(self, key: str, value: bytes) -> None:
        self.server.put(key, value)

    def put_at(self, member: int) -> contextlib.AbstractContextManager[Put]:
        return contextlib.nullcontext(Http(self.layout.ports[member][HTTP], TIMEOUT).put)

    def read(self, key: str) -> None:
        base64.b64decode(self.server.request("GET", f"/v1/kv/{key}?consistent")[0][0]["Value"])

    def read_local(self, key: str) -> None:
        base64.b64decode(self.server.request("GET", f"/v1/kv/{key}?stale")[0][0]["Value"])

    def flood(self, window: int, seconds: float) -> Samples:
        async def run() -> Samples:
            idle: asyncio.LifoQueue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.LifoQueue()
            connections = [await asyncio.open_connection("127.0.0.1", self.server.port) for _ in range(window)]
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
    via = f"HTTP, raft_multiplier 1; session of {SESSION_SECONDS:g} s, no lock delay"
    raft_multiplier = 1
    """The election timeout in seconds. Consul recommends this value for production, and allows no lower one."""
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
                "performance": {"raft_multiplier": self.raft_multiplier},
                "autopilot": {"cleanup_dead_servers": False},  # a failed member returns, and keeps its vote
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
                # A member that is still catching up could not win the next election.
                states = [server.request("GET", "/v1/agent/self")[0]["Stats"]["raft"] for server in servers]
                if len(checks) == self.members and len({state["last_log_index"] for state in states}) == 1:
                    return addresses.index(leader)
        return None

    def client(self, layout: Layout) -> Client:
        return ConsulClient(layout)


class DefaultConsul(Consul):
    name = "consul-5s"
    via = "HTTP, raft_multiplier 5"
    raft_multiplier = 5
