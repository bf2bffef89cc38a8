"""Real ZooKeeper, etcd and Consul servers for the tests of the backends.

    python tests/backends/servers.py prepare                     download all of them, once for a machine
    python tests/backends/servers.py run etcd-3.5 --members 3    run a cluster until Ctrl-C; the first line is its URL

Tests take the fixtures in conftest.py. The servers come from Debian's packages and Maven Central, through their
ordinary clients. They are stored in ~/.cache/quorate/servers, or in the directory QUORATE_SERVERS. Nothing is installed
on the system. To test a newer etcd or Consul than Debian has, name its program in QUORATE_ETCD or QUORATE_CONSUL. The
tests then use it in place of Debian's, under the name etcd-3.6 or consul-1.22, which also stand for later versions.

Clusters listen only on loopback, at ports that the system picks, with their data in a temporary directory.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import functools
import hashlib
import http.client
import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

from quorate._process.system import die_with_parent

PATIENCE = 60.0
"""Seconds to wait for a cluster. A busy machine needs several for three Java processes."""


class Unavailable(Exception):
    """This machine lacks something that a server needs. The text names it."""


def cache() -> Path:
    """Return the directory of the prepared servers."""
    return Path(os.environ.get("QUORATE_SERVERS") or Path.home() / ".cache" / "quorate" / "servers")


# Fetching


def _run(command: Sequence[str], folder: Path, **environment: str) -> str:
    """Run a command and return its output. Raise Unavailable with the last lines of its log if it fails."""
    if shutil.which(command[0]) is None:
        raise Unavailable(f"{command[0]} is not on PATH")
    done = subprocess.run(
        command, cwd=folder, env={**os.environ, **environment}, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    if done.returncode:
        last = "\n".join([*done.stdout.splitlines(), *done.stderr.splitlines()][-15:])
        raise Unavailable(f"{' '.join(command)} failed with {done.returncode}:\n{last}")
    return done.stdout


def _debian(folder: Path, suite: str, package: str, also: Callable[[str], bool] = lambda name: False) -> None:
    """Unpack a package of a Debian suite, and the dependencies for which ``also`` is true.

    apt-get uses separate lists and a separate cache below ``folder``, because the suite may be older than the system.
    """
    sources = Path("/etc/apt/sources.list.d/debian.sources")
    if not sources.exists():
        raise Unavailable(f"there is no {sources}: this server comes from Debian's packages")
    with tempfile.TemporaryDirectory(prefix="quorate-apt-") as name:
        private = Path(name)
        private.chmod(0o755)  # apt-get downloads as the user _apt
        for subfolder in ("sources", "lists/partial", "cache/archives/partial"):
            (private / subfolder).mkdir(parents=True)
        first = sources.read_text().split("\n\n")[0]
        (private / "sources" / "one.sources").write_text(re.sub("(?m)^Suites:.*$", f"Suites: {suite}", first) + "\n")
        apt = [
            *("apt-get", "-q", f"-oDir::Etc::sourceparts={private}/sources", "-oDir::Etc::sourcelist=/dev/null"),
            *(f"-oDir::State::Lists={private}/lists", f"-oDir::Cache={private}/cache"),
        ]
        _run([*apt, "update"], private)
        # Simulate a system without packages, so that apt-get lists all dependencies.
        simulate = ["-s", "--no-install-recommends", "-oDir::State::status=/dev/null", "install"]
        listed = _run([*apt, *simulate, package], private)
        packages = [
            dependency
            for dependency in re.findall("(?m)^Inst ([^ ]+)", listed)
            if dependency == package or also(dependency)
        ]
        _run([*apt, "download", *packages], private)
        for archive in private.glob("*.deb"):
            _run(["dpkg", "-x", str(archive), str(folder)], private)


def _maven(folder: Path, group: str, artifact: str, version: str) -> None:
    """Copy a Java package and its dependencies from Maven Central into ``folder``/lib."""
    (folder / "pom.xml").write_text(
        f"""<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>quorate</groupId><artifactId>servers</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>{group}</groupId><artifactId>{artifact}</artifactId><version>{version}</version></dependency>
    <dependency><groupId>io.dropwizard.metrics</groupId><artifactId>metrics-core</artifactId><version>4.1.12.1</version></dependency>
    <dependency><groupId>org.xerial.snappy</groupId><artifactId>snappy-java</artifactId><version>1.1.10.5</version></dependency>
  </dependencies>
