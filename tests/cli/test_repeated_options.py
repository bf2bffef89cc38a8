"""An option that takes a list may be repeated, and no value is dropped without a word."""

import click
import pytest

from quorate.cli import main
from quorate.cli.inputs.options import ListOption, UrlOption


def parse(line):
    command, words = main, line.split()
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), words.pop(0))
    return command.make_context("quorate", words).params


def all_options(command=main):
    yield from (param for param in command.params if isinstance(param, click.Option))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from all_options(command.get_command(context, name))


@pytest.mark.parametrize(
    ("line", "name", "value"),
    [
        ("serve --peers a:1 --peers b:1,c:1", "peers", "a:1,b:1,c:1"),
        ("serve --join a:1 --join b:1", "join", "a:1,b:1"),
        ("serve --members a=a:1 --members b=b:1", "members", {"a": "a:1", "b": "b:1"}),
        ("torture --faults kill --faults clocks,disks", "faults", "kill,clocks,disks"),
        ("torture --faults theseus --faults theseus", "faults", "theseus"),
        ("torture --workloads locks --workloads=registers", "workloads", "locks,registers"),
        ("torture", "workloads", "all"),
        ("sim --seeds 1..3 --seeds 7", "seeds", [range(1, 4), range(7, 8)]),
        (f"snapshot restore {__file__} new --name a --members a --members b,c", "members", "a,b,c"),
    ],
)
def test_repeated_lists_are_joined(line, name, value):
    assert parse(line)[name] == value


def test_second_url_replaces_the_first_with_a_warning(capsys, monkeypatch):
    monkeypatch.setenv("QUORATE_URL", "quorate://c:1")
    assert parse("status")["url"] == "quorate://c:1"
    assert parse("status --url quorate://a:1 --url quorate://a:1")["url"] == "quorate://a:1"
    assert not capsys.readouterr().err
    assert parse("status --url quorate://a:1 --url quorate://b:1")["url"] == "quorate://b:1"
    assert "only the last --url is used" in capsys.readouterr().err


def test_every_option_with_a_list_or_a_url_notices_a_repetition():
    for option in all_options():
        if option.opts[0].endswith("-url"):
            assert isinstance(option, UrlOption), option
        elif (option.metavar or "").endswith(("LIST", "NAMES", ",…")):
            assert isinstance(option, ListOption) or option.multiple, option
