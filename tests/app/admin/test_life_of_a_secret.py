"""Searches every output for the word that ``secret_story.py`` has hidden in its values, and used as a password."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import click
import pytest

from app.support.hidden_values import TRACES, VISIBLE, WORD
from app.support.secret_places import CHANGING_COMMANDS, OTHER_COMMANDS, READING_COMMANDS, REVEALING_COMMANDS
from python_path import python_path
from quorate.cli import main
from quorate.console.server import Console

TESTS = Path(__file__).parents[2]
PLACES_WITH_VALUES = ["Sentry", "log", "exceptions", "variables", "Django's report", "repr", "HTTP", "all commands"]
ROUTES = Console(None, None, None, False).application().routes
PLACES = [
    *PLACES_WITH_VALUES, "metrics", "traces", "standard streams",
    *(f"quorate {name}" for name in READING_COMMANDS | CHANGING_COMMANDS),
    *(f"page {route.path}" for route in ROUTES if route.path != "/static"),
]  # fmt: skip


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("service", ["nodes", pytest.param("postgres", marks=pytest.mark.slow)])
def test_no_output_shows_a_hidden_value(service, request, tmp_path):
    if service == "nodes":
        url = request.getfixturevalue("url")
    else:
        server = request.getfixturevalue("database")
        server.sql(f"CREATE ROLE teller LOGIN PASSWORD '{WORD}'", "CREATE DATABASE vault OWNER teller")
        url = f"postgresql://teller:{WORD}@127.0.0.1:{server.port}/vault"
    paths = python_path(TESTS)
    environment = os.environ | {"PYTHONPATH": paths, "QUORATE_URL": f"{url}?timeout=120"}
    story = subprocess.run(
        [sys.executable, "-m", "app.support.secret_story"],
        cwd=tmp_path, env=environment, capture_output=True, text=True,
    )  # fmt: skip
    assert story.returncode == 0, story.stderr
    shown = json.loads((tmp_path / "shown.json").read_text()) | {"standard streams": [story.stdout, story.stderr]}

    assert {place: leaks[:3] for place, texts in shown.items() if (leaks := find_leaks(texts))} == {}
    assert [place for place in PLACES if not shown.get(place)] == []
    assert [place for place in PLACES_WITH_VALUES if not any(VISIBLE in text for text in shown[place])] == []
    assert any('"login":"Login(' in event for event in shown["Sentry"]), "the program's frames keep their variables"


def find_leaks(texts):
    """Return what precedes each form of the word."""
    ends = [(text, text.find(trace) + len(trace)) for text in texts for trace in TRACES if trace in text]
    return [text[max(end - 300, 0) : end] for text, end in ends]


def list_commands(group, prefix=""):
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group) and prefix + name not in OTHER_COMMANDS:
            yield from list_commands(command, f"{prefix}{name} ")
        else:
            yield prefix + name


def test_every_command_is_searched_or_has_a_reason_not_to_be():
    assert set(list_commands(main)) == {*READING_COMMANDS, *CHANGING_COMMANDS, *REVEALING_COMMANDS, *OTHER_COMMANDS}


def test_manual_lists_the_commands_that_reveal_values():
    page = (TESTS.parent / "docs/reference/values.md").read_text("utf-8")
    section = page.partition("### Where the real values are")[2].partition("\n#")[0]
    assert set(REVEALING_COMMANDS) <= set(re.findall(r"`(?:quorate )?([a-z ]+)`", section))