</project>
"""
    )
    _run(["mvn", "-B", "-q", "dependency:copy-dependencies", f"-DoutputDirectory={folder}/lib"], folder)


def _named_program(variable: str) -> Path:
    """Return the program of a server that the user has installed."""
    name = os.environ.get(variable)
    if not name:
        raise Unavailable(f"no package has this version: set {variable} to the path of its program")
    program = shutil.which(name)
    if program is None:  # not Unavailable, because a mistyped path must not skip the tests
        raise FileNotFoundError(f"{variable}={name!r} is not a program: set it to the path of the server")
    return Path(program).resolve()


# The services


def _ask(member: Member, path: str, body: bytes | None = None, method: str = "POST") -> Any:
    """Return the answer of a server over HTTP, or None if it does not answer yet."""
    cluster, port = member.cluster, member.ports[0]
    line: http.client.HTTPConnection
    if cluster.tls is None:
        line = http.client.HTTPConnection("127.0.0.1", port, timeout=1.0)
    else:
        line = http.client.HTTPSConnection("127.0.0.1", port, timeout=1.0, context=cluster.tls.context())
    try:
        line.request("GET" if body is None else method, path, body, cluster.headers)
        answer = line.getresponse()
        return json.loads(answer.read()) if answer.status == 200 else None
    except OSError, http.client.HTTPException, ValueError:
        return None
    finally:
        line.close()


class Service:
    """A kind of server: how it is prepared, configured and started."""

    scheme: str
    ports_each: int
    needs: Sequence[str] = ()
    """Programs that have to be on PATH."""

    def prepare(self, folder: Path) -> None:
        """Put the files of the server into a new directory."""
        raise NotImplementedError

    def command(self, member: Member, home: Path) -> Sequence[str]:
        """Write the configuration and return the command that runs a member. ``home`` is the prepared directory."""
        raise NotImplementedError

    def leads(self, member: Member) -> bool | None:
        """Return whether a member leads, or None if it has no leader or does not answer."""
        raise NotImplementedError

    def serves(self, front: Member) -> bool:
        """Return whether a proxy or client agent is ready."""
        raise NotImplementedError


class ZooKeeper(Service):
    """``settings`` are lines of zoo.cfg. Ticks are 0.2 s instead of 2 s, so that sessions may be short."""

    scheme = "zookeeper"
    ports_each = 3
    needs = ("java",)

    def __init__(self, version: str) -> None:
        self.version = version

    def prepare(self, folder: Path) -> None:
        if self.version == "3.8":
            _debian(folder, "bookworm", "libzookeeper-java", lambda name: name.endswith("-java"))
        else:
            _maven(folder, "org.apache.zookeeper", "zookeeper", self.version)

    def command(self, member: Member, home: Path) -> Sequence[str]:
        cluster = member.cluster
        (member.folder / "data").mkdir(exist_ok=True)
        (member.folder / "data" / "myid").write_text(f"{member.index + 1}\n")
        settings = {
            "tickTime": 200,
            "maxSessionTimeout": 60_000,
            "initLimit": 100,
            "syncLimit": 50,
            "dataDir": member.folder / "data",
            "clientPortAddress": "127.0.0.1",
            "clientPort": member.ports[0],
            "admin.enableServer": "false",
            "4lw.commands.whitelist": "*",
            **cluster.settings,
        }
        if len(cluster.members) > 1:
            for peer in cluster.members:
                port = peer.ports[1] if peer is member or peer.peer_port is None else peer.peer_port
                settings[f"server.{peer.index + 1}"] = f"127.0.0.1:{port}:{peer.ports[2]}"
        (member.folder / "zoo.cfg").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        jars = f"{home}/usr/share/java/*" if self.version == "3.8" else f"{home}/lib/*"
        return [
            *("java", "-Xmx256m", "-XX:-UsePerfData", "-XX:TieredStopAtLevel=1", "-cp", jars),
            *("org.apache.zookeeper.server.quorum.QuorumPeerMain", str(member.folder / "zoo.cfg")),
        ]

    def leads(self, member: Member) -> bool | None:
        try:
            with socket.create_connection(("127.0.0.1", member.ports[0]), 1.0) as line:
                line.sendall(b"srvr")
                answer = b"".join(iter(lambda: line.recv(4096), b""))
        except OSError:
            return None
        mode = re.search(rb"(?m)^Mode: (\w+)", answer)
        return mode[1] in (b"leader", b"standalone") if mode else None


class Etcd(Service):
    """``settings`` are flags without their dashes."""

    scheme = "etcd"
    ports_each = 2

    def __init__(self, version: str) -> None:
        self.version = version

    def prepare(self, folder: Path) -> None:
        if self.version == "3.4":
            _debian(folder, "bookworm", "etcd-server")  # 3.4.23, with the defects of leases that a client refuses
            (folder / "etcd").symlink_to("usr/bin/etcd")
        elif self.version == "3.5":
            for package in ("etcd-server", "etcd-client"):  # 3.5.16
                _debian(folder, "trixie", package)
            for program in ("etcd", "etcdutl"):
                (folder / program).symlink_to(f"usr/bin/{program}")
        else:
            etcd = _named_program("QUORATE_ETCD")
            (folder / "etcd").symlink_to(etcd)
            (folder / "etcdutl").symlink_to(etcd.with_name("etcdutl"))

    def command(self, member: Member, home: Path) -> Sequence[str]:
        cluster = member.cluster
        if member in cluster.fronts:
            endpoints = ",".join(server.address for server in cluster.members)
            return [
                f"{home}/etcd",
                "grpc-proxy",
                "start",
                f"--endpoints={endpoints}",
                f"--listen-addr={member.address}",
                f"--advertise-client-url={member.address}",
            ]
        client = f"http{'s' if cluster.tls else ''}://127.0.0.1:{member.ports[0]}"
        peer = f"http://127.0.0.1:{member.ports[1]}"
        settings = {
            "name": f"m{member.index}",
            "data-dir": member.folder / "data",
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": ",".join(
                f"m{member.index}=http://127.0.0.1:{member.ports[1]}" for member in cluster.members
            ),
            "log-level": "error",
        }
        if cluster.tls:
            settings |= {"cert-file": cluster.tls.certificate, "key-file": cluster.tls.key}
        return [f"{home}/etcd", *(f"--{name}={value}" for name, value in {**settings, **cluster.settings}.items())]

    def leads(self, member: Member) -> bool | None:
        status = _ask(member, "/v3/maintenance/status", b"{}")
        if not status or status.get("leader", "0") == "0":
            return None
        return bool(status["leader"] == status["header"]["member_id"])

    def serves(self, front: Member) -> bool:
        return _ask(front, "/health") is not None

    def restore(self, member: Member, database: Path, *flags: str) -> None:
        """Replace the data of a single member that is stopped."""
        shutil.rmtree(member.folder / "data")
        peer = f"http://127.0.0.1:{member.ports[1]}"
        command = [f"{member.cluster.home}/etcdutl", "snapshot", "restore", str(database), "--skip-hash-check", *flags]
        identity = ["--name=m0", f"--initial-cluster=m0={peer}", f"--initial-advertise-peer-urls={peer}"]
        _run([*command, *identity, "--data-dir=data"], member.folder)


class Consul(Service):
    """``settings`` go into its configuration file, for example ``session_ttl_min`` for short sessions."""

    scheme = "consul"
    ports_each = 4

    def __init__(self, version: str) -> None:
        self.version = version

    def prepare(self, folder: Path) -> None:
        if self.version == "1.8":
            _debian(folder, "bullseye", "consul")
            (folder / "consul").symlink_to("usr/bin/consul")
        else:
            (folder / "consul").symlink_to(_named_program("QUORATE_CONSUL"))

    def command(self, member: Member, home: Path) -> Sequence[str]:
        cluster = member.cluster
        http, server, lan, wan = member.ports
        settings: dict[str, Any] = {
            "server": True,
            "bootstrap_expect": len(cluster.members),
            "node_name": f"m{member.index}",
            "data_dir": str(member.folder / "data"),
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "ports": {
                **({"http": -1, "https": http} if cluster.tls else {"http": http}),
                "server": server,
                "serf_lan": lan,
                "serf_wan": wan,
                "dns": -1,
                "grpc": -1,
                **({} if self.version == "1.8" else {"grpc_tls": -1}),
            },
            "retry_join": [f"127.0.0.1:{peer.ports[2]}" for peer in cluster.members if peer is not member],
            "retry_interval": "1s",
            "limits": {"http_max_conns_per_client": 4096},
            "performance": {"raft_multiplier": 1},
            "disable_update_check": True,
            "log_level": "ERROR",
        }
        if cluster.tls:
            settings |= {"cert_file": str(cluster.tls.certificate), "key_file": str(cluster.tls.key)}
        if member in cluster.fronts:
            settings |= {"server": False, "bootstrap_expect": 0}
        (member.folder / "consul.json").write_text(json.dumps({**settings, **cluster.settings}))
        return [f"{home}/consul", "agent", "-config-file", str(member.folder / "consul.json")]

    def leads(self, member: Member) -> bool | None:
        leader = _ask(member, "/v1/status/leader")
        # Consul names a leader before it accepts writes. The catalog gets its index with the first barrier.
        if not leader or not _ask(member, "/v1/catalog/nodes?consistent"):
            return None
        return bool(leader == f"127.0.0.1:{member.ports[1]}")

    def serves(self, front: Member) -> bool:
        return _ask(front, f"/v1/catalog/node/m{front.index}") is not None


SERVICES: Mapping[str, Service] = {
    "zookeeper-3.8": ZooKeeper("3.8"),
    "zookeeper-3.9": ZooKeeper("3.9.5"),
    "etcd-3.5": Etcd("3.5"),
    "etcd-3.6": Etcd("3.6"),
    "etcd-3.4": Etcd("3.4"),
    "consul-1.8": Consul("1.8"),
    "consul-1.22": Consul("1.22"),
}
NAMED = {"etcd-3.6": "QUORATE_ETCD", "consul-1.22": "QUORATE_CONSUL"}
"""The servers that the user installs, and the variables that name their programs."""
PACKAGED = [name for name in SERVICES if name not in NAMED]
ETCD = "etcd-3.6" if os.environ.get("QUORATE_ETCD") else "etcd-3.5"
CONSUL = "consul-1.22" if os.environ.get("QUORATE_CONSUL") else "consul-1.8"


def prepare(name: str) -> Path:
    """Return the directory of a server, after downloading it if this machine has not done so yet.

    Raises Unavailable with the reason if that is not possible here.
    """
    service = SERVICES[name]
    for program in service.needs:
        if shutil.which(program) is None:
            raise Unavailable(f"{name} needs {program}, which is not on PATH")
    home = cache() / name
    if name in NAMED:  # one directory for each program, so that an earlier choice is never used again by mistake
        home = cache() / f"{name}-{hashlib.sha256(bytes(_named_program(NAMED[name]))).hexdigest()[:8]}"
    if home.exists():
        return home
    home.parent.mkdir(parents=True, exist_ok=True)
    with (home.parent / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # one test process prepares the server, and the others wait
        if not home.exists():
            work = Path(tempfile.mkdtemp(prefix=f".{name}-", dir=home.parent))
            try:
                service.prepare(work)
                work.rename(home)
            except BaseException:
                shutil.rmtree(work)
                raise
    return home


def prepared(name: str) -> Path:
    """Return the directory of a prepared server. Raise Unavailable with the command to run if there is none."""
    if name not in NAMED and not (cache() / name).exists():
        raise Unavailable(f"{name} is not prepared: run `python tests/backends/servers.py prepare {name}`")
    return prepare(name)


# Running


class Tls:
    """A certificate authority for one test run, and its certificate for 127.0.0.1 and localhost."""

    def __init__(self, folder: Path) -> None:
        self.authority = folder / "authority.pem"
        self.certificate = folder / "server.pem"
        self.key = folder / "server.key"
        names = "subjectAltName=DNS:localhost,IP:127.0.0.1"
        new = [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
            "-days",
            "2",
        ]
        usage = ["-addext", "keyUsage=critical,keyCertSign,cRLSign"]  # Python requires it
        _run([*new, *usage, "-subj", "/CN=tests", "-keyout", "authority.key", "-out", str(self.authority)], folder)
        signed = ["-CA", str(self.authority), "-CAkey", "authority.key", "-addext", names]
        signed += ["-addext", "basicConstraints=critical,CA:FALSE"]
        _run([*new, *signed, "-subj", "/CN=localhost", "-keyout", str(self.key), "-out", str(self.certificate)], folder)

    def context(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=str(self.authority))
        context.verify_flags |= ssl.VERIFY_X509_STRICT  # Python's default
        context.load_cert_chain(self.certificate, self.key)
        return context


class Member:
    """One server process of a cluster. Signals are sent only to its process id."""

    def __init__(self, cluster: Cluster, index: int) -> None:
        self.cluster = cluster
        self.index = index
        self.folder = cluster.folder / f"m{index}"
        self.folder.mkdir()
        # These sockets are bound and do not listen. They reserve the ports, and the server can still bind them because
        # it sets SO_REUSEADDR too.
        self._kept = [socket.socket() for _ in range(cluster.service.ports_each)]
        for listener in self._kept:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(("127.0.0.1", 0))
        self.ports = [listener.getsockname()[1] for listener in self._kept]
        self.peer_port: int | None = None  # of a relay through which ZooKeeper's followers reach this member
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.ports[0]}"

    def start(self) -> None:
        """Start the process, or restart it with its data."""
        command = self.cluster.service.command(self, self.cluster.home)
        with (self.folder / "log").open("ab") as log:
            self.process = subprocess.Popen(
                command,
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C interrupts only the tests, and they end it
                preexec_fn=functools.partial(die_with_parent, os.getpid()),
            )

    def kill(self) -> None:
        """Kill the process."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def pause(self) -> None:
        assert self.process is not None
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        assert self.process is not None
        self.process.send_signal(signal.SIGCONT)

    def last_words(self) -> str:
        return "\n".join((self.folder / "log").read_text(errors="replace").splitlines()[-15:])

    def close(self) -> None:
        self.kill()
        for listener in self._kept:
            listener.close()


