"""Finds and keeps the fields of an encoded value that this version of its classes does not have. Pure.

Such an *unknown* field was added by newer code, was removed, or was renamed. After a rename, the new field would
silently get its default, so decoding refuses a value in which an unknown field could fill a missing one.
"""

from __future__ import annotations

import contextlib
import functools
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from typing import Any, Final, Union, final, get_args

import msgspec

from quorate.app.values import flags
from quorate.app.values.nodes import PydanticStandIn, classes_in
from quorate.app.values.pairing import SEQUENCES, items_for, root_of, values_for
from quorate.app.values.signatures import Dropped, constant_default, dropped_parts
from quorate.values import models
from quorate.values.annotations import (
    NO_DEFAULT,
    Field,
    cached_by_annotation,
    class_of,
    fields_of,
    is_record,
    members,
    parts,
    sends_other_keys,
)
from quorate.values.comparison import has_same_data, is_equal
from quorate.values.fidelity import contents

__all__ = ["Renamed", "UnknownFields", "unknown_fields_of"]

_ARRAYS: Final = (Sequence, Set, deque)


@final
class Renamed(msgspec.ValidationError):
    """A value has an unknown field that looks like an earlier or later name of one that it lacks."""


def _is_checked(cls: Any) -> bool:
    """Return whether a class is a record of the program. Quorate's own records have rules of their own."""
    return is_record(cls) and not cls.__module__.startswith("quorate.app.")


def _members(annotation: Any) -> list[Any]:
    kinds = members(annotation)
    return [one for kind in kinds for one in (members(kind.annotation) if type(kind) is PydanticStandIn else [kind])]


def _has_records(annotation: Any) -> bool:
    return any(
        _has_records(kind.annotation) if type(kind) is PydanticStandIn else _is_checked(class_of(kind))
        for kinds, _ in parts(annotation)
        for kind in kinds
    )


def _has_defaults(annotation: Any) -> bool:
    return any(
        _has_defaults(kind.annotation)
        if type(kind) is PydanticStandIn
        else _is_checked(class_of(kind))
        and any(field.factory or field.default is not NO_DEFAULT for field in fields_of(kind))
        for kinds, _ in parts(annotation)
        for kind in kinds
    )


def _has_typed_dicts(annotation: Any) -> bool:
    return any(
        _has_typed_dicts(cls.annotation) if type(cls) is PydanticStandIn else is_record(cls) and issubclass(cls, dict)
        for cls in classes_in(annotation)
    )


def _outline(annotation: Any, enclosing: tuple[Any, ...] = ()) -> Any:
    """Return a type that decodes only the keys of the records in a value, and fails for an unknown one.

    Where that cannot be expressed, as for a union of models, the type fails for all that is not None.
    """
    if not _has_records(annotation):
        return msgspec.Raw
    kinds = [kind for kind in _members(annotation) if kind is not type(None)]
    is_tagged = all(getattr(getattr(kind, "__struct_config__", None), "tag", None) is not None for kind in kinds)
    if annotation in enclosing or not (len(kinds) == 1 or is_tagged):
        return None
    outlines = [_outline_of_kind(kind, (*enclosing, annotation)) for kind in kinds]
    return msgspec.Raw if msgspec.Raw in outlines else Union[*outlines, None]


def _outline_of_kind(kind: Any, enclosing: tuple[Any, ...]) -> Any:
    cls, fields = class_of(kind), fields_of(kind)
    if getattr(cls, "__pydantic_root_model__", False):
        return _outline(fields[0].annotation, enclosing)
    if is_record(cls):
        config = getattr(cls, "__struct_config__", None)
        return msgspec.defstruct(
            "Outline",
            [(f"field{place}", _outline(field.annotation, enclosing), None) for place, field in enumerate(fields)],
            rename={f"field{place}": str(field.key) for place, field in enumerate(fields)},
            array_like=issubclass(cls, tuple) or bool(config and config.array_like),
            tag=config and config.tag,
            tag_field=config and config.tag_field,
            forbid_unknown_fields=_is_checked(cls) and not sends_other_keys(cls),
            gc=False,
        )
    items = [item if item is ... else _outline(item, enclosing) for item in get_args(kind)]
    if cls is tuple:
        return tuple[*items]  # type: ignore[valid-type]
    if isinstance(cls, type) and issubclass(cls, Mapping) and items[0] is msgspec.Raw:
        return dict[Any, items[-1]]  # type: ignore[valid-type]
    return list[items[0]] if isinstance(cls, type) and issubclass(cls, _ARRAYS) else None  # type: ignore[valid-type]


