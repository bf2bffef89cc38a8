"""A class with commands as a state machine. Its annotations say how MessagePack becomes arguments and fields again."""

from __future__ import annotations

import copy
import functools
import inspect
import logging
import operator
import re
import typing
from datetime import datetime
from typing import Any, Final, final

import xxhash

from quorate.errors import InvalidArgument
from quorate.replicated.class_attributes import ClassAttributes
from quorate.replicated.codec import CODEC_ERRORS, SCALARS, classes_in, decoder_of, encode, fields_of
from quorate.replicated.machine import NEEDS_MSGSPEC, Failure, Machine, Verdict, commands_of, failure_of, without_guard
from quorate.replicated.mistakes import mistakes_in, refuse_pop_from_set
from quorate.replicated.records import FieldNames
from quorate.replicated.unknown import Survey, UnknownValues, field_names, split
from quorate.replicated.usage import Usage
from quorate.values._exact import is_exact
from quorate.values.comparison import Kind, attributes_of, differences, differing_fields

try:
    import msgspec
    from msgspec.structs import astuple
except ImportError as error:
    raise ImportError(NEEDS_MSGSPEC) from error

__all__ = ["TypedMachine"]

_AND_UNKNOWN: Final = "+"
_IMMUTABLE: Final = SCALARS | {Failure}
_FLAT: Final = SCALARS | {datetime}
"""The types of which an equal copy has lost nothing."""

_log = logging.getLogger("quorate.replicated")


@final
class _Command:
    """One method. A call of it is stored as an array of its name and the values of all parameters."""

    def __init__(self, cls: type, name: str, since: int) -> None:
        self.name = name
        self.since = since
        self.method = without_guard(getattr(cls, name))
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
        self.classes = classes_in(annotation for _, annotation, _ in fields)
        self.paths = [f"{cls.__name__}.{name}({parameter.name})" for parameter in parameters]
        self._logged: set[int] = set()  # the places of parameters

    def check_arguments(
        self, passed: tuple[Any, ...], decoded: tuple[Any, ...], records: dict[type, Any], usage: Usage
    ) -> None:
        """Raise InvalidArgument if an argument loses something. A change of the form, as from 5 to 5.0, is logged."""
        for place, path in enumerate(self.paths):
            original, arrived = passed[place], decoded[place]
            if is_exact(original, arrived, records):
                continue
            if place in self._logged and type(original) in _FLAT and original == arrived:
                continue
            for difference in differences(path, original, arrived, usage):
                if difference.kind is Kind.VALUE and not difference.keeps_data:
                    raise InvalidArgument(f"an argument would not arrive as it was passed: {difference.text}")
                if difference.kind is not Kind.UNKNOWN and place not in self._logged:
                    self._logged.add(place)
                    _log.info("an argument arrives in another form: %s", difference.text)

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


