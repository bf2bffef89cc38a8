"""Encodes a value only if it reads back unchanged; ``quorate.values.fidelity`` says what counts as a change."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import types
from collections import OrderedDict
from collections.abc import Callable
from enum import Enum
from typing import Any, Final, Literal, TypeAlias, Union, final, get_args, get_origin, get_type_hints

import msgspec

from quorate._nesting import DepthLimit
from quorate.app.values._scan import is_plain
from quorate.app.values.codec import Codec
from quorate.app.values.flags import copy_flags
from quorate.app.values.hidden import UNKNOWN, conceal_error, create_marking_function, has_hidden_parts, mark
from quorate.app.values.names import holds_arguments, note_defaults
from quorate.app.values.nodes import classes_in, needs_concealing
from quorate.app.values.notes import note_types
from quorate.app.values.unknown import unknown_fields_of
from quorate.values import models
from quorate.values.annotations import class_of, is_record, members, name_of
from quorate.values.constraints import constraints_of
from quorate.values.fidelity import (
    SCALARS,
    contents,
    find_changes,
    find_lost_subclasses,
    find_rewrites,
    has_defaultdict,
    has_moved_keys,
    has_untyped_parts,
    is_equal,
    may_change,
    may_rewrite,
)

__all__ = ["DECODING_ERRORS", "Checks", "Strictness"]

Strictness: TypeAlias = Literal["whole", "part", "old"]
"""How much of a value has to arrive.

* "whole": every field, as for an argument.
* "part": the fields of its annotation. A result may be of a subclass, whose further fields stay hidden.
* "old": the rule under which runs of earlier formats began. It ignores constraints, and what validators do.
"""

DECODING_ERRORS: Final = (msgspec.DecodeError, TypeError, NameError)
"""The errors raised for invalid data, and for a type that has no decoder."""
_BUILT_IN_CONTAINERS: Final = (dict, list, tuple, set, frozenset)


def _replace_dataclasses(annotation: Any, enclosing_classes: tuple[Any, ...] = ()) -> Any:
    """Return the annotation with each plain dataclass replaced by an equivalent struct, which decodes much faster."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin in (Union, types.UnionType):
        return Union[tuple(_replace_dataclasses(member, enclosing_classes) for member in arguments)]  # noqa: UP007
    if origin in (list, tuple) and arguments:
        return origin[tuple(_replace_dataclasses(item, enclosing_classes) for item in arguments)]
    if origin is dict and arguments:
        return origin[arguments[0], _replace_dataclasses(arguments[1], enclosing_classes)]
    is_plain = origin is None and dataclasses.is_dataclass(annotation) and not hasattr(annotation, "__post_init__")
    if not is_plain or annotation in enclosing_classes or hasattr(annotation, "__orig_bases__"):
        return annotation
    hints = get_type_hints(annotation, include_extras=True)
    fields: list[Any] = [
        (field.name, _replace_dataclasses(hints[field.name], (*enclosing_classes, annotation)))
        + (() if field.default is field.default_factory is dataclasses.MISSING else (None,))
        for field in dataclasses.fields(annotation)
    ]
    return msgspec.defstruct(name_of(annotation), fields, kw_only=True, gc=False)


