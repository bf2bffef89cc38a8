"""An annotation as a tree, for walks that visit the parts of an encoded value together with their declared types."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any, Final, NamedTuple, TypeVar, final, get_args

from quorate.values import models
from quorate.values.annotations import (
    cached_by_annotation,
    class_of,
    fields_of,
    is_record,
    item_kinds,
    members,
    parts,
    sends_other_keys,
)

__all__ = [
    "PydanticStandIn", "TypeNode", "classes_in", "inner_node", "is_open", "keeps_extras", "needs_concealing", "node_of",
]  # fmt: skip

_UNTYPED: Final = (Any, object, dict, list, tuple, set, frozenset)


class PydanticStandIn(type):
    """A placeholder class given to msgspec for an annotation that only pydantic can decode, like a union of models."""

    annotation: Any

    def __instancecheck__(cls, instance: object) -> bool:
        return True  # msgspec checks with isinstance() what the decoding hook returns


def classes_in(annotation: Any) -> list[Any]:
    """Return the classes in an annotation, at any depth."""
    return [class_of(kind) for kinds, _ in parts(annotation) for kind in kinds]


def is_open(annotation: Any) -> bool:
    """Return whether some part of a type accepts any value. A model in such a part is decoded as plain data."""
    return any(_takes_anything(kind) for kinds, _ in parts(annotation) for kind in kinds)


@cached_by_annotation
def needs_concealing(annotation: Any) -> bool:
    """Return whether decoding as this type may expose a secret or an excluded field as plain data.

    That can happen in a part that accepts any value, and in the extra fields of a model with ``extra="allow"``.
    """
    return is_open(annotation) or any(map(keeps_extras, classes_in(annotation)))


def keeps_extras(cls: Any) -> bool:
    """Return whether a class is a pydantic model with ``extra="allow"``."""
    return (getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})).get("extra") == "allow"


def _takes_anything(kind: Any) -> bool:
    cls = class_of(kind)
    is_bare = cls in _UNTYPED or getattr(cls, "__module__", "") in ("collections", "collections.abc")
    return isinstance(cls, TypeVar) or (is_bare and not get_args(kind) and not is_record(cls))


class _Field(NamedTuple):
    """A field of a record.

    In a union, several classes may have this field. ``conditions`` has an entry for each class that excludes it: its
    ``exclude_if`` function, or None if the class always excludes it.
    """

    name: str
    node: TypeNode
    conditions: list[Callable[[Any], Any] | None]


@final
class TypeNode:
    """The types that are declared for one position in a value, as a node of a tree.

    The child nodes, for fields and items, are created on first use.
    """

    def __init__(self, kinds: list[Any], declared: Any = None) -> None:
        kinds = [one for kind in kinds for one in members(kind.annotation if type(kind) is PydanticStandIn else kind)]
        roots = [kind for kind in kinds if getattr(kind, "__pydantic_root_model__", False)]
        while roots:
            inner = members(fields_of(root := roots.pop())[0].annotation)
            roots += [kind for kind in inner if getattr(kind, "__pydantic_root_model__", False)]
            kinds = [kind for kind in kinds if kind is not root] + inner
        self._kinds = kinds
        self._records = [kind for kind in kinds if is_record(class_of(kind))]
        self._declared = self._records if declared is None else [declared]
        self.classes: Final = list(map(class_of, kinds))
        self.is_secret: Final = any(map(models.is_secret, self.classes))
        mappings = [kind for kind in kinds if kind not in self._records and _is_mapping(class_of(kind))]
        self.is_open: Final = not kinds or any(map(_takes_anything, kinds + item_kinds(mappings, 1)))
        """Whether this position accepts any value, as ``Any`` does, or is a dict whose values can be anything."""
        self.accepts_text: Final = not kinds or any(
            cls in (Any, object) or type(cls) is TypeVar for cls in self.classes
        )
        """Whether a value at this very position has no type, so that any text can be decoded here."""
        self._takes_any_key = self.is_open or bool(mappings) or any(map(sends_other_keys, self._declared))
        self.keeps_extras: Final = any(map(keeps_extras, self.classes))
        """Whether a pydantic model here has ``extra="allow"``."""
        self._item_type_count = max([1, *(len(get_args(kind)) for kind in kinds)])
        self._items: dict[int, TypeNode] = {}
        self._narrowed: dict[type, TypeNode] = {}

    def item(self, position: int) -> TypeNode:
        """Return the node of a container's item. For a dict, position 0 stands for the keys, and 1 for the values."""
        position = min(position, self._item_type_count - 1)
        if position not in self._items:
            self._items[position] = TypeNode(item_kinds(self._kinds, position))
        return self._items[position]

    @cached_property
    def is_plain_array(self) -> bool:
        """Whether an array at this node is not a record, and has no item that is declared as a secret."""
        return not self._records and not any(self.item(position).is_secret for position in range(self._item_type_count))

    @cached_property
    def has_open_parts(self) -> bool:
        """Whether this position, or one inside it, accepts any value."""
        return self.is_open or any(map(needs_concealing, self._kinds))

    def narrowed(self, cls: type) -> TypeNode:
        """Return this node as it applies to a record whose actual class is ``cls``."""
        if cls not in self._narrowed:
            bases = [kind for base in cls.__mro__ for kind in self._records if class_of(kind) is base]
            declared = next(iter(bases or self._records[: len(self._kinds) == 1]), cls)
            self._narrowed[cls] = TypeNode([declared] if class_of(declared) is cls else [declared, cls], declared)
        return self._narrowed[cls]

    @cached_property
    def fields(self) -> dict[Any, _Field]:
        """The fields of this node's record types, by key. In a union, a field is hidden if any member hides it."""
        by_key: dict[Any, list[Any]] = {}
        for kind in self._records:
            for field in fields_of(kind):
                by_key.setdefault(field.key, []).append((field, models.exclusions(class_of(kind))))
        return {
            key: _Field(
                pairs[0][0].name,
                TypeNode([kind for field, _ in pairs for kind in members(field.annotation)]),
                [excluded[field.name] for field, excluded in pairs if field.name in excluded],
            )
            for key, pairs in by_key.items()
        }

    @cached_property
    def _declared_keys(self) -> set[Any]:
        keys: set[Any] = {field.key for kind in self._declared for field in fields_of(kind)}
        configs = [config for kind in self._records if (config := getattr(kind, "__struct_config__", None))]
        return keys | {0 if config.array_like else config.tag_field for config in configs if config.tag is not None}

    def is_undeclared(self, key: Any) -> bool:
        """Return whether decoding would drop this map key or array index, because no declared class has it."""
        if not self._declared or self._takes_any_key or key in self._declared_keys:
            return False
        return any(type(other) is type(key) for other in self._declared_keys) or not self._declared_keys


def _is_mapping(cls: Any) -> bool:
    return isinstance(cls, type) and issubclass(cls, Mapping)


@functools.lru_cache(maxsize=1024)
def _cached_node(annotation: Any) -> TypeNode:
    return TypeNode(members(annotation))


def node_of(annotation: Any) -> TypeNode:
    """Return the root of the tree of an annotation."""
    try:
        return _cached_node(annotation)
    except TypeError:  # Annotated with unhashable metadata
        return TypeNode(members(annotation))


def inner_node(node: TypeNode, key: Any, position: int) -> TypeNode | None:
    """Return the node of a field or an item, or None if no annotation describes it.

    A part without an annotation was added by a pydantic serializer. That part must stay unchanged, because the model's
    validator may need it when decoding.
    """
    if node.is_open or (node.keeps_extras and key not in node.fields):
        return node_of(Any)
    inner = node.fields[key].node if key in node.fields else node.item(position)
    return inner if inner.classes else None
