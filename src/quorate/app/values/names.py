"""Matches arguments that were sent or stored with the parameters of another version of the function. Pure.

A name counts more than a position, so parameters may be reordered. A parameter may also be renamed, if it keeps its
position.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final, final

import msgspec

from quorate.app.values import flags
from quorate.app.values._scan import UnsetFields
from quorate.app.values.pairing import attributes_of
from quorate.values.annotations import NO_DEFAULT, cached_by_annotation, fields_of
from quorate.values.comparison import is_equal

__all__ = [
    "NamedArguments", "UnknownArgument", "align", "define_arguments", "holds_arguments", "match_names", "name_of_key",
    "note_defaults", "without_names",
]  # fmt: skip

_PREFIX: Final = "="
"""Begins the keys in the input of a task without ``*args`` and ``**kwargs``. Such an input is shown as a list."""


def match_names[T](sent: Sequence[T], own: Sequence[T]) -> list[int | None]:
    """Return the position among the ``own`` parameters for each ``sent`` one, or None if it has no match.

    >>> match_names(["source", "target"], ["target", "source"]), match_names(["cents", "note"], ["amount"])
    ([1, 0], [0, None])
    """
    return [
        own.index(name) if name in own else place if place < len(own) and own[place] not in sent else None
        for place, name in enumerate(sent)
    ]


class NamedArguments(msgspec.Struct, forbid_unknown_fields=True):
    """The base class of the input of a task, which has a field for each parameter.

    It is stored as a map, in which the key of each argument that is the sender's default has a note. Decoding fails for
    any other version of the parameters, and has to be repeated with the result of :func:`align`.
    """


def define_arguments(task: str, fields: Sequence[Any]) -> type[msgspec.Struct]:
    """Return the type of the input of a task that has neither ``*args`` nor ``**kwargs``."""
    return msgspec.defstruct(
        task, fields, bases=(NamedArguments,), kw_only=True, rename=_PREFIX.__add__, array_like=not fields
    )


def without_names(data: bytes) -> bytes:
    """Turn such an input into the array of its arguments, also as the first item of an array. Raises DecodeError."""
    if flags.is_array(data) and (items := flags.items_of(data)) and flags.is_map(items[0]):
        return flags.build_array([without_names(items[0]), *items[1:]])
    pairs = flags.pairs_of(data) if flags.is_map(data) else []
    has_names = pairs and all(re.fullmatch(rf"{_PREFIX}\w+", flags.name_of(key) or "") for key, _ in pairs)
    return flags.build_array(item for _, item in pairs) if has_names else data


@final
class UnknownArgument(msgspec.ValidationError):
    """An argument for which this version of a task has no parameter."""

    def __init__(self, name: str) -> None:
        super().__init__(f"the argument {name!r} has a value, and this version of the task would drop it")
        self.name: Final = name


def holds_arguments(annotation: Any) -> bool:
    """Return whether an annotation is the input of a task."""
    return isinstance(annotation, type) and issubclass(annotation, NamedArguments)


@cached_by_annotation
def _defaults_of(cls: Any) -> list[tuple[str, Any]]:
    return [(field.name, field.factory() if field.factory else field.default) for field in fields_of(cls)]


def _given_arguments(record: Any) -> set[str] | None:
    if not isinstance(record, NamedArguments):
        return None
    return {
        name for name, default in _defaults_of(type(record))
        if default is NO_DEFAULT or not is_equal(getattr(record, name), default)
    }  # fmt: skip


note_defaults: Final = UnsetFields(_given_arguments, attributes_of).note
"""Takes an encoded value and the value, and notes which arguments of the tasks in it have their defaults."""


def name_of_key(key: object) -> str:
    """Return the name of the parameter for a key in the input of a task."""
    return str(key).removeprefix(_PREFIX)


def align(data: bytes, cls: type) -> bytes:
    """Give the arguments in the input of a task the names that ``cls`` has for them. Raises UnknownArgument.

    An input that is an array has no names. Its arguments are matched by position, and further ones are ignored.
    """
    own = [field.name for field in fields_of(cls)]
    keys = [msgspec.msgpack.encode(field.key) for field in fields_of(cls)]
    build = flags.build_map if own else lambda _: flags.build_array(())
    if flags.is_array(data):
        return build(list(zip(keys, flags.items_of(data), strict=False)))
    if not flags.is_map(data):
        return data
    pairs = flags.pairs_of(data)
    names, aligned = [name_of_key(flags.name_of(key)) for key, _ in pairs], []
    for name, place, (key, item) in zip(names, match_names(names, own), pairs, strict=True):
        if place is not None:
            aligned.append((keys[place], item))
        elif not flags.has_note(key):
            raise UnknownArgument(name)
    return build(aligned)
