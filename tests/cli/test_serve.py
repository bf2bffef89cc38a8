"""`quorate serve`: sources of settings, logs, HTTP answers, exit codes, and refused arguments."""

from __future__ import annotations

import io
import json
import logging
import os
import re
import resource
import signal
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner, Result

from cli.running import PATIENCE, Command, fetch, is_listening, until
from quorate.cli import main
from quorate.cli.commands import serve as serve_module
from quorate.cli.commands.serve.monitor import NodeMonitor
from quorate.cli.commands.serve.systemd import SystemdNotifier
from quorate.cli.output.logs import configure_logging
from quorate.config import RaftConfig
from quorate.errors import ConfigError, NodeFailed


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Use relative paths, because those of Unix sockets must be short."""
    monkeypatch.chdir(tmp_path)
    for name in list(os.environ):
        if name.startswith("QUORATE_"):
            monkeypatch.delenv(name)


# A node as a process


def test_node_starts_answers_over_http_and_stops(tmp_path: Path) -> None:
    arguments = ("serve", "--name", "a", "--listen", "unix:a", "--data-dir", "data", "--http", "unix:http")
    with Command(*arguments, cwd=tmp_path) as node:
        node.line("INFO leader node=a leader=a")
        assert fetch("http", "/live") == (200, b'{"live": true}\n')
        assert fetch("http", "/ready") == (200, b'{"ready": true}\n')
        code, text = fetch("http", "/metrics")
        assert code == 200
        metrics = dict(re.findall(r'^(\w+)\{node="a"\} (\S+)$', text.decode(), re.M))
        assert float(metrics["quorate_term"]) >= 1
        assert float(metrics["quorate_disk_sync_seconds_count"]) >= 1
        assert float(metrics["quorate_memory_resident_bytes"]) > 1 << 20
        assert b'quorate_role{node="a",role="leader"} 1.0' in text
        assert fetch("http", "/") == (404, b'{"error": "not found; expected /live, /ready or /metrics"}\n')
        assert fetch("http", "/live", "HEAD") == (200, b"")
        assert node.end(signal.SIGINT) == 0
        assert [line.split(" ", 2)[1] for line in [*node.seen, *node.lines()]] == ["INFO"] * 3  # no other lines
    with Command(*arguments, cwd=tmp_path) as again:
        assert f"data_dir={tmp_path / 'data'} " in again.line("started")
        assert again.end(signal.SIGTERM) == 0


def test_live_answers_before_the_node_has_started(tmp_path: Path) -> None:
    arguments = ("--join", "unix:nobody", "--listen", "unix:a", "--data-dir", "data", "--http", "unix:h")
    with Command("serve", "--name", "a", *arguments, cwd=tmp_path):  # the node waits for an answer of a member
        until(lambda: is_listening("h"))
        assert fetch("h", "/live") == (200, b'{"live": true}\n')
        assert fetch("h", "/ready") == (503, b'{"ready": false, "reason": "the node is starting"}\n')
        assert fetch("h", "/metrics")[0] == 503


def test_serve_raises_the_soft_limit_of_descriptors(tmp_path: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard))
    try:
        node = Command("serve", "--name", "a", "--listen", "unix:a", "--durability", "memory", cwd=tmp_path)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    with node:
        node.line("started")
        assert resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE)[0] == min(2 * 4096 + 1024, hard)


def test_node_without_a_quorum_is_live_but_not_ready(tmp_path: Path) -> None:
    members = "a=unix:a,b=unix:b,c=unix:c"
    with Command(
        "serve", "--name", "b", "--members", members, "--durability", "memory", "--http", "unix:h", cwd=tmp_path
    ) as node:
        node.line("started")
        until(lambda: is_listening("h"))
        assert fetch("h", "/live")[0] == 200
        code, text = fetch("h", "/ready")
        assert code == 503
        assert "majority" in json.loads(text)["reason"]
        assert "needed=2" in node.line("WARNING no leader for 5 s")
        assert node.end() == 0


def test_different_member_lists_cause_a_warning(tmp_path: Path) -> None:
    common = ("--durability", "memory", "--log-format", "json")
    with (
        Command("serve", "--name", "a", "--members", "a=unix:a,b=unix:b", *common, cwd=tmp_path) as one,
        Command("serve", "--name", "b", "--members", "a=unix:a,b=unix:b,c=unix:c", *common, cwd=tmp_path) as other,
    ):
        for node in (one, other):
            warning = json.loads(node.line("refused connections"))
            assert warning["kind"] == "wrong_cluster"
            assert warning["level"] == "WARNING"
            assert "compare --members on all nodes" in warning["message"]


def test_systemd_is_notified(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("manager")
        manager.settimeout(PATIENCE)
        with Command(
            "serve", "--name", "a", "--listen", "unix:a", "--durability", "memory",
            cwd=tmp_path, NOTIFY_SOCKET="manager", WATCHDOG_USEC="1000000",
        ) as node:  # fmt: skip
            assert manager.recv(1000).startswith(b"READY=1\n")
            while manager.recv(1000) != b"WATCHDOG=1":
                pass
            assert node.end() == 0
            while manager.recv(1000) != b"STOPPING=1":
                pass


def test_notifier_works_without_a_manager() -> None:
    assert SystemdNotifier({}).watchdog == 0
    SystemdNotifier({}).notify(READY="1")
    SystemdNotifier({"NOTIFY_SOCKET": "nobody"}).notify(READY="1")
    assert SystemdNotifier({"NOTIFY_SOCKET": "x", "WATCHDOG_USEC": "4000000"}).watchdog == 2.0
    assert SystemdNotifier({"NOTIFY_SOCKET": "x", "WATCHDOG_USEC": "4000000", "WATCHDOG_PID": "1"}).watchdog == 0


# Settings


ORDER = ("listen", "data_dir", "durability", "insecure", "config")


@pytest.fixture
def started_nodes(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Collect the arguments of nodes instead of starting them."""
    calls: list[Any] = []

    def make(name: str, members: Any, join: str | None, **other: Any) -> Any:
        calls.append((name, members, *(other[name] for name in ORDER), join, other["max_clients"]))
        raise ConfigError("enough")

    monkeypatch.setattr(serve_module, "make_node", make)
    return calls


