"""The parameter types and the result type of a function that other processes call.

This is the cheap part of a :class:`Method`, and the part that finds mistakes. A task needs no more than this until it
is first used.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Sequence
from types import GenericAlias, SimpleNamespace
from typing import Any, Final, ParamSpecArgs, ParamSpecKwargs, final, get_args, get_origin, get_type_hints

from quorate.app.values.annotations import NO_DEFAULT, Field, ambiguities
from quorate.app.values.codec import Codec
from quorate.errors import ConfigError

__all__ = ["FunctionTypes"]

_log = logging.getLogger("quorate.app")


@final
class FunctionTypes:
    """The resolved annotations of a function, with their decoders. Raises ConfigError if a type has no decoder.

    ``shown`` names the function in messages. ``sent`` are the parameters that callers pass. With
    ``may_be_variadic``, ``*args`` becomes one parameter that takes a tuple, and ``**kwargs`` one that takes a dict.
    """

    def __init__(
        self, shown: str, function: Callable[..., Any], sent: Sequence[inspect.Parameter], codec: Codec,
        *, is_stream: bool = False, may_be_variadic: bool = False,
    ) -> None:  # fmt: skip
        for parameter in sent:
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD) and not may_be_variadic:
                raise ConfigError(f"{shown} takes *{parameter.name}: name each parameter, because they are typed")
        self.shown: Final = shown
        self._codec = codec
        self.keywords: Final = [parameter.name for parameter in sent if parameter.kind is parameter.KEYWORD_ONLY]
        try:
            hints = _type_hints(function, [*(parameter.name for parameter in sent), "return"])
        except (NameError, TypeError) as error:
            raise self.unusable(error) from error
        self.parameters: Final = [
            _to_field(one, position, hints.get(one.name, Any)) for position, one in enumerate(sent)
        ]
        result = hints.get("return", Any)
        self.result: Final[Any] = (get_args(result) or (Any,))[0] if is_stream else result
        try:
            self.adapted: Final = tuple(codec.adapt(parameter.annotation) for parameter in self.parameters)
            """The type of each parameter, as msgspec decodes it."""
            self.arguments_decoder: Final = codec.tuple_decoder(self.adapted)
            self.result_decoder: Final = codec.decoder(self.result)
        except (NameError, TypeError) as error:
            if isinstance(error, TypeError) and (problems := self._problems()):
                raise ConfigError("; ".join(problems)) from None
            raise self.unusable(error) from error
        self._has_passed_check = False

    def unusable(self, error: Exception) -> ConfigError:
        """Return the error for an annotation whose analysis has raised ``error``."""
        return ConfigError(
            f"{self.shown} cannot be called from other processes: {error}. Use types that msgspec can encode, and "
            "define them at the top level of a module"
        )

    def check(self) -> None:
        """Warn about each parameter or result that cannot be encoded, or is ambiguous. Declare all codecs first.

        These are not errors, because the program may never call the function, or always leave the field empty.
        """
        if self._has_passed_check:  # tests start many workers
            return
        problems = self._problems()
        for problem in problems:
            _log.warning("%s", problem)
        has_passed = not problems
        for part, annotation in self._annotations():
            for union in dict.fromkeys(ambiguities(annotation)):
                has_passed = False
                _log.warning(
                    "%s, %s: %s is ambiguous, so a value that would arrive as the other type is refused: use one of "
                    "them, or classes with a field that tells them apart, such as `kind: Literal[...]`",
                    self.shown, part, union,
                )  # fmt: skip
        self._has_passed_check = has_passed

    def _annotations(self) -> list[tuple[str, Any]]:
        parameters = [(f"the parameter {parameter.name!r}", parameter.annotation) for parameter in self.parameters]
        return [*parameters, ("the result", self.result)]

    def _problems(self) -> list[str]:
        problems = []
        for part, annotation in self._annotations():
            try:
                self._codec.check(annotation)
            except (NameError, TypeError, RuntimeError) as error:  # noqa: PERF203
                problems.append(f"{self.shown}, {part}: {error}")
        return problems


def _to_field(parameter: inspect.Parameter, position: int, hint: Any) -> Field:
    name = parameter.name
    if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
        return Field(name, position, hint, NO_DEFAULT if parameter.default is parameter.empty else parameter.default)
    if getattr(get_origin(hint), "_name", None) == "Unpack":  # of typing, or of typing_extensions
        return Field(name, position, get_args(hint)[0], NO_DEFAULT)
    if isinstance(hint, (ParamSpecArgs, ParamSpecKwargs)):
        hint = Any
    if parameter.kind is parameter.VAR_POSITIONAL:
        return Field(name, position, GenericAlias(tuple, (hint, ...)), ())
    return Field(name, position, GenericAlias(dict, (str, hint)), {})


def _type_hints(function: Callable[..., Any], names: list[str]) -> dict[str, Any]:
    """Resolve some annotations of a function. The types of resources may exist only for type checkers."""
    written = inspect.get_annotations(function)
    chosen = {name: hint for name, hint in written.items() if name in names}
    if len(chosen) == len(written):
        return get_type_hints(function)
    return get_type_hints(SimpleNamespace(__annotations__=chosen), inspect.unwrap(function).__globals__)
