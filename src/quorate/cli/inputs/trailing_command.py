"""Parsing for commands that run another command, such as ``quorate lock NAME COMMAND``."""

from __future__ import annotations

import click

__all__ = ["TrailingCommand"]


class TrailingCommand(click.Command):
    """A command whose last argument is a COMMAND with its own options.

    Options are read up to the first word of COMMAND, before and after the arguments that precede it. In
    ``lock -w 5 NAME -n ./clean.sh -n`` the last ``-n`` belongs to ``./clean.sh``.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.allow_interspersed_args = False
        arguments = [param for param in self.params if isinstance(param, click.Argument) and param.nargs == 1]
        options, words = self._split(ctx, args)
        names: list[str] = []
        for _ in arguments:
            if not words or options[-1:] == ["--"]:
                break
            names.append(words[0])
            more, words = self._split(ctx, words[1:])
            options += more
        return super().parse_args(ctx, [*options, *names, *words])

    def _split(self, ctx: click.Context, args: list[str]) -> tuple[list[str], list[str]]:
        """Return the options at the start of ``args``, and the words after them."""
        only_options = click.Command(
            self.name, params=[param for param in self.params if isinstance(param, click.Option)]
        )
        _, words, _ = only_options.make_parser(ctx).parse_args(list(args))
        first = len(args) - len(words)
        return args[:first], words
