"""`quorate get | put | delete | range | watch`: unchanged bytes, and lists as text and as JSON."""

from __future__ import annotations

import base64
import contextlib
import json
import os
from collections.abc import Iterator
from typing import Any

import pytest
from click.testing import CliRunner, Result

import quorate
from cli.running import until
from quorate.api.client import Client
from quorate.cli import main
from quorate.engine import messages
from quorate.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A cluster of one node in this process, which all commands use."""
    with quorate.local() as client:
        for command in ("keys", "limits", "members"):
            monkeypatch.setattr(f"quorate.cli.commands.{command}.connect", lambda url: contextlib.nullcontext(client))
        yield client


def run(*arguments: str, code: int = 0, stdin: bytes | None = None) -> Result:
    result = CliRunner().invoke(main, arguments, input=stdin)
    assert result.exit_code == code, result.output
    assert "Traceback" not in result.output
    return result


def run_json(*arguments: str, **options: Any) -> Any:
    return json.loads(run(*arguments, "--json", **options).stdout)


def test_value_is_printed_unchanged(client: Client) -> None:
    revision = int(run("put", "greeting", "hello").stdout)
    assert run("get", "greeting").stdout_bytes == b"hello"
    assert run("get", "greeting", "--local").stdout_bytes == b"hello"
    data = bytes(range(256)) * 3
    assert run_json("put", "binary", stdin=data)["revision"] > revision
    assert run("get", "binary").stdout_bytes == data
    report = run_json("get", "binary")
    assert base64.b64decode(report["value_base64"]) == data
    assert (report["key"], report["version"]) == ("binary", 1)
    assert "no such key: 'nothing'" in run("get", "nothing", code=1).output


def test_failed_condition_has_an_exit_code_and_a_reason(client: Client) -> None:
    first = run_json("put", "k", "1", "--if-revision", "0")["revision"]
    assert (
        f"not written: 'k' is at revision {first}, not missing"
        in run("put", "k", "2", "--if-revision", "0", code=1).output
    )
    assert run_json("put", "k", "2", "--if-revision", str(first))["revision"] > first
    assert (
        "not written: 'other' is missing, not at revision 9"
        in run("put", "other", "2", "--if-revision", "9", code=1).output
    )
    assert client.get("k").value == b"2"  # type: ignore[union-attr]


def test_range_prints_lists_and_json(client: Client) -> None:
    client.put_many({"a/1": b"one", "a/2": b"\x1b[2J", "b/1": b"x" * 300})
    shown = run("range").stdout
    assert "\\x1b[2J" in shown
    assert "\x1b" not in shown
    assert "(300 bytes)" in shown
    assert [line.split()[0] for line in shown.splitlines()] == ["key", "a/1", "a/2", "b/1"]
    assert [key["key"] for key in run_json("range", "a/2")["keys"]] == ["a/2", "b/1"]
    assert [key["key"] for key in run_json("range", "a", "b")["keys"]] == ["a/1", "a/2"]
    report = run_json("range", "--prefix", "a/", "--limit", "1", "--keys-only")
    assert report["more"] is True
    assert [set(key) & {"key", "value"} for key in report["keys"]] == [{"key"}]
    assert "only the first key is shown" in run("range", "--limit", "1").stdout
    assert run("range", "--count", "--prefix", "a/").stdout == "2\n"
    assert run_json("range", "--count", "--local") == {"count": 3}
    assert "not both" in run("range", "a", "--prefix", "b", code=2).output
    assert run("delete", "a/1").stdout == "1\n"
    assert run_json("delete", "a/1") == {"deleted": 0}
    assert run("delete", "a/", "--prefix").stdout == "1\n"
    assert run("range", "--count").stdout == "1\n"


def test_watch_prints_changes(client: Client) -> None:
    before = client.put("start", b"")
    revisions = [client.put("w/1", b"one"), client.put("other", b""), client.put("w/2", b"\xff")]
    client.delete("w/1")
    lines = run("watch", "w/", "--prefix", "--revision", str(before), "--count", "3").stdout.splitlines()
    assert lines[:2] == [f"{revisions[0]} put w/1 = one", f"{revisions[2]} put w/2 = \\xff"]
    assert lines[2].endswith("delete w/1")
    shown = run("watch", "w/2", "--revision", str(before), "--count", "1", "--json").stdout
    assert json.loads(shown)["value_base64"] == "/w=="


def test_an_empty_value_is_stored_only_on_request(client: Client) -> None:
    """An empty value is usually a mistake: `quorate put KEY $UNSET` in a script."""
    for key, advice in (("k", "store an empty value"), ("config/rate=5", "`quorate put config/rate 5`")):
        assert advice in run("put", key, stdin=b"", code=2).output
        assert client.get(key) is None
    run("put", "k", "")
    assert client.get("k").value == b""  # type: ignore[union-attr]
    run("put", "k", stdin=b"100\n")
    assert client.get("k").value == b"100\n"  # type: ignore[union-attr]
    with pytest.raises(quorate.Rejected, match="trailing newline"):
        client.increment("k")


def test_every_key_is_deleted_only_on_request(client: Client) -> None:
    client.put_many({"a": b"", "b": b""})
    for arguments in (("--prefix", ""), (), ("--all", "a"), ("--all", "--prefix")):
        assert "--all" in run("delete", *arguments, code=2).output
    assert client.count() == 2
    assert run("delete", "--all").stdout == "2\n"


def test_keys_and_values_may_have_any_bytes(client: Client) -> None:
    """A shell passes any bytes, so a key may have another encoding than UTF-8."""
    key, value = b"caf\xe9", b"\xff\xfe"
    run("put", os.fsdecode(key), os.fsdecode(value))
    assert client.get(key).value == value  # type: ignore[union-attr]
    assert run("get", os.fsdecode(key)).stdout_bytes == value
    assert "caf\\xe9" in run("range", "--prefix", os.fsdecode(key)).stdout
    assert run("delete", os.fsdecode(key)).stdout == "1\n"


def test_a_value_that_looks_like_an_option_needs_two_dashes(client: Client) -> None:
    assert "write -- before it" in run("put", "k", "-5", code=2).output
    run("put", "k", "--", "-5")
    assert client.get("k").value == b"-5"  # type: ignore[union-attr]


def test_text_is_neither_markup_nor_an_emoji_code(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    key = "app:key:1/[red]" + "x" * 200
    client.put(key, b":smile: [/]")
    assert run("range").stdout.splitlines()[1].startswith(f"{key}  :smile: [/]")
    assert run("watch", key, "--revision", "0", "--count", "1").stdout.endswith(f"{key} = :smile: [/]\n")


def test_largest_clients_are_shown_beside_their_limits(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    until(lambda: client.status()["store"]["version"] >= 3)
    run("limits", "client_sessions=1,000", "client_bytes=2MiB")
    with client.session(label="billing@a"), client.session(label="billing@b"), client.session(label="shop@a") as shop:
        client.put("k", b"x" * 1_000_000, session=shop)
        lines = run("limits", "--clients").stdout.splitlines()
        assert [line.split()[0] for line in lines[:3]] == ["client", "shop", "billing"]
        assert "2 of 1,000" in lines[2]
        found = run_json("limits", "--clients")
        assert found["clients"][0] == {"name": "shop", "sessions": 1, "permits": 0, "bytes": 1_000_057}
        assert found["limits"]["client_bytes"] == 2 << 20
    # A store that does not count yet refuses the question, as this node refuses question 99.
    unknown = messages.clients_query(20).replace(b"\x07", b"\x63")
    monkeypatch.setattr(messages, "clients_query", lambda count: unknown)
    assert "only after all members have run" in " ".join(run("limits", "--clients", code=1).output.split())


def test_limits_are_named(client: Client) -> None:
    assert str(KEY_BYTES_MAX) in run("put", "k" * (KEY_BYTES_MAX + 1), "v", code=2).output
    assert str(VALUE_BYTES_MAX) in run("put", "k", code=2, stdin=bytes(VALUE_BYTES_MAX + 1)).output
    assert "cannot be empty" in run("put", "", "v", code=2).output
    assert "--timeout" in run("get", "k", "--timeout", "0", code=2).output


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("", "quorate up"),
        ("127.0.0.1:7400", "quorate://"),
        ("http://127.0.0.1:7400", "quorate://"),
        ("redis://h", "quorate://"),
    ],
)
@pytest.mark.parametrize("command", [("get", "k"), ("status",), ("members", "list")])
def test_invalid_address_is_refused_with_advice(
    command: tuple[str, ...], url: str, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("QUORATE_URL", raising=False)
    assert message in run(*command, *(("--url", url) if url else ()), code=2).output
