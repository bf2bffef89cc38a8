"""ZooKeeper through kazoo: three members that run the jars of Debian."""

from __future__ import annotations

import contextlib
import re
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import metadata
from pathlib import Path

from common.workloads import KEYS, TIMEOUT, Samples, flood_with_callbacks, key
from peers.harness.contract import (
    ASK_SECONDS,
    Client,
    Layout,
    Lock,
    Peer,
    Put,
    missing_module,
    missing_program,
    prepared_server,
)

SERVER = "zookeeper-3.8"
INSTALLED_JAR = Path("/usr/share/java/zookeeper.jar")
SESSION_SECONDS = 4.0
"""The shortest session that a server allows with its default tick of two seconds."""


def _jar() -> Path:
    """Return the jar of Debian's package if it is installed, or else that of the prepared server."""
    return INSTALLED_JAR if INSTALLED_JAR.exists() else prepared_server(SERVER) / INSTALLED_JAR.relative_to("/")


class ZooLock(Lock):
    def __init__(self, client: ZooClient, name: str) -> None:
        self.lock = client.kazoo.Lock(f"/locks/{name}", "me")

    def acquire(self) -> None:
        if not self.lock.acquire(timeout=TIMEOUT):
            raise TimeoutError("the lock was not granted in time")

    def release(self) -> None:
        self.lock.release()


class ZooClient(Client):
    def __init__(self, layout: Layout, session_seconds: float = TIMEOUT) -> None:
        from kazoo.client import KazooClient

        self.layout = layout
        hosts = ",".join(f"127.0.0.1:{port}" for port in layout.leader_first())
        self.kazoo = KazooClient(hosts, timeout=session_seconds, randomize_hosts=False)
        self.kazoo.start(TIMEOUT)

    def create_keys(self) -> None:
        self.kazoo.ensure_path("/bench")
        self.kazoo.ensure_path("/locks")
        for name in map(key, range(KEYS)):
            self.kazoo.create_async(f"/bench/{name}", b"")
        self.kazoo.sync("/bench")

    def put(self, key: str, value: bytes) -> None:
        self.kazoo.set(f"/bench/{key}", value)

    @contextlib.contextmanager
    def put_at(self, member: int) -> Iterator[Put]:
        from kazoo.client import KazooClient

        # A member without a leader closes its connections. By default, kazoo would wait longer after each attempt.
        retry = {"max_tries": -1, "delay": ASK_SECONDS, "backoff": 1, "max_jitter": 0}
        kazoo = KazooClient(f"127.0.0.1:{self.layout.ports[member][0]}", timeout=TIMEOUT, connection_retry=retry)
        kazoo.start(TIMEOUT)
        try:
            kazoo.ensure_path(f"/bench/{key(0)}")
            yield lambda name, value: kazoo.set(f"/bench/{name}", value)
        finally:
            kazoo.stop()
            kazoo.close()

    def read(self, key: str) -> None:
        # A member answers a read from its own copy. After a sync, that copy is up to date.
        self.kazoo.sync_async(f"/bench/{key}")
        self.kazoo.get(f"/bench/{key}")

    def read_local(self, key: str) -> None:
        self.kazoo.get(f"/bench/{key}")

    def flood(self, window: int, seconds: float) -> Samples:
        def start_put(key: str, value: bytes, on_reply: Callable[[], None]) -> None:
            self.kazoo.set_async(f"/bench/{key}", value).rawlink(lambda _: on_reply())

        return flood_with_callbacks(start_put, window, seconds)

    def lock(self, name: str) -> Lock:
        return ZooLock(self, name)

    def expiring_lock(self, name: str) -> Lock:
        return ZooClient(self.layout, SESSION_SECONDS).lock(name)


class ZooKeeper(Peer):
    name = "zookeeper"
    title = "ZooKeeper"
    fsync = "fsync on a majority"
    via = f"kazoo; a killed holder has a session of {SESSION_SECONDS:g} s"
    ports_per_member = 3
    warm_seconds = 5.0
    timing: Sequence[str] = ("tickTime=2000", "initLimit=10", "syncLimit=5")
    """The values of the sample configuration. A follower gives up on its leader after ``syncLimit`` ticks."""
    without: Mapping[str, str] = {"lock-aio": "no asyncio lock"}

    def missing(self) -> list[str]:
        advice = f"apt install zookeeper, or python tests/backends/servers.py prepare {SERVER}"
        return [
            *([] if _jar().exists() else [f"zookeeper.jar: {advice}"]),
            *missing_program("java", "apt install default-jre-headless"),
            *missing_module("kazoo"),
        ]

    def version(self) -> str:
        matches = (re.fullmatch(r"zookeeper-([\d.]+)\.jar", file.name) for file in _jar().parent.iterdir())
        return f"{next((match[1] for match in matches if match), '')}, kazoo {metadata.version('kazoo')}"

    def prepare(self, layout: Layout) -> None:
        servers = [
            f"server.{id}=127.0.0.1:{ports[1]}:{ports[2]};127.0.0.1:{ports[0]}"
            for id, ports in enumerate(layout.ports, 1)
        ]
        for member in range(self.members):
            folder = layout.folder / f"m{member}"
            (folder / "data").mkdir(parents=True)
            (folder / "data" / "myid").write_text(f"{member + 1}\n")
            lines = [*self.timing, f"dataDir={folder}/data", "admin.enableServer=false"]
            (folder / "zoo.cfg").write_text("\n".join([*lines, *servers]) + "\n")

    def command(self, layout: Layout, member: int) -> Sequence[str]:
        folder = layout.folder / f"m{member}"
        # The installed jar lists its dependencies by absolute paths, which are wrong for the prepared server.
        jars = INSTALLED_JAR if INSTALLED_JAR.exists() else _jar().with_name("*")
        return [
            "java",
            *("-Xmx1000m", "-XX:-UsePerfData", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"),
            "-XX:TieredStopAtLevel=1",  # in a run of seconds, the optimizing compiler costs more than it saves
            *("-cp", f"{_jar().with_name('slf4j-simple.jar')}:{jars}"),
            "org.apache.zookeeper.server.quorum.QuorumPeerMain",
            str(folder / "zoo.cfg"),
        ]

    def leader(self, layout: Layout) -> int | None:
        modes = [self._mode(ports[0]) for ports in layout.ports]
        if None in modes or modes.count("leader") != 1:
            return None
        return modes.index("leader")

    @staticmethod
    def _mode(port: int) -> str | None:
        try:
            with socket.create_connection(("127.0.0.1", port), 1.0) as connection:
                connection.settimeout(1.0)
                connection.sendall(b"srvr")
                reply = b""
                while data := connection.recv(4096):
                    reply += data
        except OSError:
            return None
        mode = re.search(rb"^Mode: (\w+)", reply, re.MULTILINE)
        return mode.group(1).decode() if mode else None

    def client(self, layout: Layout) -> Client:
        return ZooClient(layout)


class QuickZooKeeper(ZooKeeper):
    name = "zookeeper-150ms"
    timing = ("tickTime=50", "syncLimit=3", "initLimit=400", "maxSessionTimeout=40000")  # the last two last as before
    via = f"kazoo; {', '.join(timing)}"
