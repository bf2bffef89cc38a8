"""Keeps the stored values for which this code has no field, and writes them into its snapshots again.

As in Protocol Buffers, an unknown value stays with the object that it was decoded with, its *carrier*. It ends with
that object, or at the next upgrade. But a copy of a carrier, as from ``dataclasses.replace`` or ``{**row}``, lacks the
value, which code that knows the field would have copied.

Each upgrade stores the names of its code's fields. An unknown field among those was *removed* by this code, so a copy
may lose its value. Any other one may have been *added* by newer code. If a command may have copied the carrier of such
a value, only the log still has that value, and this replica leaves snapshots to other code.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from itertools import chain, product
from typing import Any, Final, NamedTuple, final

from quorate.replicated.bytecode import may_copy
from quorate.replicated.codec import CODEC_ERRORS, SCALARS, decoder_of, encode, fields_of, is_record
from quorate.replicated.machine import NEEDS_MSGSPEC
from quorate.replicated.records import FieldNames

try:
    import msgspec
except ImportError as error:
    raise ImportError(NEEDS_MSGSPEC) from error

__all__ = ["Survey", "UnknownValues", "field_names", "split"]

_EMPTY: Final = frozenset(map(encode, (None, "", b"", [], {})))
"""A new field usually has such a value until it is used, which is not worth a warning."""
_HOW_TO_DROP: Final = (
    "drop the values of a removed field: open all replicas with a higher version=, and pass that to replica.upgrade()"
)
_decode_array: Final = decoder_of(list[msgspec.Raw])
_decode_any: Final = decoder_of(Any)

_log = logging.getLogger("quorate.replicated")


def field_names(classes: list[type]) -> FieldNames:
    """Return the stored names of the fields of some classes, except of those that share their name."""
    counts = Counter(cls.__name__ for cls in classes)
    return {cls.__name__: _stored_names(cls) for cls in classes if counts[cls.__name__] == 1}


def _stored_names(cls: type) -> list[str]:
    return list(getattr(cls, "__struct_encode_fields__", fields_of(cls)))


def _is_map(data: bytes) -> bool:
    return data[0] >> 4 == 8 or data[0] in (0xDE, 0xDF)


def split(data: bytes) -> list[bytes]:
    """Return the encoded items of an array, or the keys and values of a map in turns. Other values have none.

    >>> split(encode({1: [2]})) == [encode(1), encode([2])]
    True
    """
    if _is_map(data):  # as an array, because Python could not hash all keys
        start = {0xDE: 3, 0xDF: 5}.get(data[0], 1)
        count = int.from_bytes(data[1:start], "big") if start > 1 else data[0] & 15
        data = b"\xdd" + (2 * count).to_bytes(4, "big") + data[start:]
    return list(map(bytes, _decode_array(data))) if data[0] >> 4 == 9 or data[0] in (0xDC, 0xDD) else []


def _join(parts: Sequence[bytes], is_map: bool) -> bytes:
    count, short, long = (len(parts) // 2, 0x80, b"\xdf") if is_map else (len(parts), 0x90, b"\xdd")
    return b"".join([bytes([short | count]) if count < 16 else long + count.to_bytes(4, "big"), *parts])


def _members(data: bytes) -> dict[bytes, bytes]:
    parts = split(data) if _is_map(data) else []
    return dict(zip(parts[::2], parts[1::2], strict=True))


class _Layout(NamedTuple):
    """How msgspec encodes a record."""

    names: dict[bytes, str]  # of the fields, by their encoded keys
    tag: list[bytes]  # the parts before them
    is_map: bool


@functools.lru_cache(maxsize=1024)
def _layout_of(cls: Any) -> _Layout | None:
    if not is_record(cls):
        return None
    names = dict(zip(map(encode, _stored_names(cls)), fields_of(cls), strict=True))
    if (config := getattr(cls, "__struct_config__", None)) is None:
        return _Layout(names, [], True)
    tag = [] if config.tag is None else [encode(config.tag_field), encode(config.tag)]
    return _Layout(names, tag[1:] if config.array_like else tag, not config.array_like)


class _Carrier(NamedTuple):
    value: Any  # keeps its id from being used again
    parts: list[bytes]  # to append to its encoding
    has_added: bool  # whether a part may belong to a field of newer code


@final
class Survey:
    """Finds where stored bytes have other fields than the values that were decoded from them.

    Only a thorough survey finds all missing fields, because msgspec may leave them out again when it encodes a value.
    ``upgraded`` has the fields that the last upgrade has stored.
    """

    def __init__(self, classes: list[type], upgraded: FieldNames, *, is_thorough: bool = False) -> None:
        self._upgraded = upgraded
        self._is_thorough = is_thorough
        self.carriers: Final[dict[int, _Carrier]] = {}  # by the id of the value
        self.unknown: Final[set[str]] = set()  # the paths of the values of added fields that are not empty
        self.missing: Final[set[str]] = set()  # the paths of the fields that the bytes lack
        self.stranded: Final[set[str]] = set()  # the paths of containers with unknown values that have no carrier
        self._typed_dicts = {cls: set(fields_of(cls)) for cls in classes if issubclass(cls, dict)}

    def visit(self, path: str, value: Any, data: bytes) -> None:
        """Compare a value with the bytes that it was decoded from."""
        cls: Any = type(value)
        if cls in SCALARS:
            return
        with contextlib.suppress(*CODEC_ERRORS):  # __post_init__ may have stored anything
            if not self._is_thorough and encode(value) == data:
                return
        if (layout := _layout_of(cls)) is not None:
            self._visit_record(path, value, data, layout)
        elif isinstance(value, dict):
            self._visit_dict(path, value, _members(data))
        elif isinstance(value, (set, frozenset)) and not set(map(type, value)) <= SCALARS:
            self._visit_keys(path, value, split(data))
        elif isinstance(value, (list, tuple, deque)):
            parts = split(_members(data).get(encode("items"), data))  # a deque with a maxlen is a map
            if len(parts) == len(value) or fields_of(cls):  # otherwise __post_init__ has rebuilt it
                for item, part in zip(value, parts, strict=False):
                    self.visit(f"{path}[]", item, part)

    def _visit_record(self, path: str, value: Any, data: bytes, layout: _Layout) -> None:
        if layout.is_map:
            members = _members(data)
            self._keep(path, value, members, [*layout.names, *layout.tag[:1]], [type(value)])
        else:
            parts = split(data)[len(layout.tag) :]
            members = dict(zip(layout.names, parts, strict=False))
            if rest := parts[len(members) :]:
                has_added = len(parts) > len(self._upgraded.get(type(value).__name__, ()))
                self.carriers[id(value)] = _Carrier(value, rest, has_added)
                if has_added and not _EMPTY.issuperset(rest):
                    self.unknown.add(f"{path}[{len(members)}]")
        for key, name in layout.names.items():
            if key in members:
                self.visit(f"{path}.{name}", getattr(value, name, None), members[key])
            else:
                self.missing.add(f"{path}.{name}")

    def _visit_dict(self, path: str, value: dict[Any, Any], members: dict[bytes, bytes]) -> None:
        keys = self._visit_keys(path, value, members)
        if fitting := {cls: names for cls, names in self._typed_dicts.items() if value.keys() <= names}:
            self._keep(path, value, members, list(keys), list(fitting))
            self.missing.update(f"{path}.{name}" for names in fitting.values() for name in names - value.keys())
        for stored, key in keys.items():
            self.visit(f"{path}[]", value[key], members[stored])

    def _visit_keys(self, path: str, keys: Iterable[Any], parts: Iterable[bytes]) -> dict[bytes, Any]:
        """Visit the keys of a dict or the elements of a set, which have no position. Return them by their bytes."""
        by_bytes = {encode(key): key for key in keys}
        matched = {part: by_bytes.pop(part) for part in parts if part in by_bytes}
        if self._is_thorough:
            for part, key in matched.items():
                self.visit(f"{path}[]", key, part)
        if not (rest := [part for part in parts if part not in matched]):
            return matched
        unmatched = {key: key for key in by_bytes.values()}
        annotations = set(map(_annotation_of, keys))
        decoders = []
        for annotation in annotations:
            with contextlib.suppress(TypeError):
                decoders.append(decoder_of(annotation))
        for part in rest:
            for decode in decoders:
                with contextlib.suppress(KeyError, *CODEC_ERRORS):
                    matched[part] = unmatched.pop(decode(part))
                    break
            if part in matched:
                self.visit(f"{path}[]", matched[part], part)
            elif split(part) and sum(map(len, rest)) > sum(map(len, by_bytes)):
                self.stranded.add(path)  # for example, two elements differ only in an unknown field
                break
        return matched

    def _keep(
        self, path: str, value: Any, members: dict[bytes, bytes], known: list[bytes], classes: list[type]
    ) -> None:
        """Make a value a carrier if it has unknown members. It is an instance of one of the classes."""
        if rest := {key: part for key, part in members.items() if key not in known}:
            added = [key for key in rest if not self._was_removed(_decode_any(key), classes)]
            self.carriers[id(value)] = _Carrier(value, list(chain.from_iterable(rest.items())), bool(added))
            self.unknown.update(f"{path}.{_decode_any(key)}" for key in added if rest[key] not in _EMPTY)

    def _was_removed(self, name: object, classes: list[type]) -> bool:
        return all(name in self._upgraded.get(cls.__name__, ()) for cls in classes)


def _annotation_of(key: Any) -> Any:
    return tuple.__class_getitem__(tuple(map(_annotation_of, key))) if type(key) is tuple else type(key)


@final
class UnknownValues:
    """The unknown values of one state. Those of objects that have left the state are dropped at each snapshot."""

    def __init__(self, classes: list[type]) -> None:
        self.obstacle = ""  # why a snapshot of this state would destroy values
        self.commands: Final[set[str]] = set()  # applied since the last snapshot, and since the first carrier came
        self._classes = classes
        self._carriers: dict[int, _Carrier] = {}
        self._reported: set[str] = set()

    def __bool__(self) -> bool:
        return bool(self._carriers)

    def add(self, survey: Survey) -> None:
        """Keep the values that a survey has found, and report each field once."""
        if not self._carriers:
            self.commands.clear()
        self._carriers.update(survey.carriers)
        for path in sorted(survey.unknown - self._reported):
            self._reported.add(path)
            _log.warning(
                "this code does not know the stored field %s, and keeps its values for code that does; deploy that "
                "code, or %s",
                path,
                _HOW_TO_DROP,
            )
        for path in survey.stranded:
            self._obstruct(f"this code cannot keep the unknown fields in {path}")

    def clear(self) -> None:
        """Drop all values."""
        self.obstacle, self._carriers = "", {}

    def encode(self, state: Any) -> bytes:
        """Return a state with its unknown values."""
        if not self._carriers:
            return encode(state)
        encoder = _Encoder(self._carriers, is_deep=self._carriers.keys() != {id(state)})
        data = encoder.encode(state)
        extended = {type(carrier.value) for carrier in self._carriers.values() if carrier.has_added}
        for name, cls in product(sorted(self.commands), extended & encoder.bare_classes):
            if may_copy(name, self._classes, cls):
                self._obstruct(f"the command {name} may have copied {cls.__name__} values without their unknown fields")
        self.commands.clear()
        self._carriers = encoder.carriers
        return data

    def _obstruct(self, reason: str) -> None:
        if not self.obstacle:
            self.obstacle = f"{reason}; deploy code that knows them, or {_HOW_TO_DROP}"
            _log.error("this replica cannot trim its log: %s", self.obstacle)


@final
class _Encoder:
    """Encodes one state. Without ``is_deep``, only the state itself is a carrier."""

    def __init__(self, carriers: dict[int, _Carrier], is_deep: bool) -> None:
        self.carriers: Final[dict[int, _Carrier]] = {}  # those that the state still has
        self.bare_classes: Final[set[type]] = set()  # of the other objects in it
        self._all = carriers
        self._encode_part = self.encode if is_deep else encode

    def encode(self, value: Any, /) -> bytes:
        cls: Any = type(value)
        if cls in SCALARS:
            return encode(value)
        if (layout := _layout_of(cls)) is not None:
            parts = layout.tag.copy()
            for key, name in layout.names.items():
                if (field := getattr(value, name, msgspec.UNSET)) is not msgspec.UNSET:
                    parts += [key, self._encode_part(field)] if layout.is_map else [self._encode_part(field)]
            return _join(parts + self._unknown_parts(value), layout.is_map)
        if isinstance(value, dict):
            return _join([*map(self.encode, chain.from_iterable(value.items())), *self._unknown_parts(value)], True)
        if not isinstance(value, (list, tuple, set, frozenset, deque)) or set(map(type, value)) <= SCALARS:
            return encode(value)
        items = [msgspec.Raw(self.encode(item)) for item in value]
        return encode(deque(items, value.maxlen) if isinstance(value, deque) else items)

    def _unknown_parts(self, value: Any) -> list[bytes]:
        if (carrier := self._all.get(id(value))) is None:
            self.bare_classes.add(type(value))
            return []
        self.carriers[id(value)] = carrier
        return carrier.parts