def serve(*arguments: str, code: int = 2, **environment: str) -> Result:
    result = CliRunner().invoke(main, ["serve", *arguments], env=environment)
    assert result.exit_code == code, result.output
    assert "Traceback" not in result.output
    return result


FILE = """
name = "file"
data_dir = "file-data"
insecure = true
log_format = "json"
[members]
file = "127.0.0.1:1"
b = "127.0.0.1:2"
[raft]
heartbeat_ms = 20
pre_vote = false
lease_margin = 0.25
"""


def test_flags_override_the_environment_and_that_overrides_the_file(tmp_path: Path, started_nodes: list[Any]) -> None:
    (tmp_path / "q.toml").write_text(FILE, encoding="utf-8")
    serve("--config", "q.toml")
    name, members, listen, data_dir, durability, insecure, raft, *_ = started_nodes.pop()
    assert (name, listen, str(data_dir), durability, insecure) == ("file", None, "file-data", "fsync", True)
    assert members == {"file": "127.0.0.1:1", "b": "127.0.0.1:2"}
    assert (raft.heartbeat_ms, raft.pre_vote, raft.lease_margin) == (20, False, 0.25)

    environment = {
        "QUORATE_CONFIG": "q.toml",
        "QUORATE_NAME": "env",
        "QUORATE_MEMBERS": "env=unix:x",
        "QUORATE_DATA_DIR": "env-data",
    }
    serve(**environment)
    assert started_nodes[-1][:2] == ("env", {"env": "unix:x"})
    assert str(started_nodes.pop()[3]) == "env-data"

    serve("--name", "flag", "--data-dir", "flag-data", "--raft", "heartbeat_ms=30", **environment)
    assert (started_nodes[-1][0], str(started_nodes[-1][3]), started_nodes[-1][6].heartbeat_ms) == (
        "flag",
        "flag-data",
        30,
    )
    assert started_nodes[-1][1] == {"env": "unix:x"}


def test_example_file_is_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    settings: dict[str, Any] = {}

    def make(name: str | None, peers: list[str], **other: Any) -> None:
        settings.update(other, name=name, peers=peers)
        raise ConfigError("enough")

    monkeypatch.setattr("quorate.node.autopilot.node.PeerNode", make)
    serve("--config", str(Path(__file__).parents[2] / "examples" / "deploy" / "quorate.toml"))
    assert settings["peers"] == ["10.0.0.1:7400", "10.0.0.2:7400", "10.0.0.3:7400"]
    assert settings["name"] is settings["members"] is settings["listen"] is None
    assert settings["data_dir"] == Path("/var/lib/quorate")
    assert (settings["durability"], settings["insecure"], settings["config"]) == ("fsync", False, RaftConfig())


