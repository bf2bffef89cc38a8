"""A class with commands as a state machine. Its annotations say how MessagePack becomes arguments and fields again."""

from __future__ import annotations

import copy
import functools
import inspect
import operator
import typing
from collections.abc import Callable
from typing import Any, Final, final

import xxhash

from quorate.errors import InvalidArgument
from quorate.replicated.comparison import check_round_trip, differing_fields, fields_of
from quorate.replicated.machine import NEEDS_MSGSPEC, Failure, Machine, commands_of, failure_of

try:
    import msgspec
    from msgspec.msgpack import Decoder, encode
    from msgspec.structs import astuple
except ImportError as error:
    raise ImportError(NEEDS_MSGSPEC) from error

__all__ = ["TypedMachine"]

_CODEC_ERRORS: Final = (msgspec.MsgspecError, TypeError, ValueError, OverflowError)
_IMMUTABLE: Final = frozenset({type(None), bool, int, float, str, bytes, Failure})


@final
class _Command:
    """One method. A call of it is stored as an array of its name and the values of all parameters."""

    def __init__(self, cls: type, name: str, since: int) -> None:
        self.name = name
        self.since = since
        self.method = getattr(cls, name)
        _, *parameters = inspect.signature(self.method).parameters.values()
        if any(parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD) for parameter in parameters):
            raise TypeError(f"the command {name} has *args or **kwargs")
        self.signature = inspect.Signature(parameters)
        self.count = len(parameters)
        self.keywords = [parameter.name for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY]
        hints = typing.get_type_hints(self.method, include_extras=True)
        fields = [(parameter.name, hints.get(parameter.name, Any), _default_of(parameter)) for parameter in parameters]
        self.array = msgspec.defstruct(
            name, fields, tag=name, tag_field="$command", array_like=True, kw_only=True, forbid_unknown_fields=True
        )

    def bind(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[Any, ...]:
        """Return the values of all parameters. Defaults are stored too, because later code may have others."""
        bound = self.signature.bind(*arguments, **named)
        bound.apply_defaults()
        return tuple(bound.arguments.values())

    def call_with_keywords(self, state: Any, values: tuple[Any, ...]) -> Any:
        first = self.count - len(self.keywords)
        return self.method(state, *values[:first], **dict(zip(self.keywords, values[first:], strict=True)))


def _default_of(parameter: inspect.Parameter) -> Any:
    """Return the value for commands that were stored before the method had this parameter."""
    if parameter.default is parameter.empty:
        return msgspec.NODEFAULT
    return msgspec.field(default_factory=lambda: copy.deepcopy(parameter.default))


@final
class TypedMachine(Machine):
    """See :class:`~quorate.replicated.machine.Machine`."""

    encoding = "msgpack"

    def __init__(self, cls: type) -> None:
        self._class_name = cls.__name__
        self._versions = commands_of(cls)
        try:
            commands = [_Command(cls, name, since) for name, since in self._versions.items()]
            arrays: list[Any] = [command.array for command in commands]
            self._decode_command = Decoder(functools.reduce(operator.or_, arrays)).decode
            self._decode_state: Callable[[bytes], Any] = Decoder(cls).decode
            # Decoding turns a defaultdict into a dict, for example. All replicas must begin with what a snapshot holds.
            super().__init__(self._decode_state(encode(cls())))
        except (*_CODEC_ERRORS, NameError) as error:
            raise InvalidArgument(
                f"cannot replicate {cls.__name__}: {error}; expected a dataclass or msgspec.Struct with a default for "
                "each field, and fields and named parameters of types that msgspec supports"
            ) from error
        if fields := differing_fields(self.state, self._decode_state(encode(cls()))):
            raise InvalidArgument(
                f"cannot replicate {cls.__name__}: the default of {', '.join(fields)} changes, so replicas would "
                "differ; use a constant, and set the value by a command"
            )
        self._by_array = {command.array: command for command in commands}
        self._by_method = {
            vars(base)[command.name]: command
            for command in commands
            for base in cls.__mro__
            if command.name in vars(base)
        }
        self.version = max(self._versions.values())
        self.code = xxhash.xxh3_64_hexdigest(encode([sorted(fields_of(self.state)), sorted(self._versions.items())]))

    def encode(self, method: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[bytes, int]:
        command = self._by_method.get(method)
        if command is None:
            choices = ", ".join(f"{self._class_name}.{name}" for name in self._versions)
            raise InvalidArgument(f"invalid command {method!r}: expected a method with @quorate.command: {choices}")
        try:
            if named or command.keywords or len(arguments) != command.count:
                arguments = command.bind(arguments, named)
            data = encode((command.name, *arguments))
            self._decode_command(data)  # once stored, a command that cannot be decoded would stop every replica
        except _CODEC_ERRORS as error:
            raise InvalidArgument(f"invalid arguments for {command.name}{command.signature}: {error}") from None
        return data, command.since

    def check(self, command: bytes) -> int:
        try:
            return self._by_array[type(self._decode_command(command))].since
        except _CODEC_ERRORS as error:
            raise InvalidArgument(f"invalid command for {self._class_name}: {error}; use call(method, ...)") from None

    def apply(self, index: int, command: bytes) -> Any:
        try:
            array = self._decode_command(command)
        except _CODEC_ERRORS as error:
            raise InvalidArgument(f"{self._class_name} cannot decode the command: {error}") from None
        known = self._by_array[type(array)]
        self.used.add(known.name)
        try:
            if known.keywords:
                return known.call_with_keywords(self.state, astuple(array))
            return known.method(self.state, *astuple(array))
        except Exception as error:
            return failure_of(error)

    def detach(self, result: Any) -> Any:
        """Copy a result, because it may be a part of the state, which later commands change."""
        try:
            return result if type(result) in _IMMUTABLE else copy.deepcopy(result)
        except Exception as error:
            return Failure(TypeError(f"the command was applied, but its result cannot be copied: {error}"))

    def snapshot(self) -> bytes:
        return encode(self.state)

    def check_snapshot(self, data: bytes) -> None:
        check_round_trip(self.state, self._decode_state(data))

    def restore(self, data: bytes, used: list[str]) -> None:
        # Such a command would have stopped this replica. Its effects may be in fields that decoding would drop.
        if unknown := [name for name in used if name not in self._versions]:
            raise InvalidArgument(f"{self._class_name} lacks commands that the object has used: {', '.join(unknown)}")
        self.state, self.used = self._decode_state(data), set(used)

    def compare(self, ours: bytes, theirs: bytes) -> list[str]:
        return differing_fields(self._decode_state(ours), self._decode_state(theirs))
