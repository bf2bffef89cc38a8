"""Lists and paths as people type them are read as meant, or refused with the form to write."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import quorate
from cli.running import invoke
from quorate.backends.environment import with_environment
from quorate.backends.tls import context_of
from quorate.backends.urls import parse_service_url
from quorate.cli import main
from quorate.cli.commands.app.admin import read_json
from quorate.cli.commands.ring.members import parse_members
from quorate.cli.inputs.options import PathParam
from quorate.cli.inputs.settings import MembersParam
from quorate.postgres.url import parse_url


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("a # old rack", ["a"]),
        ("\ufeff# nodes\r\na,#was b:1,5\r\n#c\r\nd", ["a", "d"]),
        ('rack#1 "#2" [::1]:80:1', ["rack#1", "#2", "[::1]:80"]),
    ],
)
def test_comments_are_not_nodes(text: str, names: list[str]) -> None:
    assert [member.name for member in parse_members([text])] == names


@pytest.mark.parametrize(
    "texts", [["a", "#", "old"], ["a // old"], ["- a\n- b"], ['["a", "b"]'], ["a (old)"], ["a = 2"]]
)
def test_other_markup_in_a_list_of_nodes_is_refused(texts: list[str]) -> None:
    with pytest.raises(quorate.InvalidArgument, match="comment"):
        parse_members(texts)


def test_members_may_have_comments_and_spaces() -> None:
    assert MembersParam().convert("a = h:1  # was c=h:3\nb=h:2", None, None) == {"a": "h:1", "b": "h:2"}


@pytest.mark.parametrize(
    ("options", "environment", "message"),
    [
        (["--config", "quorate.toml"], {}, "the path is empty"),
        (["--data-dir", " "], {}, "the path is empty"),
        (["--data-dir", "$DATA"], {"DATA": ""}, "the path is empty"),
        ([], {"QUORATE_DATA_DIR": '""'}, "the path is empty"),
    ],
)
def test_empty_data_directory_is_refused(tmp_path: Path, options: list[str], environment: dict, message: str) -> None:
    (tmp_path / "quorate.toml").write_text('data_dir = ""')
    result = invoke("serve", "--name=a", "--listen=unix:a", *options, cwd=tmp_path, **environment)
    assert result.exit_code == 2
    assert message in result.output
    assert [path.name for path in tmp_path.iterdir()] == ["quorate.toml"]


def test_embedded_node_refuses_an_empty_data_directory() -> None:
    with pytest.raises(quorate.ConfigError, match="data_dir is empty"):
        quorate.Node("a", data_dir="")


def test_invisible_character_in_a_file_of_settings_is_shown(tmp_path: Path) -> None:
    (tmp_path / "quorate.toml").write_text('# pasted\nname =\xa0"a"', encoding="utf-8")
    assert r"=\xa0" in invoke("serve", "--config", "quorate.toml", cwd=tmp_path).output


def test_every_path_option_expands_the_home_directory() -> None:
    def parameters(command: click.Command) -> Iterator[click.Parameter]:
        yield from command.params
        if isinstance(command, click.Group):
            context = click.Context(command)
            for name in command.list_commands(context):
                yield from parameters(command.get_command(context, name))

    paths = [one for one in parameters(main) if isinstance(one.type, click.Path)]
    assert len(paths) > 15
    assert [one.name for one in paths if not isinstance(one.type, PathParam)] == []


@pytest.mark.parametrize("name", ["$HOME.svg", "ring$1.svg", "~ring.svg", "a$b/ring.svg"])
def test_name_of_a_file_may_have_a_dollar_sign_or_a_tilde(name: str, tmp_path: Path) -> None:
    (tmp_path / "a$b").mkdir()
    assert invoke("ring", "draw", "a", "b", "--svg", name, cwd=tmp_path, HOME="home").exit_code == 0
    assert (tmp_path / name).exists()


def test_file_of_json_and_data_directory_may_be_in_the_home_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home := tmp_path / "home").mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(tmp_path)
    (home / "file.json").write_text("[1]")
    assert read_json(b"@~/file.json") == b"[1]"
    with quorate.Node("a", data_dir="~/data") as node, node.client() as client:
        client.put("key", b"value")
    assert invoke("snapshot", "save", "~/data", "~/backup", cwd=tmp_path, HOME=str(home)).exit_code == 0
    assert sorted(path.name for path in home.iterdir()) == ["backup", "data", "file.json"]
    (tmp_path / "~" / "data").mkdir(parents=True)  # an earlier release has taken the name literally
    with quorate.Node("a", data_dir="~/data"):
        assert (tmp_path / "~" / "data" / "IDENTITY").exists()


def test_files_in_urls_and_variables_may_be_in_the_home_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "token").write_text("abc")
    url = with_environment(parse_service_url("consul://127.0.0.1:1?ca=~/ca.pem"), {"CONSUL_HTTP_TOKEN_FILE": "~/token"})
    assert url.password == "abc"
    with pytest.raises(quorate.ConfigError, match=re.escape(f"{tmp_path}/ca.pem")):
        context_of(url)
    assert parse_url("postgresql://127.0.0.1/db?sslrootcert=~/ca.pem").files == {"sslrootcert": f"{tmp_path}/ca.pem"}