@final
class UnknownFields:
    """Finds the unknown fields in the values of one annotated type."""

    def __init__(self, annotation: Any) -> None:
        self._annotation = annotation
        self._dicts_have_fields = _has_typed_dicts(annotation)  # otherwise only a validator can remove a key
        self.may_be_renamed: Final = _has_defaults(annotation)
        """Whether a field may be missing. Otherwise decoding itself fails after a rename."""

    @functools.cached_property
    def _decode_outline(self) -> Callable[[Any], Any]:
        return msgspec.msgpack.Decoder(_outline(self._annotation)).decode

    def may_be_in(self, data: bytes | msgspec.Raw) -> bool:
        """Return whether an encoded value may have unknown fields. This is quick, and only False is certain."""
        try:
            self._decode_outline(data)
        except msgspec.DecodeError:
            return True
        return False

    def find(self, data: bytes | msgspec.Raw, value: Any) -> Iterator[Dropped]:
        """Yield the unknown fields of an encoded value, which has been decoded as ``value``."""
        for dropped in dropped_parts(value, data):
            cls = type(dropped.owner)
            if self._dicts_have_fields if issubclass(cls, dict) else _is_checked(cls) and not sends_other_keys(cls):
                yield dropped

    def refuse_renamed(self, data: bytes | msgspec.Raw, value: Any, convert: Callable[[Any, Any], Any]) -> bool:
        """Raise Renamed if a field seems to be renamed. Otherwise return whether there are unknown fields.

        ``convert`` turns plain data into a type.
        """
        found = list(self.find(data, value)) if self.may_be_in(data) else ()
        for _, record, sent, key in found:
            for field in fields_of(type(record)) if isinstance(sent, dict) else ():
                if field.key not in sent and _could_fill(record, field, sent, key, convert):
                    raise Renamed(
                        f"it has the field {key!r}, which {type(record).__name__} lacks, and no field {field.key!r}, "
                        "which would get its default, as after a rename"
                    )
        return bool(found)

    def keep(self, stored: bytes, data: bytes, decode: Callable[[bytes], Any]) -> bytes:
        """Return ``data`` together with the unknown fields of ``stored``, the value that it replaces.

        An unknown field stays with the object at the same path, if that object still has the same class. The items of a
        list or a set have no path, so they keep theirs only while they are unchanged. Raises ValueError if one of them
        may have been changed.

        A field is not kept if it would change the new value, as when a validator moves it to a renamed field.
        """
        if not self.may_be_in(stored):
            return data
        try:
            old = decode(stored)
        except msgspec.DecodeError:  # a value of another type is replaced as a whole
            return data
        unknown: dict[int, set[Any]] = {}
        for dropped in self.find(stored, old):
            unknown.setdefault(id(dropped.owner), set()).add(dropped.key)
        if not unknown:
            return data
        new, keys = decode(data), set().union(*unknown.values())

        def merge(kept: set[Any]) -> bytes:
            return _keep_unknown(stored, old, data, new, {at: own & kept for at, own in unknown.items() if own & kept})

        def has_no_effect(merged: bytes) -> bool:
            with contextlib.suppress(msgspec.DecodeError):
                return has_same_data(new, decode(merged))
            return False

        if has_no_effect(merged := merge(keys)) or not has_no_effect(data):  # not every value equals its copy
            return merged
        return merge({key for key in keys if has_no_effect(merge({key}))})


@cached_by_annotation
def unknown_fields_of(annotation: Any) -> UnknownFields | None:
    """Return the finder for a type, or None if its values cannot have unknown fields."""
    return UnknownFields(annotation) if _has_records(annotation) else None