def test_environment_variables_are_sufficient(started_nodes: list[Any]) -> None:
    serve(
        QUORATE_NAME="a",
        QUORATE_MEMBERS="a=h:1, b=h:2 c=[::1]:3",
        QUORATE_INSECURE="true",
        QUORATE_DURABILITY="memory",
        QUORATE_RAFT="heartbeat_ms=20, disk-stall-ms=5000",
        QUORATE_LOG_LEVEL="WARNING",
        QUORATE_LISTEN="0.0.0.0:7",
    )
    name, members, listen, data_dir, durability, insecure, raft, *_ = started_nodes.pop()
    assert (name, listen, data_dir, durability, insecure) == ("a", "0.0.0.0:7", None, "memory", True)
    assert members == {"a": "h:1", "b": "h:2", "c": "[::1]:3"}
    assert (raft.heartbeat_ms, raft.disk_stall_ms) == (20, 5000)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("name = 'a'\n[members]\na = 'h:1'\nhttp = 'h:2'", "q.toml, line 4: 'http' is below [members]"),
        ("name = 'a'\n[members]\na = 'h:1'\nb = 'h:1'", "a and b have the same address, h:1"),
        ("name = 'a'\ndata_dir = '$NOSUCH/data'", "unknown user or variable"),
        ("name = 'a'\0", "it has NUL bytes"),
        ("nam = 1", "unknown setting 'nam'; expected one of advertise"),
        ("name = 1", "invalid value 1 for name: expected text"),
        ("insecure = 'yes'", "invalid value 'yes' for insecure: expected true or false"),
        ("members = 'a'", "invalid value 'a' for members: expected a table"),
        ("name = ", "q.toml is not valid TOML"),
        ("", "q.toml sets neither"),
        pytest.param(f"peers = {'[' * 5000}{']' * 5000}", "q.toml is nested too deeply", id="deep list"),
        pytest.param(f"name{'.a' * 1500} = 1", "q.toml is nested too deeply", id="deep table"),
        ("name = 'a'\n[members]\na = 1", "invalid address 1 of a: expected text like 'host:port'"),
        (
            "name = 'a'\n[raft]\nheartbeat = 1",
            "unknown setting 'heartbeat=1'; expected NAME=VALUE with one of heartbeat_ms",
        ),
        ("name = 'a'\n[raft]\nheartbeat_ms = 'x'", "invalid value 'x' for heartbeat_ms: expected an integer"),
        ("name = 'a'\n[raft]\nheartbeat_ms = 1000", "must be at least twice heartbeat_ms"),
    ],
)
def test_invalid_file_is_refused(text: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "q.toml").write_text(text, encoding="utf-8")
    assert message in " ".join(
        serve("--config", "q.toml", "--listen", "unix:a", "--durability", "memory").output.split()
    )


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_file_may_have_a_byte_order_mark_and_windows_line_ends(
    encoding: str, tmp_path: Path, started_nodes: list[Any]
) -> None:
    (tmp_path / "q.toml").write_text(FILE.replace("\n", "\r\n"), encoding=encoding)
    serve("--config", "q.toml")
    assert started_nodes.pop()[1] == {"file": "127.0.0.1:1", "b": "127.0.0.1:2"}


def test_variables_may_have_quotes_and_a_home_directory(started_nodes: list[Any], tmp_path: Path) -> None:
    serve(
        QUORATE_NAME='"a"', QUORATE_MEMBERS="'a=h:1; b=h:2'", QUORATE_DATA_DIR="~/data", QUORATE_INSECURE='"true"',
        HOME=str(tmp_path),
    )  # fmt: skip
    name, members, _, data_dir, _, insecure, *_ = started_nodes.pop()
    assert (name, members, insecure) == ("a", {"a": "h:1", "b": "h:2"}, True)
    assert data_dir == tmp_path / "data"
    Path("~").mkdir()  # an earlier version created it, and it has the data
    serve(QUORATE_NAME="a", QUORATE_DATA_DIR="~", HOME=str(tmp_path))
    assert started_nodes.pop()[3] == Path("~")


