"""Durations, times and repeated or empty conditions. Each is read or refused before a command connects."""

from datetime import UTC, datetime

import click
import pytest
from click.testing import CliRunner

from quorate.cli import main
from quorate.cli.commands.app.run_repair import cancel
from quorate.cli.inputs.options import Seconds
from quorate.console.query import Query
from quorate.errors import InvalidArgument


def find_durations(command, path):
    for name in command.list_commands(None) if isinstance(command, click.Group) else ():
        yield from find_durations(command.get_command(None, name), f"{path} {name}")
    for option in command.params:
        is_duration = isinstance(option.type, Seconds) or "seconds" in option.opts[0] or option.metavar == "SECONDS"
        if is_duration:
            yield pytest.param(option, id=f"{path} {option.opts[0]}")


@pytest.mark.parametrize("option", list(find_durations(main, "quorate")))
def test_every_duration_is_read_alike(option, capsys):
    for text, seconds in {"90": 90, "1e3": 1000, "1h30m": 5400, "1H 30MIN": 5400, "1m1s500ms": 61.5}.items():
        assert option.type(text, option) == seconds
    assert capsys.readouterr().err == ""
    for text in "", " ", "d", "1h30", "1:30", "1,5h", "soon", "nan", "1mo", "-1h", "1M", "1M2d":
        with pytest.raises(click.BadParameter, match="1h30m"):
            option.type(text, option)


TIME_READERS = {
    "command": lambda text: cancel.make_context("cancel", ["office", "--since", text]).params["since"],
    "console": lambda text: Query(since=text).moment("since"),
}


@pytest.mark.parametrize("read", TIME_READERS.values(), ids=TIME_READERS)
def test_every_time_is_read_alike(read):
    for text in (
        "2026-03-01T22:00", "2026-03-01t22:00z", " 2026-03-01 22:00:00 UTC ", "2026-03-01T23:00+01:00",
        "2026-03-01 23:00:00 +0100", "2026-03-01 17:00:00-05", "2026-03-02+02:00", "2026-03-01T22:00:00.0Z",
    ):  # fmt: skip
        assert read(text) == datetime(2026, 3, 1, 22, tzinfo=UTC), text
    assert read("2026-03-01") == datetime(2026, 3, 1, tzinfo=UTC)
    for text in " ", "2h", "12:00", "1801011201200", "01/03/2026", "2026-03-01 12:00 CET", "0001-01-01T00:00+01:00":
        with pytest.raises((click.BadParameter, InvalidArgument), match="2026-03-01T12:00"):
            read(text)


CONDITIONS = {
    "--status": ("stuck", "failed"), "--stage": ("waiting", "delayed"), "--queue": "ab", "--group": "ab",
    "--error": "ab", "--line": "ab", "--arguments": "ab", "--since": ("2026-03-01", "2020-01-01"),
    "--before": ("2020-01-01", "2026-03-01"), "--older-than": ("7d", "1h"), "--newer-than": ("1h", "7d"),
}  # fmt: skip
RUN_COMMANDS = [f"runs {verb} office" for verb in ("list", "failures", "cancel", "resume")]


@pytest.fixture
def refusal(tmp_path):
    def run(command, *words):
        url = f"--url=unix:{tmp_path}/none"
        result = CliRunner().invoke(main, ["app", *command.split(), *words, url, "--timeout=0.01"])
        assert result.exit_code == 2, result.output
        return result.stderr

    return run


@pytest.mark.parametrize("command", RUN_COMMANDS)
@pytest.mark.parametrize("option", CONDITIONS)
def test_repeated_or_empty_condition_is_refused(refusal, command, option):
    assert "only once" in refusal(command, *(f"{option}={value}" for value in CONDITIONS[option]))
    for empty in "", " ":
        assert option in refusal(command, option, empty)


@pytest.mark.parametrize(
    ("command", "text"),
    [
        *((f"{command} --status waiting", "--stage waiting") for command in RUN_COMMANDS),
        *((f"{command} --stage failed", "--status failed") for command in RUN_COMMANDS),
        ("runs resume office --status stuck --from-step 5 --from-step 1", "only once"),
        ("messages office --drop 17 --drop all", "only once"),
        ("messages office --retry 17 --retry 18", "only once"),
        ("messages office --drop all --limit 5", "--limit and --after"),
        ("messages office --retry all --after x", "--limit and --after"),
        ("queues office mails --pause --task a --task b", "only once"),
        ("remove office --job a --job b", "only once"),
        ("state delete office Cart k --map a --map b", "only once"),
        ("state delete office Cart k --map a --item a --item b", "only once"),
    ],
)
def test_misplaced_condition_is_named(refusal, command, text):
    assert text in refusal(command)
