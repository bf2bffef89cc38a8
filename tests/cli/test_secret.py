"""`quorate secret`: private files, the rights of grants, and mistakes."""

from __future__ import annotations

import json
import stat
from pathlib import Path

import pytest
from click.testing import CliRunner

import quorate
from cli.running import Command
from quorate.cli import main


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("QUORATE_SECRET", raising=False)


def secret(*arguments: str, code: int = 0) -> str:
    result = CliRunner().invoke(main, ["secret", *arguments])
    assert result.exit_code == code, result.output
    return result.output


def test_files_of_one_cluster_show_the_same_id_and_never_the_key() -> None:
    secret("new", "cluster.key")
    assert stat.S_IMODE(Path("cluster.key").stat().st_mode) == 0o600
    secret("grant", "shop", "--secret", "cluster.key", "--read", "a b/", "--write", "shop/", "-o", "shop.key")
    assert stat.S_IMODE(Path("shop.key").stat().st_mode) == 0o600
    cluster, grant = secret("show", "cluster.key"), secret("show", "shop.key")
    assert cluster.split()[0] == grant.split()[0]
    assert "grant for shop: read 'a b/', write 'shop/'" in grant
    for name, shown in (("cluster.key", cluster), ("shop.key", grant)):
        assert Path(name).read_text().split()[-1] not in shown
    [line] = json.loads(secret("show", "shop.key", "--json"))
    assert line["identity"].endswith("client shop r=a%20b/ w=shop/")


def test_second_secret_is_appended() -> None:
    secret("new", "cluster.key")
    first = secret("show", "cluster.key")
    secret("new", "cluster.key", "--add")
    assert secret("show", "cluster.key").startswith(first)
    assert len(secret("show", "cluster.key").splitlines()) == 2


def test_revoked_grants_are_shown_and_cannot_be_created_again() -> None:
    secret("new", "cluster.key")
    with Path("cluster.key").open("a") as file:
        file.write("refuse  shop \n")
    assert secret("show", "cluster.key").splitlines()[1:] == ["revoked: grants of shop"]
    output = secret("grant", "shop", "--secret", "cluster.key", "--operator", "-o", "shop.key", code=2)
    assert "choose another name" in " ".join(output.split())
    assert not Path("shop.key").exists()
    secret("grant", "shop2", "--secret", "cluster.key", "--operator", "-o", "shop.key")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["new", "cluster.key"], "secrets are never overwritten"),
        (["new", "no/such/folder"], "cannot write no/such/folder: no/such is not a directory"),
        (["new", "shop.key", "--add"], "shop.key contains a grant"),
        (["grant", "a", "-o", "x"], "Missing option '--secret'"),
        (["grant", "a", "--secret", "cluster.key", "-o", "x"], "this grant would allow nothing"),
        (["grant", "a b", "--secret", "cluster.key", "--operator", "-o", "x"], "invalid name 'a b'"),
        (["grant", "cluster", "--secret", "cluster.key", "--operator", "-o", "x"], "and not 'cluster'"),
        (["grant", "a", "--secret", "cluster.key", "--operator", "--read", "a", "-o", "x"], "omit --read"),
        (["grant", "a", "--secret", "cluster.key", "--read", "a" * 512, "-o", "x"], "use a common prefix"),
        (["grant", "a", "--secret", "shop.key", "--operator", "-o", "x"], "use the secret of the cluster"),
        (["show", "nothing.key"], "No such file or directory"),
    ],
)
def test_mistakes_say_what_to_do(arguments: list[str], message: str) -> None:
    secret("new", "cluster.key")
    secret("grant", "shop", "--secret", "cluster.key", "--operator", "-o", "shop.key")
    assert message in " ".join(secret(*arguments, code=2).split())
    assert not Path("x").exists()


def append(text: str, file: str = "cluster.key") -> None:
    Path(file).write_bytes(Path(file).read_bytes() + text.encode())


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("refuse billing  # leaked", ["billing"]),
        ("refuse billing#leaked", ["billing"]),
        ("refuse billing, reports", ["billing", "reports"]),
        ("refuse billing reports;", ["billing", "reports"]),
        ('refuse "billing"', ["billing"]),
        ("Refuse:\t'billing'\r\n", ["billing"]),
        ("# leaked\rrefuse billing\r", ["billing"]),
    ],
)
def test_refuse_line_is_read_as_meant(line: str, names: list[str]) -> None:
    secret("new", "cluster.key")
    append(line)
    assert secret("show", "cluster.key").splitlines()[1:] == [f"revoked: grants of {name}" for name in names]


@pytest.mark.parametrize(
    "names", ["", "# billing", "billing/", "bill*", '"billing', "“billing”", "billing (leaked)", "a // b", "a" * 65]
)
def test_refuse_line_that_names_no_grant_is_an_error(names: str) -> None:
    secret("new", "cluster.key")
    append(f"refuse {names}\n")
    output = " ".join(secret("show", "cluster.key", code=2).split())
    assert "line 2" in output
    assert "`refuse NAME" in output


def test_refuse_line_in_a_grant_is_reported() -> None:
    secret("new", "cluster.key")
    secret("grant", "shop", "--secret", "cluster.key", "--operator", "-o", "shop.key")
    append("refuse shop\n", "shop.key")
    assert "not revoked: shop" in secret("show", "shop.key")
    with pytest.raises(quorate.ConfigError, match="revokes nothing"):
        quorate.connect("unix:no-node", secret="shop.key")


def test_second_secret_is_not_appended_to_an_unfinished_line() -> None:
    secret("new", "cluster.key")
    append("# no line end")
    secret("new", "cluster.key", "--add")
    assert len(secret("show", "cluster.key").splitlines()) == 2


def test_running_node_logs_an_error_for_an_invalid_line(tmp_path: Path) -> None:
    secret("new", "cluster.key")
    settings = "--name a --listen unix:a --durability memory --secret cluster.key"
    with Command("serve", *settings.split(), cwd=tmp_path) as node:
        node.line("started")
        with open("cluster.key", "a") as file:
            file.write("refuse billing/\n")
        line = node.line("line 2")
        assert " ERROR " in line
        assert "no new `refuse` line is in force" in line