@pytest.mark.parametrize("text", ["{} = 1", "size = '{}'", "log_level = '{}'", "[raft]\nheartbeat_ms = '{}'"])
def test_error_does_not_repeat_a_huge_setting(text: str, tmp_path: Path) -> None:
    (tmp_path / "q.toml").write_text(text.format("x" * 50_000), encoding="utf-8")
    output = serve("--config", "q.toml").output
    assert "more characters" in output
    assert len(output) < 1500


def test_misspelled_variable_is_refused_unless_its_setting_is_given(started_nodes: list[Any]) -> None:
    result = serve("--name", "a", QUORATE_DATADIR="d")
    assert (result.exit_code, started_nodes) == (2, [])
    assert "QUORATE_DATADIR; did you mean QUORATE_DATA_DIR?" in " ".join(result.stderr.split())
    serve("--name", "a", "--data-dir", "d", QUORATE_DATADIR="d", QUORATE_PEERS_PORT="tcp://10.0.0.1:7400")
    assert started_nodes


HERE = ("--name", "a", "--durability", "memory")
KEEPS = ("--name", "a", "--listen", "unix:a")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "'--name'"),
        (("--name", "a"), "set --members NAME=HOST:PORT"),
        ((*HERE, "--nosuch"), "No such option"),
        ((*HERE, "--members", "a"), "invalid member 'a': expected NAME=HOST:PORT"),
        ((*HERE, "--members", "a=h:1,a=h:2"), "member a is given twice"),
        ((*HERE, "--members", ","), "no members given"),
        ((*HERE, "--members", "b=h:1,c=h:2"), "node 'a' is not one of the members b, c; set --name to one of"),
        ((*HERE, "--members", "a=h"), "invalid address 'h': expected host:port"),
        ((*HERE, "--listen", "127.0.0.1:99999"), "expected host:port"),
        ((*HERE, "--listen", "a..b:7401"), "'a..b' is not a valid host name"),
        ((*HERE, "--listen", "no!host.invalid:1"), "not found"),  # libc asks no server for this name
        ((*HERE, "--listen", "0.0.0.0:1"), "quorate secret new"),
        ((*HERE, "--listen", "unix:a", "--http", "nowhere"), "invalid address"),
        ((*HERE, "--listen", "unix:a", "--data-dir", "d"), "stores nothing; omit one of them"),
        ((*HERE, "--join", "h:1"), "--join needs --listen"),
        ((*HERE, "--join", "h:1", "--members", "a=h:1"), "not both"),
        ((*HERE, "--join", "h", "--listen", "unix:a"), "invalid address 'h'"),
        ((*HERE, "--raft", "heartbeat_ms"), "unknown setting"),
        ((*HERE, "--raft", "pre_vote=maybe"), "for pre_vote: expected true or false"),
        (KEEPS, "set --data-dir DIR"),
        ((*KEEPS, "--data-dir", "foreign"), "has no data of Quorate (but 'thesis.tex'). Choose another"),
        ((*KEEPS, "--data-dir", "foreign/thesis.tex"), "a file has this name; choose another --data-dir"),
        (("--config", "missing.toml"), "does not exist"),
    ],
)  # fmt: skip
def test_invalid_settings_are_refused_with_advice(arguments: tuple[str, ...], message: str, tmp_path: Path) -> None:
    (tmp_path / "foreign").mkdir()
    (tmp_path / "foreign" / "thesis.tex").touch()
    assert message in " ".join(serve(*arguments).output.split())
    assert {path.name for path in (tmp_path / "foreign").iterdir()} == {"thesis.tex"}


def test_address_in_use_is_refused_with_advice() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        message = f"address {address} is already in use in this process; choose another one"
        assert message in serve(*HERE, "--listen", address).output
        assert message in serve(*HERE, "--listen", "unix:a", "--http", address).output


@pytest.mark.skipif(os.geteuid() == 0, reason="root writes everywhere")
def test_an_unwritable_directory_is_refused_with_advice(tmp_path: Path) -> None:
    (tmp_path / "closed").mkdir(mode=0o500)
    output = " ".join(serve(*KEEPS, "--data-dir", "closed/data").output.split())
    assert "make it accessible to the user that runs quorate, or choose another --data-dir" in output


