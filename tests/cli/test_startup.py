"""The command loads only the modules that it needs, and turns errors into messages and exit codes."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from python_path import python_path
from quorate import cli
from quorate.errors import InvalidArgument, NoQuorum, QuorateError


def run_fresh(*arguments: str, importing: Sequence[str] = ()) -> tuple[str, set[str]]:
    """Run the command in a new interpreter. Return its output and the modules that it has loaded."""
    code = (
        f"import {', '.join(['sys', *importing])}\n"
        "from quorate.cli import main\n"
        "main(standalone_mode=False)\n"
        "print(*sys.modules, file=sys.stderr)\n"
    )
    done = subprocess.run([sys.executable, "-c", code, *arguments], check=True, capture_output=True, text=True)
    return done.stdout, set(done.stderr.split())


def test_help_lists_every_command_without_loading_one() -> None:
    output, modules = run_fresh("--help")
    assert [name for name in cli.COMMANDS if f"\n  {name} " not in output] == []
    assert "quorate.cli" in modules
    assert [name for name in modules if name.startswith(("quorate.cli.", "quorate.ring", "rich"))] == []


def test_small_commands_load_neither_rich_nor_a_server() -> None:
    commands = [f"quorate.cli.commands.{name}" for name in ("keys", "lock", "serve", "up")]
    output, modules = run_fresh("ring", "where", "--nodes", "n1", "key", importing=commands)
    assert output == "key\tn1\n"
    assert modules >= set(commands)
    assert modules & {"rich", "http.server", "http.client", "html"} == set()


def test_ring_command_loads_no_client() -> None:
    output, modules = run_fresh("ring", "where", "--nodes", "n1", "key")
    assert output == "key\tn1\n"
    assert [name for name in modules if name.startswith(("quorate.client", "quorate.api", "quorate.cli.data"))] == []


def test_helpers_import_no_command() -> None:
    package = Path(cli.__file__).parent
    helpers = [path for path in package.glob("*/*.py") if path.parent.name != "commands"]
    assert helpers
    assert [path.name for path in helpers if "quorate.cli.commands" in path.read_text(encoding="utf-8")] == []


@pytest.mark.parametrize("name", sorted(cli.COMMANDS))
def test_every_command_loads_and_has_help(name: str) -> None:
    shown = CliRunner().invoke(cli.main, [name, "--help"])
    assert shown.exit_code == 0
    assert f"quorate {name}" in shown.output or f"main {name}" in shown.output
    assert "None" not in shown.output


def test_unknown_command_is_a_usage_error() -> None:
    shown = CliRunner().invoke(cli.main, ["rings"])
    assert shown.exit_code == 2
    assert "rings" in shown.output


@pytest.mark.parametrize(
    ("error", "code"), [(InvalidArgument("weight -1 is negative"), 2), (NoQuorum("2 of 3 members do not answer"), 1)]
)
def test_error_of_the_library_is_a_message_without_a_traceback(error: QuorateError, code: int) -> None:
    @click.command()
    def failing() -> None:
        raise error

    group = cli.LazyGroup("quorate")
    group.add_command(failing)
    group.get_command = lambda ctx, name: failing  # type: ignore[method-assign]
    shown = CliRunner().invoke(group, ["failing"])
    assert shown.exit_code == code
    assert str(error) in shown.output
    assert "Traceback" not in shown.output


def test_interrupt_during_the_start_prints_nothing(tmp_path: Path) -> None:
    (tmp_path / "click.py").write_text("raise KeyboardInterrupt")
    done = subprocess.run(
        [sys.executable, "-m", "quorate", "status"],
        env={**os.environ, "PYTHONPATH": python_path(tmp_path)},
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "")
