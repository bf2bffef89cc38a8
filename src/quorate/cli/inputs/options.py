"""Options and parameter types that several commands share. This module imports little, so it loads quickly."""

from __future__ import annotations

import contextlib
import math
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from quorate._durations import parse_duration
from quorate._process.system import expand_home

__all__ = [
    "KEY",
    "ListOption",
    "PathParam",
    "Seconds",
    "UrlOption",
    "combine",
    "console_option",
    "json_option",
    "single_option",
]


class KeyType(click.ParamType[bytes] if TYPE_CHECKING else click.ParamType):  # type: ignore[misc]
    """A key, a name or a value: the exact bytes from the shell, even if they are not UTF-8."""

    name = "text"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> bytes:
        return os.fsencode(value)


KEY: Final = KeyType()


class PathParam(click.Path):
    """A path in which ``~`` is expanded, because no shell does that after ``--option=``.

    With ``has_variables``, variables such as ``$HOME`` are expanded too. That is for the paths of a node, which may
    also come from configuration files and the environment.
    """

    def __init__(self, *, has_variables: bool = False, **settings: Any) -> None:
        super().__init__(path_type=Path, **settings)
        self._has_variables = has_variables

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and not self._has_variables:
            value = expand_home(value)
        elif isinstance(value, str) and re.match("~|.*[$]", value) and not os.path.lexists(value):
            expanded = os.path.expanduser(os.path.expandvars(value))
            if re.match(r"~|.*[$][{\w]", expanded):
                self.fail(f"cannot expand {value!r}: unknown user or variable; write the whole path", param, ctx)
            value = expanded
        if isinstance(value, str) and not value.strip():
            self.fail(
                f"the path is empty; {'write . for the current directory' if self.dir_okay else 'name a file'}",
                param,
                ctx,
            )
        return super().convert(value, param, ctx)


class Seconds(click.FloatRange):
    """A duration in seconds, or with units: ``90``, ``500ms``, ``1.5h``, ``1h30m``."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            seconds = self._parse(value.strip()) if isinstance(value, str) else value
        except ValueError as error:
            self.fail(f"{value!r} {error}; write seconds, or use ms, s, m, h, d or w, as in 1h30m", param, ctx)
        return super().convert(seconds, param, ctx)

    def _parse(self, text: str) -> float:
        with contextlib.suppress(ValueError):
            if not math.isnan(seconds := float(text)):
                return seconds
        if re.search(r"(?i)\d *m *[\d.]+ *[dw]", text):  # in 1m2d, the user probably means a month
            raise ValueError("has minutes before days or weeks (a month is 30d)")
        return parse_duration(text).total_seconds()

    def _describe_range(self) -> str:
        """Return the range for the help text. For one without bounds, click would print ``x<=None``."""
        return "" if self.min is None and self.max is None else super()._describe_range()


class ListOption(click.Option):
    """An option whose value is a list with commas: ``--peers a --peers b`` means ``--peers a,b``.

    Unlike with ``multiple=True``, the value is one text, like that of an environment variable or a default.
    """

    def add_to_parser(self, parser: Any, ctx: click.Context) -> None:
        parser.add_option(obj=self, opts=self.opts, dest=self.name, action="append", nargs=1)

    def consume_value(self, ctx: click.Context, opts: Mapping[str, Any]) -> Any:
        name = self.name or ""
        if isinstance(values := opts.get(name), list):
            opts = {**opts, name: self.merge(list(dict.fromkeys(values[::-1]))[::-1])}
        return super().consume_value(ctx, opts)

    def merge(self, values: list[str]) -> str:
        """Return the value for these distinct texts from the command line."""
        return ",".join(values)


class UrlOption(ListOption):
    """A URL has settings, so two cannot be joined. The last one counts, which lets it override that of an alias."""

    def merge(self, values: list[str]) -> str:
        if len(values) > 1:
            advice = "to name several nodes, write quorate://host:port,host:port"
            click.echo(f"Warning: only the last {self.opts[0]} is used; {advice}", err=True)
        return values[-1]


def single_option[F: Callable[..., Any]](*names: str, **settings: Any) -> Callable[[F], F]:
    """Return an option that refuses two different values. By itself, click would silently use the last one."""

    def take_one(context: click.Context, option: click.Parameter, values: tuple[Any, ...]) -> Any:
        if len(set(values)) > 1:
            raise click.BadParameter("this option can be given only once: pass one value")
        return values[0] if values else None

    return click.option(*names, multiple=True, callback=take_one, **settings)


def combine[F: Callable[..., Any]](*options: Callable[[Any], Any]) -> Callable[[F], F]:
    """Return one decorator that adds all these options, in this order."""

    def decorate(function: F) -> F:
        for option in reversed(options):
            function = option(function)
        return function

    return decorate


json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON for programs.")
console_option = click.option(
    "--console", "with_console", is_flag=True, help="Also start a read-only web console, and print its link."
)
