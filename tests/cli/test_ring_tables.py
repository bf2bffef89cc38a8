"""The columns of another program's list of servers do not become nodes."""

import json

import pytest
from click.testing import CliRunner

from quorate import InvalidArgument
from quorate.cli import main
from quorate.cli.commands.ring.members import parse_members

TWEMPROXY = "".join(f"192.0.2.{number}:11211:1 cache{number}\n" for number in (1, 2, 3))


def test_lines_with_aliases_get_a_message():
    result = CliRunner().invoke(main, ["ring", "share", "-"], input=TWEMPROXY)
    assert result.exit_code != 0
    assert "'192.0.2.1:11211:1 cache1' has several words" in result.output


@pytest.mark.parametrize("text", [TWEMPROXY, "a 2\nb 3", "a,2,\nb,3,\n", "192.0.2.1\ta\r\n192.0.2.2\tb\r\n"])
def test_table_is_refused_also_if_the_shell_has_split_it(text):
    for texts in ([text], text.split()):
        with pytest.raises(InvalidArgument, match="alias or weight"):
            parse_members(texts)


@pytest.mark.parametrize("text", ["a b c d\n", "# all\na, b, c, d\n\n", "a # x y\nb\nc\nd", "a, b,\r\nc, d"])
def test_list_on_one_line_or_in_one_column_is_read(text):
    result = CliRunner().invoke(main, ["ring", "share", "-", "--json"], input=text)
    assert [row["node"] for row in json.loads(result.output)["nodes"]] == list("abcd")


def test_huge_word_gets_a_short_message():
    """A search that begins at each character would take hours."""
    result = CliRunner().invoke(main, ["ring", "share", "-"], input="x" * 2_000_000)
    assert result.exit_code != 0
    assert len(result.output) < 1000