def test_errors_of_the_system_come_with_advice(tmp_path: Path) -> None:
    for number, advice in ((13, "make it accessible"), (30, "read-only"), (28, "free some disk space")):
        with pytest.raises(ConfigError, match=f"data: .*{advice}"), serve_module.explaining_os_errors(Path("data")):
            raise OSError(number, os.strerror(number))
    with pytest.raises(OSError, match="too many"), serve_module.explaining_os_errors(None):
        raise OSError(24, "too many open files")


def test_directory_of_another_node_is_refused(tmp_path: Path) -> None:
    arguments = ("serve", "--members", "a=unix:a,b=unix:b", "--data-dir", "data")
    with Command(*arguments, "--name", "a", cwd=tmp_path) as node:
        node.line("started")
        assert "is open in another process" in serve(*arguments[1:], "--name", "b").output
        assert node.end() == 0
    assert "belongs to node 'a', not 'b'" in serve(*arguments[1:], "--name", "b", code=1).output


# Log lines


class Node:
    """The part of a node that the watch uses."""

    name, data_dir, durability = "a", None, "memory"

    def __init__(self) -> None:
        self.first_members = {1: ("a", "h:1"), 2: ("b", "h:2"), 3: ("c", "h:3")}
        self.join = ()
        self.seen = {
            "role": "follower", "term": 1, "leader": None, "disk": {"full": False},
            "connections": {"members": 1, "wrong_cluster": 0, "slow": 0},
        }  # fmt: skip

    def members(self, *, local: bool) -> list[SimpleNamespace]:
        return [SimpleNamespace(id=id, role="voter", trouble=None) for id in self.first_members]


def test_monitor_logs_only_changes() -> None:
    stream = io.StringIO()
    node = Node()
    monitor = NodeMonitor(node, configure_logging(stream, level="info", log_format="text"), SystemdNotifier({}))  # type: ignore[arg-type]
    monitor.leaderless_since = 0.0

    def look(now: float, **changed: Any) -> list[str]:
        node.seen.update(changed)
        stream.seek(0)
        stream.truncate()
        monitor.check(node.seen, now)
        return [line.split(" ", 1)[1] for line in stream.getvalue().splitlines()]

    assert look(0.0) == []
    assert look(4.0) == []
    assert [line[:22] for line in look(6.0)] == ["WARNING no leader for "]
    assert look(60.0) == []
    assert look(61.0, leader="b", term=2) == [
        "INFO leader node=a leader=b term=2 role=follower",
        "INFO leader found again node=a leader=b term=2",
    ]
    assert look(62.0, disk={"full": True})[0].startswith("WARNING no disk space")
    assert look(63.0) == []
    assert look(64.0, disk={"full": False}) == ["INFO disk space is available again node=a"]
    assert look(77.0, leader=None) == ["INFO no leader node=a term=2 role=follower"]


def test_failed_node_ends_the_command_with_its_reason() -> None:
    class Failed(Node):
        def status(self) -> dict[str, Any]:
            raise NodeFailed("the disk is gone")

    class Never:
        def wait(self, seconds: float) -> bool:
            return False

    stream = io.StringIO()
    monitor = NodeMonitor(Failed(), configure_logging(stream, level="info", log_format="text"), SystemdNotifier({}))  # type: ignore[arg-type]
    assert monitor.run(Never()) == 1  # type: ignore[arg-type]
    assert stream.getvalue().splitlines()[-1].endswith('ERROR the node failed node=a error="the disk is gone"')


def test_log_records_stay_on_one_line() -> None:
    stream = io.StringIO()
    log = configure_logging(stream, level="debug", log_format="text")
    log.debug("two\nlines", extra={"fields": {"text": 'a "b"\nc', "empty": "", "plain": "x"}})
    assert stream.getvalue().split(" ", 1)[1] == 'DEBUG two lines text="a \\"b\\"\\nc" empty="" plain=x\n'
    stream.truncate(0)
    stream.seek(0)
    configure_logging(stream, level="info", log_format="json").debug("not this")
    try:
        raise KeyError("x")
    except KeyError:
        logging.getLogger("quorate.part").exception("broken")
    document = json.loads(stream.getvalue())
    assert (document["level"], document["message"]) == ("ERROR", "broken")
    assert "KeyError" in document["trace"]
