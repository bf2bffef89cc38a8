"""Options and parameter types that several commands share. This module imports only click, so it loads quickly."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from quorate._system import expand_home

__all__ = ["KEY", "PathParam", "Seconds", "combine", "console_option", "json_option"]

F = TypeVar("F", bound=Callable[..., Any])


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
    """A duration in seconds, or with its unit: ``90``, ``500ms``, ``1.5h``."""

    UNITS: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86400.0}

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and (match := re.fullmatch(r"\s*(\d*\.?\d+)\s*([a-z]+)\s*", value.lower())):
            number, unit = match.groups()
            if unit not in self.UNITS:
                self.fail(
                    f"{value!r} has the unknown unit {unit!r}; write seconds, or one of {', '.join(self.UNITS)}",
                    param,
                    ctx,
                )
            value = float(number) * self.UNITS[unit]
        return super().convert(value, param, ctx)

    def _describe_range(self) -> str:
        """Return the range for the help text. For one without bounds, click would print ``x<=None``."""
        return "" if self.min is None and self.max is None else super()._describe_range()


def combine(*options: Callable[[Any], Any]) -> Callable[[F], F]:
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
