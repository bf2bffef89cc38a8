"""``manage.py quorate …``: runs the ``quorate`` command with the project's settings and URL."""

from __future__ import annotations

import contextlib
import os
from argparse import REMAINDER, ArgumentParser
from collections.abc import Iterator, Sequence
from typing import Any

import click
from django.core.management.base import BaseCommand, CommandError

from quorate._inherited import reset_process
from quorate.app.django.connections import embedded_node, url
from quorate.app.django.project import find_aliases
from quorate.cli import main
from quorate.client.urls import VARIABLE
from quorate.errors import ConfigError, QuorateError

__all__ = ["Command"]


class QuorateCommand(BaseCommand):  # type: ignore[misc]
    """The management command ``quorate``."""

    help = "Run any command of `quorate` with the URL of this project, such as: quorate app status django"
    requires_system_checks: Sequence[str] = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Take all words after Django's own options."""
        parser.add_argument("args", nargs=REMAINDER, metavar="COMMAND ...", help="Without any, list the commands.")

    def handle(self, *words: str, **options: Any) -> None:
        """Run the command."""
        if self._called_from_command_line:
            reset_process()
        try:
            with contextlib.ExitStack() as stack:
                if _needs_url(words):
                    aliases = find_aliases()
                    alias = next((aliases[app] for app in aliases if app.name in words), None)
                    stack.enter_context(_project_url(alias or next(iter(aliases.values()), "default")))
                main.main(list(words or ["--help"]), prog_name="manage.py quorate")
        except QuorateError as error:
            raise CommandError(str(error), returncode=2 if isinstance(error, ConfigError) else 1) from error
        except SystemExit as exit:  # click always ends with this
            if exit.code and self._called_from_command_line:
                raise
            if exit.code:
                raise CommandError("the command has failed: see its error above", returncode=exit.code) from None


Command = QuorateCommand  # Django looks for this name


def _needs_url(words: Sequence[str]) -> bool:
    """Return whether the words name a command that takes a URL, and give it none."""
    if any(word.partition("=")[0] in ("--url", "--help", "-h") for word in words):
        return False
    commands: list[click.Command] = [main]
    for word in words:
        if isinstance(group := commands[-1], click.Group):
            commands += filter(None, [group.get_command(click.Context(group), word)])
    return any(parameter.envvar == VARIABLE for command in commands for parameter in command.params)


@contextlib.contextmanager
def _project_url(alias: str) -> Iterator[None]:
    """Set QUORATE_URL. Beside an SQLite file, also run the node while no worker does."""
    former = os.environ.get(VARIABLE)
    with embedded_node(alias):
        os.environ[VARIABLE] = url(alias)
        try:
            yield
        finally:
            del os.environ[VARIABLE]
            if former is not None:
                os.environ[VARIABLE] = former
