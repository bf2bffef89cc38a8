"""Encodes a value only if it reads back unchanged; ``quorate.values.fidelity`` says what counts as a change."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import types
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final, Union, final, get_args, get_origin, get_type_hints

import msgspec

from quorate._nesting import DepthLimit
from quorate.app.values.codec import Codec
from quorate.app.values.hidden import UNKNOWN, conceal_error, create_marking_function, mark
from quorate.values import models
from quorate.values.annotations import class_of, is_record, members, name_of
from quorate.values.fidelity import (
    SCALARS,
    contents,
    find_changes,
    has_defaultdict,
    has_moved_keys,
    has_untyped_parts,
    is_equal,
    may_change,
)

__all__ = ["DECODING_ERRORS", "Checks"]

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

    def __init__(self, codec: Codec, annotation: Any, decoder: msgspec.msgpack.Decoder[Any] | None = None) -> None:
        self._codec = codec
        self._annotation = annotation
        self._decode = (decoder or codec.decoder(annotation)).decode
        self._may_change = may_change(annotation)
        self._needs_no_comparison = not self._may_change and not has_untyped_parts(annotation)
        """Whether every value that decodes as this type is unchanged, so that no comparison is needed."""
        self.add_flags: Final = create_marking_function(annotation)
        self._is_equality_enough = not has_defaultdict(annotation)
        self.classes: Final = [class_of(kind) for kind in members(annotation)]
        if self._needs_no_comparison and decoder is None:
            with contextlib.suppress(TypeError, ValueError, NameError):  # such as a field name that structs reserve
                structs = _replace_dataclasses(annotation)
                # adapt() returns another type if pydantic must do the decoding, and pydantic cannot decode structs.
                if codec.adapt(structs) is structs:
                    self._decode = codec.decoder(structs).decode

    def check(self, value: Any, data: bytes) -> tuple[bytes, bool]:
        """Check that ``data`` decodes back to ``value``.

        Returns the bytes to send or store, in which secrets and excluded fields are marked, and whether the decoded
        copy equals ``value``. The copy can differ without an error, as when a dataclass in a field of type ``Any``
        comes back as a dict. The caller may then need to check each part of the value against that part's own class.

        Raises DecodeError if the type cannot read the bytes, and ValueError if it would change the value.
        """
        try:
            decoded = self._decode(data)
        except msgspec.DecodeError as error:
            conceal_error(error, data if self.add_flags is None else self.add_flags(data, value))
            raise
        if self.add_flags is not None:
            data = self.add_flags(data, value)
        if self._needs_no_comparison:  # for dataclasses, comparing would take longer than decoding
            return data, True
        is_same = is_equal(value, decoded)
        if not self._may_change or (is_same and self._is_equality_enough):
            return data, is_same
        if not is_same and has_moved_keys(value):
            # Encode a copy: msgspec ignores OrderedDict.move_to_end(), but a copy is built in the new order.
            data = self._codec.encode(copy.deepcopy(value))
            data = mark(data, self._annotation, value)
            decoded = self._decode(data)
        for change in find_changes(value, decoded, self._annotation):
            raise ValueError(change)
        return data, is_same


@final
class Checks:
    """Encodes values with an app's codec, and checks that they can be decoded unchanged."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._encode = codec.encode
        self._encode_within_depth = DepthLimit(codec.encode).encode
        self._cached_checker = functools.lru_cache(maxsize=1024)(functools.partial(_RoundTripChecker, codec))

    def _checker(self, annotation: Any) -> _RoundTripChecker:
        try:
            return self._cached_checker(annotation)
        except TypeError:  # Annotated with unhashable metadata
            return _RoundTripChecker(self._codec, annotation)

    def encoder(
        self, annotation: Any, decoder: msgspec.msgpack.Decoder[Any], wrappers: int = 0
    ) -> Callable[[Any], bytes]:
        """Return the encoder for arguments or results of a type. It checks the round trip only if the type needs it.

        ``wrappers`` is the number of levels around the program's values, such as the tuple of the arguments.
        """
        encode_plain = DepthLimit(self._encode, wrappers).encode
        if not may_change(annotation):
            marker = create_marking_function(annotation)
            return encode_plain if marker is None else lambda value: marker(encode_plain(value), value)
        checker = _RoundTripChecker(self._codec, annotation, decoder)

        def encode(value: Any) -> bytes:
            data = encode_plain(value)
            if type(value) is msgspec.Raw:  # a result that is already encoded and checked
                return data
            try:
                return checker.check(value, data)[0]
            except msgspec.DecodeError:  # send it anyway: the receiver's version of the type may be able to read it
                return data if checker.add_flags is None else checker.add_flags(data, value)

        return encode

    def mark_encoded(self, data: bytes, annotation: Any) -> bytes:
        """Mark the secrets and excluded fields in ``data``, which was encoded before its type was known."""
        with contextlib.suppress(*DECODING_ERRORS):  # an unsupported type is reported elsewhere
            if (marker := self._checker(annotation).add_flags) is not None:
                return marker(data, UNKNOWN)
        return data

    def encode_untyped(self, value: Any) -> bytes:
        """Encode ``(value,)`` as the arguments of a function whose parameter type is not known here."""
        data = self._encode_within_depth(value)
        if is_record(type(value)):
            # A decoding error is ignored, because the function may declare another type that can read the value.
            with contextlib.suppress(*DECODING_ERRORS):
                data = self._checker(type(value)).check(value, data)[0]
        return self._encode((msgspec.Raw(data),))

    def encode_state(self, value: Any, expected: Any = Any, is_received: bool = False) -> tuple[bytes, str]:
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
                checker = self._checker(expected)
                data, is_copy_equal = checker.check(value, data)
                if is_copy_equal and (cls in checker.classes or not is_record(cls)):
                    return data, ""
            except DECODING_ERRORS as error:
                type_error = str(error)
        return self._check_parts_by_class(value, data), type_error

    def _check_parts_by_class(self, value: Any, data: bytes) -> bytes:
        """Check each record or custom object in a value against its own class, and return the bytes to store."""
        if is_record(type(value)):
            return self._check_as(type(value), type(value), value, data)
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
                if self._check_as(cls, list[cls], group, encoded) != encoded:  # type: ignore[valid-type]
                    has_reordered_keys, has_hidden_parts = has_moved_keys(value), True
        data = self._encode(copy.deepcopy(value)) if has_reordered_keys else data
        return mark(data, Any, value) if has_hidden_parts else data

    def _check_as(self, cls: type, annotation: Any, value: Any, data: bytes) -> bytes:
        try:
            data, is_copy_equal = self._checker(annotation).check(value, data)
        except DECODING_ERRORS as error:
            raise ValueError(
                f"{error}; {name_of(cls)} could not read this value back: correct the value or the annotation"
            ) from None
        # A pydantic model in a field of type Any comes back as a dict: unvalidated, and unequal to the original.
        if not is_copy_equal:
            self._codec.encode_validated(value)
        return data