@final
class _RoundTripChecker:
    """Checks that values of one annotated type survive a round trip, by decoding them right after they are encoded."""

    def __init__(
        self, codec: Codec, annotation: Any, strictness: Strictness, decode: Callable[[Any], Any] | None = None
    ) -> None:
        self._codec = codec
        self._annotation = annotation
        self._decode = self._decode_fully = decode or codec.decoder(annotation)
        self._may_change = may_change(annotation)
        self._may_rewrite = strictness != "old" and may_rewrite(annotation)
        self._constrain = None if strictness == "old" else constraints_of(annotation)
        self.unknown: Final = unknown_fields_of(annotation) if strictness == "whole" else None
        self._classes_in_models = [] if self.unknown is None else _classes_in_models(annotation)
        self.needs_round_trip: Final = bool(self._may_change or self._may_rewrite or self._constrain)
        """Whether a value may change even if it decodes, and has no unknown fields."""
        self._needs_no_comparison = not (self.needs_round_trip or has_untyped_parts(annotation))
        self._mark = create_marking_function(annotation)
        self._is_open = needs_concealing(annotation)
        self._has_task_defaults = any(
            holds_arguments(cls) and cls.__struct_defaults__ for cls in classes_in(annotation)
        )
        self.has_flags: Final = bool(self._mark or self._is_open or self._has_task_defaults)
        self.takes_plain_data_as_is: Final = not (self.needs_round_trip or self._mark or self.unknown)
        self._is_equality_enough = not has_defaultdict(annotation)
        self.classes: Final = [class_of(kind) for kind in members(annotation)]
        if self._needs_no_comparison and decode is None:
            with contextlib.suppress(TypeError, ValueError, NameError):  # such as a field name that structs reserve
                structs = _replace_dataclasses(annotation)
                # adapt() returns another type if pydantic must do the decoding, and pydantic cannot decode structs.
                if codec.adapt(structs) is structs:
                    self._decode = msgspec.msgpack.Decoder(structs, dec_hook=codec.from_plain).decode

    def add_flags(self, data: bytes, value: Any) -> bytes:
        """Add the flags that depend on the annotation; see ``flags.py``."""
        if self._mark is not None:
            data = self._mark(data, value)
        if self._is_open and not is_plain(value):
            data = mark(data, self._annotation, value) if has_hidden_parts(value) else data
            data = note_types(data, value, self._annotation)
        return note_defaults(data, value) if self._has_task_defaults else data

    def may_lose_fields(self, data: bytes) -> bool:
        """Return whether a value may have fields that its annotation lacks. Only False is certain."""
        if self.unknown is None:
            return False
        # A model leaves out the further fields of a subclass that is inside it, so its bytes do not show them.
        return self.unknown.may_be_in(data) or any(map(type.__subclasses__, self._classes_in_models))

    def check(self, value: Any, data: bytes) -> tuple[bytes, bool]:
        """Check that ``data`` decodes back to ``value``.

        Returns the bytes to send or store, with their flags, and whether the decoded copy equals ``value``. The copy
        can differ without an error, as when a dataclass in a field of type ``Any`` comes back as a dict. The caller may
        then need to check each part of the value against that part's own class.

        Raises DecodeError if the type cannot read the bytes, and ValueError if it would change the value.
        """
        flagged = self.add_flags(data, value) if self.has_flags else data
        try:
            decoded = self._decode(flagged)
        except msgspec.DecodeError as error:
            conceal_error(error, flagged)
            raise
        if self.may_lose_fields(data):
            self._refuse_lost_fields(value, flagged, decoded)
        if self._needs_no_comparison:  # for dataclasses, comparing would take longer than decoding
            return flagged, True
        is_same = is_equal(value, decoded)
        if self._may_change and not (is_same and self._is_equality_enough):
            if not is_same and has_moved_keys(value):
                # Encode a copy: msgspec ignores OrderedDict.move_to_end(), but a copy is built in the new order.
                flagged = self.add_flags(self._codec.encode(copy.deepcopy(value)), value)
                decoded = self._decode(flagged)
            for change in find_changes(value, decoded, self._annotation):
                raise ValueError(change)
        validated = decoded if self._constrain is None else self._constrain(decoded)
        if validated is not decoded:
            flagged = copy_flags(self._encode(validated), flagged)
        if validated is not decoded or (self._may_rewrite and not is_same):
            self._refuse_rewrites(value, validated)
        return flagged, is_same

    def _encode(self, value: Any) -> bytes:
        return self.add_flags(self._codec.encode(value), value)

    def _refuse_lost_fields(self, value: Any, data: bytes, decoded: Any) -> None:
        assert self.unknown is not None, "only then are fields checked"
        decoded = decoded if self._decode is self._decode_fully else self._decode_fully(data)
        for loss in () if is_equal(value, decoded) else find_lost_subclasses(value, decoded, self._annotation):
            raise ValueError(loss)
        for _, owner, _, key in self.unknown.find(data, decoded):
            raise ValueError(
                f"the field {key} would be lost, because {type(owner).__name__} does not have it: remove it, or "
                "correct the annotation"
            )

    def _refuse_rewrites(self, value: Any, decoded: Any) -> None:
        try:
            again = self._decode(self._encode(decoded))
            again = again if self._constrain is None else self._constrain(again)
        except ValueError:
            raise ValueError(
                "the value would be invalid after it has been decoded once: make its validators and __post_init__ "
                "accept their own output"
            ) from None
        for change in find_rewrites(value, decoded, again):
            raise ValueError(change)


def _classes_in_models(annotation: Any) -> list[type]:
    models_in_it = filter(models.is_model, classes_in(annotation))
    return list({cls for model in models_in_it for cls in classes_in(model)[1:] if is_record(cls)})


