"""Parses the settings of a node: ``a=host:port,b=…``, ``name=value``, and a TOML file.

click applies the precedence: a flag, then its environment variable, then the file (as the default map), then the
default.
"""

from __future__ import annotations

import contextlib
import difflib
import os
import re
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource

from quorate._nesting import is_too_deep
from quorate._switches import parse_boolean
from quorate._text import decode_text
from quorate.cli.inputs.options import ListOption
from quorate.cli.inputs.text import words
from quorate.config import RaftConfig
from quorate.errors import ConfigError

__all__ = ["MembersParam", "RaftParam", "check_variables", "read_file", "setting"]


SIMILARITY_MIN: Final = 0.85
"""The minimum similarity of a misspelled variable."""
TYPE_NAMES: Final = {
    str: "text",
    bool: "true or false",
    dict: "a table",
    int: "an integer",
    float: "a number",
    list: "a list of texts",
}

if TYPE_CHECKING:
    MembersType = click.ParamType[dict[str, str]]
    RaftType = click.ParamType[tuple[str, Any]]
else:
    MembersType = RaftType = click.ParamType


class Setting(click.Option):
    """An option whose environment variable may be quoted, as in Docker's env files."""

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        # Not through click.Option, which in 8.2.1 takes any value of a flag for true, even "false".
        value = click.Parameter.resolve_envvar_value(self, ctx)
        return None if value is None else value.strip().strip("\"'")

    def value_from_envvar(self, ctx: click.Context) -> Any:
        value = self.resolve_envvar_value(ctx)
        return words(value) if self.multiple and value else super().value_from_envvar(ctx)


class ListSetting(Setting, ListOption):
    """A setting whose flag may be repeated to add to its list."""


def setting[F: Callable[..., Any]](flag: str, *, is_list: bool = False, **attributes: Any) -> Callable[[F], F]:
    """Return an option that also reads an environment variable: QUORATE_DATA_DIR for ``--data-dir``."""
    name = flag.partition("/")[0].strip("-").upper().replace("-", "_")
    return click.option(flag, cls=ListSetting if is_list else Setting, envvar=f"QUORATE_{name}", **attributes)


class MembersParam(MembersType):
    """``a=host:port,b=host:port``, or the same as a TOML table."""

    name = "members"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> dict[str, str]:
        if isinstance(value, Mapping):
            pairs = list(value.items())
        else:
            pairs = []
            for part in words(re.sub(r"[ \t]*=[ \t]*", "=", str(value))):
                name, equals, address = part.partition("=")
                if not equals or not name or not address:
                    self.fail(
                        f"invalid member {part!r}: expected NAME=HOST:PORT, with commas between members", param, ctx
                    )
                pairs.append((name, address))
        members: dict[str, str] = {}
        for name, address in pairs:
            if name in members:
                self.fail(f"member {name} is given twice", param, ctx)
            if not isinstance(address, str):
                self.fail(f"invalid address {address!r} of {name}: expected text like 'host:port'", param, ctx)
            members[name] = address
        if not members:
            self.fail("no members given; expected NAME=HOST:PORT", param, ctx)
        return members


class RaftParam(RaftType):
    """``heartbeat_ms=100``: a field of RaftConfig."""

    name = "name=value"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, Any]:
        if isinstance(value, tuple):
            return value
        name, equals, text = (part.strip() for part in str(value).partition("="))
        name = name.lower().replace("-", "_")
        known: dict[str, Any] = {field.name: type(field.default) for field in fields(RaftConfig)}
        if not equals or name not in known:
            self.fail(f"unknown setting {value!r}; expected NAME=VALUE with one of {', '.join(known)}", param, ctx)
        kind = known[name]
        with contextlib.suppress(ValueError):
            if (parsed := parse_boolean(text) if kind is bool else kind(text)) is not None:
                return name, parsed
        return self.fail(f"invalid value {text!r} for {name}: expected {TYPE_NAMES[kind]}", param, ctx)


def read_file(path: Path, known: Mapping[str, type]) -> dict[str, Any]:
    """Return the settings of a TOML file: ``known`` names with their types, ``[members]`` and ``[raft]``.

    Raise ConfigError, naming the file and the setting, if one is invalid.
    """
    text = ""
    try:
        text = decode_text(path.read_bytes(), str(path))
        settings: dict[str, Any] = tomllib.loads(text)
        if is_too_deep(settings):
            raise RecursionError
    except RecursionError:
        raise ConfigError(
            f"{path} is nested too deeply: expected settings, and the tables [members] and [raft]"
        ) from None
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    except ValueError as error:
        position = re.search(r"at line (\d+)", str(error))
        content = text.split("\n")[int(position[1]) - 1][:80] if position else ""
        quoted = f": {content!r}" if content else ""  # repr reveals characters that look like spaces
        raise ConfigError(f"{path} is not valid TOML: {error}{quoted}") from None
    for name, value in settings.items():
        expected = {"members": dict, "raft": dict, **known}.get(name)
        if expected is None:
            names = f"{', '.join(sorted(known))}, and the tables [members] and [raft]"
            raise ConfigError(f"{path}: unknown setting {name!r}; expected one of {names}")
        if expected is list and isinstance(value, (str, list)):
            settings[name] = value if isinstance(value, str) else ",".join(map(str, value))
        elif expected is float and type(value) in (int, str):  # a duration, which its option checks
            settings[name] = str(value)
        elif type(value) is not expected:
            raise ConfigError(f"{path}: invalid value {value!r} for {name}: expected {TYPE_NAMES[expected]}")
    misplaced = {"members", "raft", *known} & set(settings.get("members", ()))
    if misplaced:
        name = min(misplaced)
        line = next((n for n, row in enumerate(text.splitlines(), 1) if re.match(rf"\W*{name}\W", row)), 0)
        raise ConfigError(
            f"{path}, line {line}: {name!r} is below [members], where it would name a member; write settings above "
            "the first [table]"
        )
    if "raft" in settings:
        settings["raft"] = [f"{name}={str(value).lower()}" for name, value in settings["raft"].items()]
    return settings


def check_variables(ctx: click.Context) -> None:
    """Raise ConfigError for an environment variable that looks like a typo for a setting that is not given.

    A node that ignored QUORATE_CLUSTER_ID, for example, could form a second cluster.
    """
    known = {param.envvar: param.name or "" for param in ctx.command.params if isinstance(param.envvar, str)}
    by_letters = {name.replace("_", ""): name for name in known}
    for name, value in sorted(os.environ.items()):
        # Kubernetes sets variables such as QUORATE_PEERS_PORT for each Service.
        if name.startswith("QUORATE_") and name not in known and not re.search(r"_(PORT|SERVICE)(_|$)", name) and value:
            for letters in difflib.get_close_matches(name.replace("_", ""), by_letters, 1, SIMILARITY_MIN):
                meant = by_letters[letters]
                if ctx.get_parameter_source(known[meant]) is ParameterSource.DEFAULT:
                    raise ConfigError(f"unknown environment variable {name}; did you mean {meant}? If not, unset it")
