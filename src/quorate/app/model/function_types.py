"""The parameter types and the result type of a function that other processes call.

This is the cheap part of a :class:`Method`, and the part that finds mistakes. A task needs no more than this until it
is first used.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Sequence
from types import GenericAlias, SimpleNamespace
from typing import Annotated, Any, Final, ParamSpecArgs, ParamSpecKwargs, final, get_args, get_origin, get_type_hints

from quorate.app.model.introspection import read_annotations
from quorate.app.values.codec import Codec
from quorate.app.values.defaults import admit_default, is_default_replaced, refused_defaults
from quorate.errors import ConfigError
from quorate.values import models
from quorate.values.annotations import NO_DEFAULT, Field, ambiguities
from quorate.values.constraints import constraints_of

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
        except (AttributeError, NameError, TypeError) as error:
            raise self.unusable(error) from error
        written = [_to_field(one, position, hints.get(one.name, Any)) for position, one in enumerate(sent)]
        self.written_parameters: Final = written
        self.parameters = written
        result = hints.get("return", Any)
        self.result: Final[Any] = (get_args(result) or (Any,))[0] if is_stream else result
        try:
            self.parameters = [admit_default(parameter, codec) for parameter in written]
            self.adapted: Final = tuple(codec.adapt(parameter.annotation) for parameter in self.parameters)
            """The type of each parameter, as msgspec decodes it."""
            self.decode_arguments: Final = codec.decoder(GenericAlias(tuple, self.adapted))
            self.decode_result: Final = codec.decoder(self.result)
            self.arguments_type: Final = GenericAlias(tuple, tuple(one.annotation for one in self.parameters))
            self.constrain: Final = constraints_of(self.arguments_type)
            """Enforces the constraints that decoding the arguments ignores, if there are any."""
        except (AttributeError, NameError, TypeError) as error:
            if isinstance(error, TypeError) and (problems := self.find_problems()):
                raise ConfigError("; ".join(problems)) from None
            raise self.unusable(error) from error
        self.unsent_defaults: Final = {
            own.name: own.default
            for own, admitted in zip(written, self.parameters, strict=True)
            if own.default is not admitted.default
        }
        """The defaults for which callers send None; see ``values/defaults.py``."""
        self._has_passed_check = False
        self._early_problems: list[str] = []

    def restore_defaults(self, arguments: dict[str, Any]) -> None:
        """Replace each None in ``arguments`` that stands for a default."""
        for name, default in self.unsent_defaults.items():
            if arguments.get(name) is None:
                arguments[name] = default

    def unusable(self, error: Exception) -> ConfigError:
        """Return the error for an annotation whose analysis has raised ``error``."""
        return _unusable(self.shown, error)

    def check_declaration(self) -> None:
        """Warn about the problems that can already be detected while the function's module is being imported."""
        self._early_problems = self.find_problems(is_early=True)
        for problem in self._early_problems:
            _log.warning("%s", problem)

    def check(self) -> None:
        """Warn about each parameter or result that cannot be encoded, or is ambiguous. Declare all codecs first.

        These are not errors, because the program may never call the function, or always leave the field empty.
        """
        if self._has_passed_check:  # tests start many workers
            return
        problems = self.find_problems()
        for problem in problems:
            if problem not in self._early_problems:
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

    def find_problems(self, *, is_early: bool = False) -> list[str]:
        """Describe each type or default that cannot be encoded. With ``is_early``, skip the incomplete types.

        Raises ConfigError for a default that would arrive as another value.
        """
        problems = []
        for (part, annotation), parameter in zip(self._annotations(), [*self.parameters, None], strict=True):
            try:
                if is_early and not self._codec.is_complete(annotation):
                    continue
                self._codec.check(annotation)
                texts = list(refused_defaults(parameter, self._codec, is_early=is_early)) if parameter else []
            except (AttributeError, NameError, TypeError, RuntimeError) as error:
                texts = [str(error)]
            if parameter and is_default_replaced(parameter, self._codec):
                raise ConfigError(
                    f"{self.shown}, {part}: its codec turns the default None into an object: add `| None` to its "
                    "annotation"
                )
            problems += [f"{self.shown}, {part}: {text}" for text in dict.fromkeys(texts)]
        return problems


def _unusable(shown: str, error: Exception) -> ConfigError:
    problem = f"{shown} cannot be called from other processes"
    if isinstance(error, AttributeError):
        return ConfigError(
            f"{problem}, because an annotation cannot be resolved: {error}. If the cause is a circular import, move "
            "the class to a module that does not import this one, or pass an id instead of the object"
        )
    if isinstance(error, NameError):
        return ConfigError(
            f"{problem}: {error}. Define or import the type earlier, at the top level of a module, and not under "
            "TYPE_CHECKING"
        )
    return ConfigError(
        f"{problem}: {error}. Use types that msgspec can encode, and define them at the top level of a module"
    )


def _to_field(parameter: inspect.Parameter, position: int, hint: Any) -> Field:
    name = parameter.name
    if models.is_field_info(info := parameter.default):  # as in `cents: int = Field(gt=0)`
        default = NO_DEFAULT if info.is_required() else info.get_default(call_default_factory=True)
        return Field(name, position, Annotated[hint, *info.metadata] if info.metadata else hint, default)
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
    written = read_annotations(function)
    chosen = {name: hint for name, hint in written.items() if name in names}
    if len(chosen) == len(written):
        return get_type_hints(function, include_extras=True)
    inner = inspect.unwrap(function)
    type_parameters = {parameter.__name__: parameter for parameter in getattr(inner, "__type_params__", ())}
    return get_type_hints(
        SimpleNamespace(__annotations__=chosen), inner.__globals__, type_parameters or None, include_extras=True
    )