def _could_fill(record: Any, field: Field, sent: dict[Any, Any], key: Any, convert: Callable[[Any, Any], Any]) -> bool:
    """Return whether the value of an unknown key fits a missing field, and differs from what that field has got."""
    current = getattr(record, field.name, None)
    omits_defaults = getattr(getattr(record, "__struct_config__", None), "omit_defaults", False)
    if (
        omits_defaults
        or current is msgspec.UNSET
        or (models.is_model(type(record)) and constant_default(field) is None)
    ):
        # The writer may have had this field too, and left it out. So it counts only if it is in the key's place.
        own = [one.key for one in fields_of(type(record))]
        if [one for one in own[: own.index(field.key)] if one in sent] != [
            one for one in list(sent)[: list(sent).index(key)] if one in own
        ]:
            return False
    if sent[key] is None and current is None:
        return False
    with contextlib.suppress(TypeError, ValueError):
        return not is_equal(convert(sent[key], field.annotation), current)
    return models.is_model(type(record)) and type(sent[key]) is type(current) and sent[key] != current


def _keep_unknown(stored: bytes, old: Any, data: bytes, new: Any, unknown: dict[int, set[Any]]) -> bytes:
    """Merge two encodings of the part at one path. ``unknown`` has the unknown keys of each ``old`` object, by id."""
    old, new = root_of(old), root_of(new)
    if type(old) is not type(new) or unknown.keys().isdisjoint(map(id, contents(old, into_records=True))):
        return data
    if flags.is_map(stored) and flags.is_map(data):
        old_pairs, pairs = flags.pairs_of(stored), flags.pairs_of(data)
        old_parts = {key: (pair, part) for pair, (key, part) in zip(old_pairs, values_for(old_pairs, old), strict=True)}
        for place, (key, part) in enumerate(list(values_for(pairs, new))):
            if key in old_parts:
                (_, old_item), old_part = old_parts.pop(key)
                pairs[place] = pairs[place][0], _keep_unknown(old_item, old_part, pairs[place][1], part, unknown)
        kept = [pair for key, (pair, _) in old_parts.items() if key in unknown.get(id(old), ())]
        return flags.build_map(pairs + kept)
    if not (flags.is_array(stored) and flags.is_array(data)):
        return data
    old_items, items = flags.items_of(stored), flags.items_of(data)
    olds, news = (list(zip(one, items_for(one, value), strict=True)) for one, value in ((old_items, old), (items, new)))
    if is_record(type(old)):
        items = [_keep_unknown(*one, *other, unknown) for one, other in zip(olds, news, strict=False)]
        return flags.build_array([*items, *(item for item, _ in max(olds, news, key=len)[len(items) :])])
    if not new or has_same_data(old, new):
        return stored if new else data
    if not isinstance(old, SEQUENCES):
        raise _changed_item(unknown)
    return flags.build_array(_keep_in_items(olds, news, unknown))


def _keep_in_items(
    olds: list[tuple[bytes, Any]], news: list[tuple[bytes, Any]], unknown: dict[int, set[Any]]
) -> list[bytes]:
    """Return the new items of a list, with the stored bytes for those that are unchanged."""
    unpaired, items, has_new_items = deque(olds), [], False
    for item, new in news:
        place = next((place for place, (_, old) in enumerate(unpaired) if _is_unchanged(old, new)), None)
        items.append(item if place is None else unpaired[place][0])
        has_new_items |= place is None
        if place is not None:
            del unpaired[place]
    gone = contents([old for _, old in unpaired], into_records=True)
    if has_new_items and not unknown.keys().isdisjoint(map(id, gone)):
        raise _changed_item(unknown)
    return items


def _is_unchanged(old: Any, new: Any) -> bool:
    """``==`` is quick, but a class may leave fields out of it."""
    return is_equal(old, new) and has_same_data(old, new)


def _changed_item(unknown: dict[int, set[Any]]) -> ValueError:
    names = ", ".join(sorted({str(key) for keys in unknown.values() for key in keys})[:10])
    return ValueError(f"an item of a list or a set has changed, so its unknown fields cannot be kept ({names})")