def _encodes_to(value: Any, data: bytes) -> bool:
    try:
        return encode(value) == data
    except CODEC_ERRORS:
        return False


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
            self._decode_command = decoder_of(functools.reduce(operator.or_, arrays))
            self._decode_state = decoder_of(cls)
            # Decoding turns a defaultdict into a dict, for example. All replicas must begin with what a snapshot holds.
            super().__init__(self._decode_state(encode(cls())))
        except (*CODEC_ERRORS, NameError) as error:
            raise InvalidArgument(
                f"cannot replicate {cls.__name__}: {error}; expected a dataclass or msgspec.Struct with a default for "
                "each field, and fields and named parameters of types that msgspec supports"
            ) from error
        one, other = self.state, self._decode_state(encode(cls()))
        if fields := [name for name in differing_fields(one, other) if getattr(one, name) != getattr(other, name)]:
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
        self.code = xxhash.xxh3_64_hexdigest(encode([sorted(fields_of(cls)), sorted(self._versions.items())]))
        self._state_classes = classes_in([cls])
        self._classes = classes_in([cls, *(one for command in commands for one in command.classes)])
        self._records = {one: tuple(attributes_of(one)) for one in self._classes if not issubclass(one, dict)}
        stored_names = [getattr(one, "__struct_encode_fields__", fields_of(one)) for one in self._state_classes]
        self._shape = xxhash.xxh3_64_hexdigest(encode(stored_names))
        self._unknown = UnknownValues(self._classes)
        self._usage = Usage(cls, self._classes)
        self._reported: set[str] = set()
        self._class_attributes = ClassAttributes(self._state_classes, self._usage)
        refuse_pop_from_set(self.state)

    @property
    def fields(self) -> FieldNames:
        return field_names(self._classes)

    @property
    def shape(self) -> str:
        return self._shape + _AND_UNKNOWN if self._unknown else self._shape

    @property
    def lacks_values(self) -> str:
        return self._unknown.obstacle

    def mistakes(self) -> list[str]:
        changes = differences(self._class_name, type(self.state)(), self.state, self._usage, sharing=True)
        texts: list[str] = []
        try:
            texts += mistakes_in(self._state_classes, self.state)
            texts += [change.text for change in changes if change.kind is Kind.VALUE]
        except Exception as error:  # from the __eq__ of an attribute, for example
            texts.append(f"checking it raised {error!r}; keep plain data in its attributes")
        return texts

    def upgrade(self, fields: FieldNames) -> None:
        super().upgrade(fields)
        self._unknown.clear()

    def encode(self, method: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[bytes, int]:
        command = self._by_method.get(method)
        if command is None:
            choices = ", ".join(f"{self._class_name}.{name}" for name in self._versions)
            raise InvalidArgument(f"invalid command {method!r}: expected a method with @quorate.command: {choices}")
        try:
            if named or command.keywords or len(arguments) != command.count:
                arguments = command.bind(arguments, named)
            data = encode((command.name, *arguments))
            # Once stored, a command that cannot be decoded would stop every replica.
            decoded = astuple(self._decode_command(data))
        except CODEC_ERRORS as error:
            raise InvalidArgument(f"invalid arguments for {command.name}{command.signature}: {error}") from None
        if not is_exact(arguments, decoded, self._records):
            command.check_arguments(arguments, decoded, self._records, self._usage)
        return data, command.since

    def check(self, command: bytes) -> int:
        try:
            return self._by_array[type(self._decode_command(command))].since
        except CODEC_ERRORS as error:
            raise InvalidArgument(f"invalid command for {self._class_name}: {error}; use call(method, ...)") from None

    def apply(self, index: int, command: bytes) -> Any:
        try:
            array = self._decode_command(command)
        except CODEC_ERRORS as error:
            raise InvalidArgument(f"{self._class_name} cannot decode the command: {error}") from None
        known = self._by_array[type(array)]
        self.used.add(known.name)
        if known.classes and not _encodes_to(array, command):
            survey = Survey(known.classes, self.upgraded_fields)
            for path, value, data in zip(known.paths, astuple(array), split(command)[1:], strict=False):
                survey.visit(path, value, data)
            self._unknown.add(survey)
        self._unknown.commands.add(known.name)
        try:
            if known.keywords:
                return known.call_with_keywords(self.state, astuple(array))
            return known.method(self.state, *astuple(array))
        except Exception as error:
            return failure_of(error)
        finally:
            for attribute in self._class_attributes.watched:
                attribute.check()

    def detach(self, result: Any) -> Any:
        """Copy a result, because it may be a part of the state, which later commands change."""
        try:
            return result if type(result) in _IMMUTABLE else copy.deepcopy(result)
        except Exception as error:
            return Failure(TypeError(f"the command was applied, but its result cannot be copied: {error}"))

    def snapshot(self) -> bytes:
        return self._unknown.encode(self.state)

    def check_snapshot(self, data: bytes) -> bool:
        if self._unknown.obstacle:
            raise InvalidArgument(self._unknown.obstacle)
        self._class_attributes.check_deeply()
        decoded, keeps_form = self._decode_state(data), True
        for difference in differences(self._class_name, self.state, decoded, self._usage, sharing=True):
            if difference.kind is Kind.VALUE:
                raise InvalidArgument(difference.text)
            keeps_form &= difference.kind is Kind.UNKNOWN
            if difference.text not in self._reported:
                self._reported.add(difference.text)
                _log.warning("commands may behave differently after a snapshot: %s", difference.text)
        return keeps_form

    def restore(self, data: bytes, used: list[str], shape: str = "") -> None:
        # Such a command would have stopped this replica. Its effects may be in fields that decoding would drop.
        if unknown := [name for name in used if name not in self._versions]:
            raise InvalidArgument(f"{self._class_name} lacks commands that the object has used: {', '.join(unknown)}")
        self.state, self.used = self._decode_state(data), set(used)
        self._unknown.clear()
        self._unknown.add(self._survey(self.state, data, shape))

    def compare(self, ours: bytes, theirs: bytes, shape: str = "") -> Verdict:
        try:
            stored = self._decode_state(theirs)
        except CODEC_ERRORS as error:
            raise InvalidArgument(f"{self._class_name} cannot decode it: {error}; deploy the newer code") from None
        try:
            fields = differing_fields(self._decode_state(ours), stored)
        except CODEC_ERRORS as error:
            return Verdict([f"a value that does not fit its annotation ({error})"], [], False)
        survey = self._survey(stored, theirs, shape, is_thorough=bool(fields))
        has_unknown = bool(survey.carriers or survey.stranded)
        if shape.removesuffix(_AND_UNKNOWN) == self._shape:
            return Verdict(fields, [], has_unknown)
        dropped = sorted(path for path in survey.missing if re.split(r"[.\[]", path)[1] in fields)
        if not dropped and not has_unknown and shape.endswith(_AND_UNKNOWN):  # the writer has only passed values on
            dropped = [f"{self._class_name}.{name}" for name in fields]
        return Verdict(fields, dropped, has_unknown)

    def _survey(self, state: Any, data: bytes, shape: str, *, is_thorough: bool = False) -> Survey:
        survey = Survey(self._state_classes, self.upgraded_fields, is_thorough=is_thorough)
        if shape != self._shape:
            survey.visit(self._class_name, state, data)
        return survey
