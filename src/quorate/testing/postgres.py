"""Real PostgreSQL and PgBouncer servers for tests, on Linux: in a temporary directory, and on a free loopback port.

Both programs refuse to run as root, so root runs them as ``nobody``. They end when the process that started them does.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pwd
import secrets
import shutil
import signal
import stat
import subprocess
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from quorate.errors import NodeFailed, Rejected, Unsupported
from quorate.testing.processes import reserve_port

__all__ = ["PgBouncer", "PostgresPair", "PostgresServer"]

START_SECONDS: Final = 120.0
_STANDBY: Final = "standby"


class _Server:
    """A process that speaks the protocol of PostgreSQL, with its children."""

    def __init__(self, password: str) -> None:
        self.password = password
        """The password of the superuser ``postgres``."""
        self._programs = _find_program("initdb", "postgresql").resolve().parent
        self._account: dict[str, Any] = {}
        self._environment: dict[str, str] = {}
        self._process: subprocess.Popen[bytes] | None = None
        self._schemas = itertools.count(1)

    def _prepare(self) -> list[str]:
        """Fill the directory, and return the command of the server."""
        raise NotImplementedError

    def __enter__[ServerT: _Server](self: ServerT) -> ServerT:
        with contextlib.ExitStack() as stack:
            self.directory = Path(stack.enter_context(_temporary_directory()))
            self.port: int = stack.enter_context(reserve_port()).getsockname()[1]
            if os.geteuid() == 0:
                nobody = pwd.getpwnam("nobody")
                self._account = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
                os.chown(self.directory, nobody.pw_uid, nobody.pw_gid)
            self._command = self._prepare()
            if "FAKETIME_TIMESTAMP_FILE" in self._environment:
                self._write("clock", "+0\n")
            stack.callback(self._end, signal.SIGQUIT if isinstance(self, PostgresServer) else signal.SIGKILL)
            self.restart()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    def _write(self, name: str, text: str) -> Path:
        path = self.directory / name
        path.write_text(text, encoding="utf-8")
        path.chmod(0o644)  # the directory is private
        return path

    @property
    def url(self) -> str:
        """The URL of the superuser, for ``store=`` and for any other client."""
        return f"postgresql://postgres:{self.password}@127.0.0.1:{self.port}/postgres"

    def store_url(self, schema: str | None = None) -> str:
        """Return a URL for ``store=`` with this schema, or with a new one."""
        return f"{self.url}?schema={quote(schema or f'test_{self.port}_{next(self._schemas)}')}"

    def sql(self, *statements: str) -> str:
        """Run statements as the superuser, and return their rows as lines. Raises Rejected if one fails."""
        command = [str(self._programs / "psql"), "-XAtq", "-v", "ON_ERROR_STOP=1", "-h", "127.0.0.1", "-U", "postgres"]
        command += ["-p", str(self.port), *(f"--command={statement}" for statement in statements)]
        environment = {"PGPASSWORD": self.password, "PGCONNECT_TIMEOUT": "30", "PGCLIENTENCODING": "UTF8"}
        result = subprocess.run(command, env=environment, capture_output=True, encoding="utf-8")
        if result.returncode:
            raise Rejected(result.stderr.strip())
        return result.stdout.strip()

    def restart(self) -> None:
        """Stop the server if it runs, start it on the same port, and wait until it answers."""
        self.stop()
        log = self.directory / "log"
        environment = {name: value.format(home=self.directory) for name, value in self._environment.items()}
        with log.open("ab") as output:
            process = self._process = subprocess.Popen(
                self._command, cwd=self.directory, env={"LC_ALL": "C", **environment}, stdin=subprocess.DEVNULL,
                stdout=output, stderr=output, start_new_session=True, **self._account,
            )  # fmt: skip
        # Its input closes when this process ends. PR_SET_PDEATHSIG would act when the calling thread ends.
        script = f"read line; kill -CONT {process.pid}; kill -QUIT {process.pid}"
        self._watchdog = subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, start_new_session=True)
        deadline = time.monotonic() + START_SECONDS
        while process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(Rejected):
                self.sql("SELECT 1")
                return
            time.sleep(0.05)
        self.kill()
        raise NodeFailed(f"{self._command[0]} did not start: {log.read_text('utf-8', 'replace')[-2000:]}")

    def stop(self) -> None:
        """Shut the server down cleanly, without waiting for its clients."""
        self._end(signal.SIGINT)

    def kill(self) -> None:
        """Kill all processes of the server with SIGKILL."""
        self.pause()
        killed = self._signal(signal.SIGKILL)
        self._end(signal.SIGKILL)
        while not _live_processes().keys().isdisjoint(killed):  # they hold shared memory that a restart needs
            time.sleep(0.01)

    def pause(self) -> None:
        """Pause all processes of the server with SIGSTOP."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Continue all processes of the server with SIGCONT."""
        self._signal(signal.SIGCONT)

    def _signal(self, number: int) -> list[int]:
        """Signal the server and its children, which have process groups of their own. Return the children."""
        if self._process is None or self._process.poll() is not None:
            return []
        if number == signal.SIGSTOP:
            self._process.send_signal(number)  # first, so that it starts no more children
        children = [pid for pid, parent in _live_processes().items() if parent == self._process.pid]
        for pid in (*children, self._process.pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        return children

    def _end(self, number: int) -> None:
        if self._process is not None:
            with self._watchdog:
                self._watchdog.kill()
            self.resume()
            self._process.send_signal(number)
            self._process.wait()
            self._process = None


class PostgresServer(_Server):
    """A new PostgreSQL server that runs inside a ``with`` block. Raises Unsupported if PostgreSQL is not installed.

    ``settings`` are those of postgresql.conf, such as ``{"fsync": "off"}``. ``environment`` has variables for the
    server's process, in which ``{home}`` stands for its directory.
    """

    def __init__(
        self, settings: Mapping[str, object] | None = None, *, environment: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(secrets.token_hex(8))
        self._environment = dict(environment or {})
        self._settings = dict(settings or {})
        self._primary: PostgresServer | None = None

    def standby(self) -> PostgresServer:
        """Return a standby of this running server, with its settings. It starts in a ``with`` block of its own."""
        standby = PostgresServer(self._settings, environment=self._environment)
        standby.password, standby._primary, standby._schemas = self.password, self, self._schemas
        return standby

    def promote(self) -> None:
        """Make this standby a primary."""
        self.sql("SELECT pg_promote(wait => false)")  # the snapshot of a waiting statement can block the recovery
        deadline = time.monotonic() + START_SECONDS
        while self.sql("SELECT pg_is_in_recovery()") != "f":
            if time.monotonic() > deadline:
                raise NodeFailed(f"the standby was not promoted within {START_SECONDS:g} s")
            time.sleep(0.02)

    def follow(self, primary: PostgresServer) -> None:
        """Discard the data of this server, and restart it as a standby of one that has the same password."""
        self.kill()
        shutil.rmtree(self.directory / "data")
        self._copy(primary)
        self.restart()

    def _copy(self, primary: PostgresServer) -> None:
        source = f"--dbname={primary.url}?application_name={_STANDBY}"
        self._run("pg_basebackup", source, "--pgdata=data", "--write-recovery-conf", "--checkpoint=fast", "--no-sync")

    def _run(self, program: str, *arguments: str) -> None:
        command = [str(self._programs / program), *arguments]
        result = subprocess.run(command, cwd=self.directory, env={}, capture_output=True, text=True, **self._account)
        if result.returncode:
            raise NodeFailed(f"{program} failed: {result.stderr}")

    def _prepare(self) -> list[str]:
        data = f"{self.directory}/data"
        if self._primary is None:
            options = ["--username=postgres", "--auth=md5", "--no-sync", "--encoding=UTF8", "--locale=C"]
            self._run("initdb", data, *options, f"--pwfile={self._write('password', self.password)}")
        else:
            self._copy(self._primary)
        settings = {
            "listen_addresses": "127.0.0.1", "port": self.port, "unix_socket_directories": "",
            "dynamic_shared_memory_type": "mmap", **self._settings,
        }  # fmt: skip
        return [str(self._programs / "postgres"), "-D", data, *(f"--{key}={value}" for key, value in settings.items())]

    def limited_url(self) -> str:
        """Return a URL for ``store=`` with a new role that can only use one new schema, which has the role's name."""
        name = f"limited_{next(self._schemas)}"
        self.sql(
            f"CREATE ROLE {name} LOGIN PASSWORD '{self.password}'; CREATE SCHEMA {name};"
            f"GRANT USAGE, CREATE ON SCHEMA {name} TO {name}; REVOKE TEMPORARY ON DATABASE postgres FROM PUBLIC;"
            "REVOKE ALL ON SCHEMA public FROM PUBLIC"
        )
        return self.store_url(name).replace("//postgres:", f"//{name}:")


class PostgresPair:
    """A primary and its standby, inside a ``with`` block. A failover swaps the two attributes."""

    def __init__(
        self,
        settings: Mapping[str, object] | None = None,
        *,
        is_synchronous: bool = True,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.is_synchronous: Final = is_synchronous
        names = _STANDBY if is_synchronous else ""
        replication = {"synchronous_standby_names": names, "wal_retrieve_retry_interval": "100ms", "wal_keep_size": 256}
        self.primary = PostgresServer({**replication, **(settings or {})}, environment=environment)
        self.standby = self.primary.standby()

    def __enter__(self) -> PostgresPair:
        with contextlib.ExitStack() as stack:
            stack.enter_context(self.primary)
            stack.enter_context(self.standby)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    def with_both_hosts(self, url: str) -> str:
        """Return a URL of the primary with the standby as its second host."""
        host = f"127.0.0.1:{self.primary.port}"
        return url.replace(f"@{host}/", f"@{host},127.0.0.1:{self.standby.port}/")

    def catch_up(self) -> None:
        """Wait until the standby has applied all that the primary has written."""
        query = f"SELECT pg_last_wal_replay_lsn() >= '{self.primary.sql('SELECT pg_current_wal_lsn()')}'"
        deadline = time.monotonic() + START_SECONDS
        while self.standby.sql(query) != "t":
            if time.monotonic() > deadline:
                raise NodeFailed(f"the standby has not caught up within {START_SECONDS:g} s")
            time.sleep(0.02)

    def fail_over(self) -> None:
        """Kill the primary, promote the standby with whatever it has received, and give it a new standby."""
        self.primary.kill()
        if self.standby._process is None:
            self.standby.restart()
        self.standby.promote()
        self.primary, self.standby = self.standby, self.primary
        self.standby.follow(self.primary)


class PgBouncer(_Server):
    """PgBouncer in transaction mode in front of a running server, inside a ``with`` block.

    Clients get its ``pool_size`` connections in turn. Raises Unsupported if PgBouncer is not installed.
    """

    def __init__(self, server: PostgresServer, *, pool_size: int = 3) -> None:
        super().__init__(server.password)
        self._program = _find_program("pgbouncer", "pgbouncer")
        self._server = server
        self._pool_size = pool_size

    def route(self, url: str) -> str:
        """Return a URL of the server with this address in the place of its own."""
        return url.replace(f":{self._server.port}/", f":{self.port}/")

    def follow(self, server: PostgresServer) -> None:
        """Restart in front of another server that has the same password."""
        self.kill()
        self._server = server
        self._prepare()
        self.restart()

    def _prepare(self) -> list[str]:
        users = self._write("users", f'"postgres" "{self.password}"\n')
        lines = [
            "[databases]", f"* = host=127.0.0.1 port={self._server.port} auth_user=postgres",
            "[pgbouncer]", "listen_addr = 127.0.0.1", f"listen_port = {self.port}", "unix_socket_dir =",
            "auth_type = md5", f"auth_file = {users}", "pool_mode = transaction", "server_round_robin = 1",
            f"default_pool_size = {self._pool_size}", "server_login_retry = 0.2", "",
        ]  # fmt: skip
        return [str(self._program), str(self._write("pgbouncer.ini", "\n".join(lines)))]


def _find_program(name: str, package: str) -> Path:
    debian = sorted(map(str, Path("/usr/lib/postgresql").glob("[0-9][0-9]/bin")), reverse=True)
    path = shutil.which(name, path=os.pathsep.join([*os.get_exec_path(), *debian, "/usr/sbin"]))
    if path is None:
        raise Unsupported(f"{name} is not installed: add it to PATH, or run `apt-get install {package}`")
    return Path(path)


def _live_processes() -> dict[int, int]:
    """Return the parent of each process that has not exited."""
    parents = {}
    for pid in filter(str.isdigit, os.listdir("/proc") if os.path.isdir("/proc") else ()):
        with contextlib.suppress(OSError, ValueError):
            state, parent = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[:2]
            if state != b"Z":
                parents[int(pid)] = int(parent)
    return parents


def _temporary_directory() -> tempfile.TemporaryDirectory[str]:
    """Create a directory that the server can reach. Root runs it as another user, whom a private TMPDIR shuts out."""
    parent = Path(tempfile.gettempdir()).resolve()
    is_reachable = os.geteuid() != 0 or all(
        folder.stat().st_mode & stat.S_IXOTH for folder in (parent, *parent.parents)
    )
    return tempfile.TemporaryDirectory(prefix="quorate-postgres-", dir=parent if is_reachable else "/tmp")