@final
class Checks:
    """Encodes values with an app's codec, and checks that they can be decoded unchanged."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._encode = codec.encode
        self._encode_within_depth = DepthLimit(codec.encode).encode
        self._cached_checker = functools.lru_cache(maxsize=1024)(functools.partial(_RoundTripChecker, codec))

    def _checker(self, annotation: Any, strictness: Strictness) -> _RoundTripChecker:
        try:
            return self._cached_checker(annotation, strictness)
        except TypeError:  # Annotated with unhashable metadata
            return _RoundTripChecker(self._codec, annotation, strictness)

    def encoder(
        self, annotation: Any, decode: Callable[[Any], Any], strictness: Strictness = "part", wrappers: int = 0
    ) -> Callable[[Any], bytes]:
        """Return the encoder for arguments or results of a type. It checks the round trip only if the type needs it.

        ``wrappers`` is the number of levels around the program's values, such as the tuple of the arguments.
        """
        encode_plain = DepthLimit(self._encode, wrappers).encode
        checker = _RoundTripChecker(self._codec, annotation, strictness, decode)
        if not (checker.needs_round_trip or checker.has_flags or checker.unknown):
            return encode_plain
        parameters = get_args(annotation) if wrappers and strictness == "whole" else ()
        untyped = [place for place, parameter in enumerate(parameters) if parameter is Any]

        def encode(value: Any) -> bytes:
            data = encode_plain(value)
            if checker.takes_plain_data_as_is and is_plain(value):
                return data
            for place in untyped:
                self._refuse_disguised(value[place])
            if type(value) is msgspec.Raw:  # a result that is already encoded and checked
                return data
            if checker.needs_round_trip or checker.may_lose_fields(data):
                try:
                    return checker.check(value, data)[0]
                except msgspec.DecodeError:
                    pass  # send it anyway: the receiver's version of the type may be able to read it
            return checker.add_flags(data, value)

        return encode

    def _refuse_disguised(self, value: Any) -> None:
        """Raise ValueError for an untyped argument that would arrive as a plain value of another meaning."""
        is_plain_enum = isinstance(value, Enum) and not is_equal(value, value.value)
        if is_plain_enum or self._codec.has_converter(type(value)):
            name = type(value).__name__
            raise ValueError(f"a {name} would arrive as plain data, because its parameter has no type: annotate it")

    def mark_encoded(self, data: bytes, annotation: Any) -> bytes:
        """Mark the secrets and excluded fields in ``data``, which was encoded before its type was known."""
        with contextlib.suppress(*DECODING_ERRORS):  # an unsupported type is reported elsewhere
            return self._checker(annotation, "part").add_flags(data, UNKNOWN)
        return data

    def encode_untyped(self, value: Any) -> bytes:
        """Encode ``(value,)`` as the arguments of a function whose parameter type is not known here."""
        data = self._encode_within_depth(value)
        if is_record(type(value)):
            # A decoding error is ignored, because the function may declare another type that can read the value.
            with contextlib.suppress(*DECODING_ERRORS):
                data = self._checker(type(value), "part").check(value, data)[0]
        return self._encode((msgspec.Raw(note_types(data, value, Any)),))

    def encode_state(
        self, value: Any, expected: Any = Any, is_received: bool = False, strictness: Strictness = "part"
    ) -> tuple[bytes, str]:
        """Encode a value for storage. Returns its bytes, and an error text if the ``expected`` type cannot read them.

        Raises one of ENCODING_ERRORS if an object in the value does not survive a round trip as its own class, or if
        the value is too deep. With ``is_received`` any depth is accepted, because the sender has checked it.
        """
        data = self._encode(value) if is_received else self._encode_within_depth(value)
        cls, type_error = type(value), ""
        if cls in SCALARS and (cls is expected or expected is Any):
            return data, ""
        if expected is not Any:
            try:
                checker = self._checker(expected, strictness)
                data, is_copy_equal = checker.check(value, data)
                if is_copy_equal and (cls in checker.classes or not is_record(cls)):
                    return data, ""
            except DECODING_ERRORS as error:
                type_error = str(error)
        data = self._check_parts_by_class(value, data, strictness)
        # State that is an object will be read as its own class.
        is_typed = strictness == "whole" and expected is Any and is_record(cls)
        return data if is_typed else note_types(data, value, expected), type_error

    def _check_parts_by_class(self, value: Any, data: bytes, strictness: Strictness) -> bytes:
        """Check each record or custom object in a value against its own class, and return the bytes to store."""
        if is_record(type(value)):
            return self._check_as(type(value), type(value), value, data, strictness)
        groups: dict[type, list[Any]] = {}
        for part in contents(value, into_records=False):
            if type(part) not in _BUILT_IN_CONTAINERS:
                groups.setdefault(type(part), []).append(part)
        has_reordered_keys = OrderedDict in groups and has_moved_keys(value)
        has_hidden_parts = False
        for cls, group in groups.items():
            if models.is_bare_secret(cls):
                has_hidden_parts = True
            elif is_record(cls) or self._codec.is_custom(cls):
                encoded = self._encode(group)
                if self._check_as(cls, list[cls], group, encoded, strictness) != encoded:  # type: ignore[valid-type]
                    has_reordered_keys, has_hidden_parts = has_moved_keys(value), True
        data = self._encode(copy.deepcopy(value)) if has_reordered_keys else data
        return mark(data, Any, value) if has_hidden_parts else data

    def _check_as(self, cls: type, annotation: Any, value: Any, data: bytes, strictness: Strictness) -> bytes:
        try:
            data, is_copy_equal = self._checker(annotation, strictness).check(value, data)
        except DECODING_ERRORS as error:
            raise ValueError(
                f"{error}; {name_of(cls)} could not read this value back: correct the value or the annotation"
            ) from None
        # A pydantic model in a field of type Any comes back as a dict: unvalidated, and unequal to the original.
        if not is_copy_equal:
            self._codec.encode_validated(value)
        return data