class Cluster:
    """A running cluster of one or more members, as a context manager.

    ``settings`` go into the configuration of each member; see the classes of the services. ``tls=True`` encrypts the
    clients' port. ``headers`` are sent when the cluster is asked who leads.
    """

    def __init__(
        self,
        name: str,
        members: int = 1,
        *,
        settings: Mapping[str, Any] | None = None,
        tls: bool = False,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        self.name = name
        self.service = SERVICES[name]
        self.home = prepared(name)
        self.settings = dict(settings or {})
        self.headers = dict(headers or {})
        self.folder = Path(tempfile.mkdtemp(prefix=f"quorate-{name}-"))
        self.tls = Tls(self.folder) if tls else None
        self.members: list[Member] = []
        self.fronts: list[Member] = []  # proxies and client agents
        for index in range(members):
            self.members.append(Member(self, index))

    @property
    def url(self) -> str:
        """For quorate.connect()."""
        return f"{self.service.scheme}://{','.join(member.address for member in self.members)}"

    def start(self) -> None:
        for member in self.members:
            member.start()
        self.leader()

    def leader(self) -> Member:
        """Wait until every running member answers and one of them leads; return that one."""
        deadline = time.monotonic() + PATIENCE
        while time.monotonic() < deadline:
            running = [member for member in self.members if member.process is not None]
            for node in running:
                assert node.process is not None
                if node.process.poll() is not None:
                    raise RuntimeError(f"{self.name} has ended by itself:\n{node.last_words()}")
            answers = [self.service.leads(node) for node in running]
            if None not in answers and answers.count(True) == 1:
                return running[answers.index(True)]
            time.sleep(0.05)
        raise RuntimeError(f"{self.name} has no leader after {PATIENCE:g} s:\n{self.members[0].last_words()}")

    def add_front(self) -> Member:
        """Start `etcd grpc-proxy` or a client agent of Consul, and wait until it is ready."""
        front = Member(self, len(self.members) + len(self.fronts))
        self.fronts.append(front)
        front.start()
        deadline = time.monotonic() + PATIENCE
        while not self.service.serves(front):
            if time.monotonic() > deadline:
                raise RuntimeError(f"the front of {self.name} is not ready after {PATIENCE:g} s:\n{front.last_words()}")
            time.sleep(0.05)
        return front

    def remove_front(self, front: Member) -> None:
        """Kill a front. An agent is also forced to leave and deregistered, which ends its sessions at once."""
        front.kill()
        if isinstance(self.service, Consul):
            leader, node = self.leader(), f"m{front.index}"
            _ask(leader, "/v1/catalog/deregister", json.dumps({"Node": node}).encode(), "PUT")
            _ask(leader, f"/v1/agent/force-leave/{node}", b"", "PUT")

    def close(self) -> None:
        for member in [*self.fronts, *self.members]:
            member.close()
        shutil.rmtree(self.folder, ignore_errors=True)

    def __enter__(self) -> Cluster:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


@contextlib.contextmanager
def _interrupted_quietly() -> Iterator[None]:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):
        yield


