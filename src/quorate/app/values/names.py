"""Matches arguments that were sent or stored with the parameters of another version of the function. Pure.

A name counts more than a position, so parameters may be reordered. A parameter may also be renamed, if it keeps its
position.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any, Final, final

import msgspec

from quorate.app.values import flags
from quorate.values.annotations import NO_DEFAULT, Field, fields_of
from quorate.values.comparison import is_equal

__all__ = ["NamedArguments", "UnknownArgument", "align", "holds_arguments", "match_names", "note_defaults"]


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


@final
class UnknownArgument(msgspec.ValidationError):
    """An argument for which this version of a task has no parameter."""

    def __init__(self, name: str | None) -> None:
        super().__init__(f"the argument {name!r} has a value, and this version of the task would drop it")
        self.name: Final = name


def holds_arguments(annotation: Any) -> bool:
    """Return whether an annotation is the input of a task."""
    return isinstance(annotation, type) and issubclass(annotation, NamedArguments)


@functools.lru_cache(maxsize=4096)
def _defaults_of(cls: type) -> list[tuple[int, Field, Any]]:
    defaults = [field.factory() if field.factory else field.default for field in fields_of(cls)]
    return [one for one in zip(range(len(defaults)), fields_of(cls), defaults, strict=True) if one[2] is not NO_DEFAULT]


def note_defaults(data: bytes, arguments: Any) -> bytes:
    """Note in the encoded input of a task which arguments have their default values. A tuple may begin with it."""
    if type(arguments) is tuple and arguments and holds_arguments(type(arguments[0])):
        if not _defaults_of(type(arguments[0])):
            return data
        first, *others = flags.items_of(data)
        return flags.build_array([note_defaults(first, arguments[0]), *others])
    if not holds_arguments(type(arguments)):
        return data
    defaults = _defaults_of(type(arguments))
    if not (
        places := [place for place, field, default in defaults if is_equal(getattr(arguments, field.name), default)]
    ):
        return data
    pairs = enumerate(flags.pairs_of(data))
    return flags.build_map([(flags.note_key(key) if place in places else key, item) for place, (key, item) in pairs])


def align(data: bytes, cls: type) -> bytes:
    """Give the arguments in the input of a task the names that ``cls`` has for them. Raises UnknownArgument.

    An input that is an array has no names. Its arguments are matched by position, and further ones are ignored.
    """
    own = [field.name for field in fields_of(cls)]
    keys = list(map(msgspec.msgpack.encode, own))
    if flags.is_array(data):
        return flags.build_map(list(zip(keys, flags.items_of(data), strict=False)))
    if not flags.is_map(data):
        return data
    pairs = flags.pairs_of(data)
    names, aligned = [flags.name_of(key) for key, _ in pairs], []
    for name, place, (key, item) in zip(names, match_names(names, own), pairs, strict=True):
        if place is not None:
            aligned.append((keys[place], item))
        elif not flags.has_note(key):
            raise UnknownArgument(name)
    return flags.build_map(aligned)
