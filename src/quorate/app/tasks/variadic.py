"""The input of a task that takes ``*args`` or ``**kwargs``. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from inspect import Parameter, Signature
from typing import Any, Final, final

import msgspec

from quorate.app.model.resources import RESOURCE
from quorate.app.values.names import NamedArguments
from quorate.errors import ConfigError, InvalidArgument

__all__ = ["VariadicParameters", "is_variadic"]


def is_variadic(parameter: Parameter) -> bool:
    """Return whether a parameter is ``*args`` or ``**kwargs``."""
    return parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


@final
class VariadicParameters:
    """The parameters of such a task. The worker provides the ``injected`` ones. Raises ConfigError."""

    def __init__(self, task: str, parameters: Sequence[Parameter], injected: Collection[str]) -> None:
        names = {parameter.kind: parameter.name for parameter in parameters}
        self._task: Final = task
        self._args_name: Final = names.get(Parameter.VAR_POSITIONAL)
        self._kwargs_name: Final = names.get(Parameter.VAR_KEYWORD)
        for one in parameters:
            if self._args_name and one.default is RESOURCE and one.kind is not Parameter.KEYWORD_ONLY:
                raise ConfigError(
                    f"the task {task} takes the resource {one.name!r} before *{self._args_name}, so an argument would "
                    f"replace it: move it after *{self._args_name}"
                )
        self._signature: Final = Signature([one for one in parameters if one.name not in injected])
        by_position = (Parameter.POSITIONAL_ONLY, *([Parameter.POSITIONAL_OR_KEYWORD] if self._args_name else []))
        self._positional_names: Final = [
            one.name for one in self._signature.parameters.values() if one.kind in by_position
        ]
        by_name = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
        self._keywords: Final = frozenset(one.name for one in parameters if one.kind in by_name)

    def define_input(self, fields: Sequence[Any]) -> type[msgspec.Struct]:
        """Return the type of the task's input, which has a field for each parameter."""

        def check(input: Any) -> None:
            # The router and the command line take **kwargs as one value, so its names may be those of parameters.
            if self._kwargs_name and (taken := self._keywords.intersection(getattr(input, self._kwargs_name))):
                raise InvalidArgument(
                    f"{self._kwargs_name!r} has the key {min(taken)!r}, which is a parameter of {self._task}: remove it"
                )

        return msgspec.defstruct(
            self._task, fields, bases=(NamedArguments,), kw_only=True, namespace={"__post_init__": check}
        )

    def pack(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> dict[str, Any]:
        """Return the arguments of a call by the names of their parameters. Raises InvalidArgument."""
        try:
            bound = self._signature.bind(*arguments, **named)
        except TypeError as error:
            names = ", ".join(map(str, self._signature.parameters.values()))
            raise InvalidArgument(f"{self._task}.start(): {error}; the parameters are: {names}") from None
        # Only *args and **kwargs get defaults here. Method.check_arguments() adds those of the other parameters.
        empty: dict[str | None, Any] = {self._args_name: (), self._kwargs_name: {}}
        return {name: value for name, value in empty.items() if name} | bound.arguments

    def unpack(self, values: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """Undo :meth:`pack` for the values of all parameters. This changes ``values``."""
        arguments = [*map(values.pop, self._positional_names), *values.pop(self._args_name or "", ())]
        further_named = values.pop(self._kwargs_name or "", {})
        return arguments, values | further_named