def main() -> int:
    parser = argparse.ArgumentParser(description="Real servers for the tests of the backends.")
    commands = parser.add_subparsers(dest="command", required=True)
    preparing = commands.add_parser("prepare", help="download servers")
    preparing.add_argument(
        "names", nargs="*", metavar="NAME", help=f"of {', '.join(SERVICES)}; all packaged ones by default"
    )
    running = commands.add_parser("run", help="run a cluster until Ctrl-C")
    running.add_argument("name", choices=SERVICES)
    running.add_argument("--members", type=int, default=1)
    running.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="a setting of the server")
    chosen = parser.parse_args()
    if chosen.command == "run":
        prepare(chosen.name)
        settings = dict(service.split("=", 1) for service in chosen.set)
        with _interrupted_quietly(), Cluster(chosen.name, chosen.members, settings=settings) as cluster:
            print(cluster.url, flush=True)
            signal.pause()
        return 0
    failed = 0
    for name in chosen.names or PACKAGED:
        if name not in SERVICES:
            parser.error(f"there is no server {name!r}; there are {', '.join(SERVICES)}")
        try:
            print(f"{name}: {prepare(name)}", flush=True)
        except Unavailable as trouble:
            print(f"{name}: not available: {trouble}", file=sys.stderr, flush=True)
            failed = 1
    return failed


if __name__ == "__main__":
    sys.exit(main())
