"""Lists and paths as people type them are read as meant, or refused with the form to write."""

from __future__ import annotations

from pathlib import Path

import pytest

import quorate
from cli.running import invoke
from quorate.cli.commands.ring.members import parse_members
from quorate.cli.inputs.settings import MembersParam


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
