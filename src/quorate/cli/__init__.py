"""The ``quorate`` command.

This file imports each command when it is called, and turns exceptions into messages and exit codes: 0 for success, 1
for a failure, and 2 for a usage error.

The commands are in ``commands``. Their helpers are in ``inputs``, ``output``, ``processes`` and ``data``, which never
import a command.
"""

from __future__ import annotations

import errno
import importlib
import io
import os
import re
import sys
from typing import Any, Final

import click

from quorate.errors import ConfigError, EmptyRing, InvalidArgument, LimitExceeded, QuorateError, shortened
from quorate.version import __version__

__all__ = ["main", "visible"]

COMMANDS: Final[dict[str, tuple[str, str, str]]] = {
    # name: (module, attribute, summary for `quorate --help`)
    "app": ("quorate.cli.commands.app", "app", "Run and manage the workers of an app."),
    "bench": ("quorate.cli.commands.bench", "bench", "Benchmark a cluster against this machine's disk and network."),
    "check": ("quorate.cli.commands.check", "check", "Verify the data directory of a stopped node."),
    "console": ("quorate.cli.commands.console", "console", "Show the cluster and its apps in a browser."),
    "delete": ("quorate.cli.commands.keys", "delete", "Delete a key, or all keys with a prefix."),
    "elect": ("quorate.cli.commands.lock", "elect", "Run a command on exactly one host."),
    "get": ("quorate.cli.commands.keys", "get", "Print the value of a key."),
    "limits": ("quorate.cli.commands.limits", "limits", "Show or change the limits of the store."),
    "lock": ("quorate.cli.commands.lock", "lock", "Run a command while holding a lock, like flock(1)."),
    "members": ("quorate.cli.commands.members", "members", "List and change the members of the cluster."),
    "partitions": ("quorate.cli.commands.partitions", "partitions", "Show which process owns each partition."),
    "put": ("quorate.cli.commands.keys", "put", "Set a key."),
    "range": ("quorate.cli.commands.keys", "range_", "List keys."),
    "recover": ("quorate.cli.commands.recover", "recover", "Create a new cluster from one surviving node."),
    "ring": ("quorate.cli.commands.ring", "ring", "Show which node owns which key, and what moves."),
    "secret": ("quorate.cli.commands.secret", "secret", "Create a cluster secret, and grants for its clients."),
    "serve": ("quorate.cli.commands.serve", "serve", "Run one node of a cluster."),
    "services": ("quorate.cli.commands.services", "services", "Register and discover services."),
    "sim": ("quorate.cli.commands.sim", "sim", "Simulate clusters under faults, with many seeds."),
    "snapshot": ("quorate.cli.commands.snapshot", "snapshot", "Save a backup, or restore one into a new cluster."),
    "status": ("quorate.cli.commands.status", "status", "Show the status of every member."),
    "torture": ("quorate.cli.commands.torture", "torture", "Inject faults into a real cluster and check the results."),
    "transfer": ("quorate.cli.commands.members", "transfer", "Transfer the leadership to another member."),
    "up": ("quorate.cli.commands.up", "up", "Run a cluster on this machine."),
    "watch": ("quorate.cli.commands.keys", "watch", "Print each change of a key."),
}
"""The summaries are here, so that ``quorate --help`` imports no command."""

USAGE_ERRORS: Final = (InvalidArgument, LimitExceeded, ConfigError, EmptyRing)


class LazyGroup(click.Group):
    """A group whose commands are imported when they run."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module, name, _ = COMMANDS[cmd_name]
        command = getattr(importlib.import_module(module), name)
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, COMMANDS[name][2]) for name in self.list_commands(ctx)])

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta["quorate.words"] = list(args)
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command. Quorate errors and OS errors become one line instead of a traceback."""
        try:
            return self._invoke(ctx)
        except click.NoSuchOption as error:
            if error.ctx is None or not any(isinstance(p, click.Argument) for p in error.ctx.command.params):
                raise
            advice = f"To pass {error.option_name!r} as a value, write -- before it."
            raise click.UsageError(f"{error.format_message()} {advice}", error.ctx) from None
        except click.UsageError as error:
            message = shortened(_hide_credentials(error.format_message(), ctx.meta["quorate.words"]))
            if message == error.format_message():
                raise
            raise click.UsageError(message, error.ctx) from None

    def _invoke(self, ctx: click.Context) -> Any:
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(errors="backslashreplace")  # characters that the terminal cannot show become escapes
        try:
            result = super().invoke(ctx)
            sys.stdout.flush()  # here, so that a full disk is reported like any other error
            return result
        except USAGE_ERRORS as error:
            raise click.UsageError(_message(error)) from error
        except QuorateError as error:
            raise click.ClickException(_message(error)) from error
        except UnicodeEncodeError as error:
            raise click.UsageError(f"{error.object!r} is not valid UTF-8; names, addresses and URLs must be") from error
        except OSError as error:
            if error.errno == errno.EPIPE:
                raise  # the reader closed the pipe, and click exits quietly
            _drop_unwritable_output()
            raise click.ClickException(_message(error)) from error


def _hide_credentials(message: str, words: list[str]) -> str:
    """Redact credentials in the arguments that a message quotes, such as a URL that was passed without --url."""
    from quorate.client.urls import has_credential, redact

    for word in sorted(words, key=len, reverse=True):
        if has_credential(word) or re.search(r"(?s):.*(@|%40)", word):
            for spelling in (word, visible(word), repr(word)[1:-1]):
                message = message.replace(spelling, visible(redact(word)))
    return message


def _drop_unwritable_output() -> None:
    """Discard what standard output does not accept. Python would try again at exit, complain, and return 120."""
    try:
        sys.stdout.flush()
    except OSError:
        with open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), sys.stdout.fileno())


def visible(text: str, *, keep: str = "") -> str:
    """Replace unprintable characters by escapes, so that no name or key can control a terminal.

    >>> visible("Zoë [red]"), visible("a\\x1b[2J\\n")
    ('Zoë [red]', 'a\\\\x1b[2J\\\\n')
    """
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() or char in keep else char.encode("unicode_escape").decode("ascii") for char in text
    )


def _message(error: Exception) -> str:
    """Return the message of an exception. It may quote a node or a file, so control characters are escaped."""
    return visible(shortened(str(error)), keep="\n")


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.version_option(__version__, "-V", "--version", prog_name="quorate", message="%(prog)s %(version)s")
def main() -> None:
    """Locks, elections and shared configuration for distributed services."""
