"""``manage.py quorate …``: runs the ``quorate`` command with the project's settings and URL."""

from __future__ import annotations

import contextlib
import itertools
import os
from argparse import REMAINDER, ArgumentParser
from collections.abc import Iterator, Sequence
from typing import Any

import click
from django.conf import settings
from django.core.management.base import CommandError

from quorate._process.inherited import reset_process
from quorate.app.common.django_tests import inherited_url, refuse_real_url
from quorate.app.django.base_command import ProcessAwareCommand
from quorate.app.django.connections import embedded_node, url
from quorate.app.django.project import find_aliases
from quorate.cli import main
from quorate.client.urls import VARIABLE
from quorate.errors import ConfigError, QuorateError

__all__ = ["Command"]


class QuorateCommand(ProcessAwareCommand):
    """The management command ``quorate``."""

    help = "Run any command of `quorate` with the URL of this project, such as: quorate app status django"
    requires_system_checks: Sequence[str] = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Take all words after Django's own options."""
        parser.add_argument("args", nargs=REMAINDER, metavar="COMMAND ...", help="Without any, list the commands.")

    def handle(self, *words: str, **options: Any) -> None:
        """Run the command."""
        if self.owns_process:
            reset_process()
        try:
            with contextlib.ExitStack() as stack:
                own_words = list(itertools.takewhile("--".__ne__, words))  # the rest is a program to run
                if _needs_url(own_words):
                    stack.enter_context(_project_url(_choose_alias(own_words)))
                main.main(list(words or ["--help"]), prog_name="manage.py quorate")
        except QuorateError as error:
            raise CommandError(str(error), returncode=2 if isinstance(error, ConfigError) else 1) from error
        except SystemExit as exit:  # click always ends with this
            if exit.code and self.owns_process:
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


def _choose_alias(words: Sequence[str]) -> str:
    """Return the database alias of the first app on the command line, or else that of the project's first app."""
    aliases = {app.name: alias for app, alias in find_aliases().items()}
    if target := getattr(settings, "QUORATE_APP", None):
        aliases[target] = "default"
    return next((aliases[word] for word in (*words, *aliases) if word in aliases), "default")


@contextlib.contextmanager
def _project_url(alias: str) -> Iterator[None]:
    """Set QUORATE_URL. Beside an SQLite file, also run the node while no worker does."""
    refuse_real_url(inherited_url(url(alias)))
    former = os.environ.get(VARIABLE)
    with embedded_node(alias):
        os.environ[VARIABLE] = url(alias)
        try:
            yield
        finally:
            del os.environ[VARIABLE]
            if former is not None:
                os.environ[VARIABLE] = former
