"""`quorate lock | elect | up`: options after the first word of COMMAND belong to COMMAND."""

from __future__ import annotations

import click
import pytest

from quorate.cli.commands.lock import elect, lock
from quorate.cli.commands.up import up


@pytest.mark.parametrize(
    ("words", "nonblock", "timeout", "command"),
    [
        ("job ./clean.sh -n", False, None, ["./clean.sh", "-n"]),
        ("job ./clean.sh -w 5 --json --timeout=3 --url x", False, None, "./clean.sh -w 5 --json --timeout=3 --url x"),
        ("job -n ./clean.sh -n", True, None, ["./clean.sh", "-n"]),
        ("-n job -w 5 ./clean.sh -w 7", True, 5.0, ["./clean.sh", "-w", "7"]),
        ("job -n -- ./clean.sh -n", True, None, ["./clean.sh", "-n"]),
        ("job -- ./clean.sh -- -n", False, None, ["./clean.sh", "--", "-n"]),
        ("-n -- job ./clean.sh -w 5", True, None, ["./clean.sh", "-w", "5"]),
        ("job -n", True, None, []),
        ("-w5 job", False, 5.0, []),
    ],
)
@pytest.mark.parametrize("runner", [lock, elect])
def test_options_end_at_the_command(
    runner: click.Command, words: str, nonblock: bool, timeout: float | None, command: str | list[str]
) -> None:
    parameters = runner.make_context("it", words.split()).params
    wanted = command.split() if isinstance(command, str) else command
    assert (parameters["name"], list(parameters["command"])) == ("job", wanted)
    assert (parameters["nonblock"], parameters["timeout"]) == (nonblock, timeout)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("90", 90.0), ("500ms", 0.5), ("2m", 120.0), ("1.5 h", 5400.0), ("5S", 5.0), (".5s", 0.5), ("0", 0.0)],
)
def test_a_duration_may_have_a_unit(text: str, seconds: float) -> None:
    assert lock.make_context("lock", ["-w", text, "job"]).params["timeout"] == seconds


def test_an_unknown_unit_is_named() -> None:
    with pytest.raises(click.BadParameter, match="unit 'months'; write seconds, or use ms, s"):
        lock.make_context("lock", ["-w", "2months", "job"])


def test_options_of_up_end_at_the_command() -> None:
    for words in ("--nodes 5 ./load.py --nodes 7 --json", "--nodes 5 -- ./load.py --nodes 7 --json"):
        parameters = up.make_context("up", words.split()).params
        assert (parameters["nodes"], parameters["as_json"]) == (5, False)
        assert parameters["command"] == ("./load.py", "--nodes", "7", "--json")
