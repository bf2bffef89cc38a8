"""Restores secrets and excluded fields in a value that an operator has edited. No I/O.

The operator's copy shows a placeholder, the *mask*, in place of each of these hidden parts.
"""

from __future__ import annotations

from typing import Final

import msgspec

from quorate.app.values import flags
from quorate.app.values._scan import has_flags
from quorate.app.values.hidden import MASK, conceal
from quorate.errors import InvalidArgument

__all__ = ["find_kept_parts", "has_masks", "restore_hidden_parts"]

_MASK: Final = msgspec.msgpack.encode(MASK)


def has_masks(data: bytes) -> bool:
    """Return whether an encoded value contains the mask."""
    return _MASK in data


def restore_hidden_parts(new: bytes, stored: bytes | None) -> bytes:
    """Return the new value with each mask replaced by the stored part. A part that was hidden stays hidden.

    Raises InvalidArgument if it is not certain which part a mask stands for.
    """
    if stored is not None and not has_flags(stored) and conceal(stored) == stored:
        return new if has_masks(stored) else _refuse_masks(new)
    try:
        return _restore_hidden(new, stored)
    except msgspec.DecodeError, UnicodeError, RecursionError:  # the operator is replacing a damaged value
        return _refuse_masks(new)


def find_kept_parts(edited: bytes, restored: bytes, path: str = "") -> list[str]:
    """Return the paths, such as ``cards[0].number``, at which :func:`restore_hidden_parts` has replaced a mask."""
    if edited == restored or not has_masks(edited):
        return []
    if flags.is_map(edited):
        pairs = zip(flags.pairs_of(edited), flags.pairs_of(restored), strict=True)
        parts = [(old, new, f"{path}.{msgspec.msgpack.decode(key)}") for (key, old), (_, new) in pairs]
    elif flags.is_array(edited):
        items = enumerate(zip(flags.items_of(edited), flags.items_of(restored), strict=True))
        parts = [(old, new, f"{path}[{index}]") for index, (old, new) in items]
    else:
        return [path.removeprefix(".") or "the whole value"]
    return [kept for part in parts for kept in find_kept_parts(*part)]


def _restore_hidden(new: bytes, stored: bytes | None) -> bytes:
    if stored is None:
        return _refuse_masks(new)
    if _is_unchanged(new, stored):
        return stored
    if flags.is_secret(stored):
        return flags.flag_secret(_refuse_masks(new)) or new
    if flags.is_noted_text(stored) and flags.name_of(new) is not None:  # an edited Decimal stays a Decimal
        return flags.note_text(_refuse_masks(new))
    if flags.is_map(new) and flags.is_map(stored):
        before = {_without_hiding_flags(key): (key, item) for key, item in flags.pairs_of(stored)}
        return flags.build_map(
            [_restore_field(item, *before.get(key, (key, None))) for key, item in flags.pairs_of(new)]
        )
    if flags.is_array(new) and flags.is_array(stored):
        items, old_items = flags.items_of(new), flags.items_of(stored)
        if len(items) == len(old_items):
            # A changed item may have moved here from another position, so it must not get the secrets of the old item.
            # _refuse_masks() therefore rejects any mask in it. _restore_hidden() then has no masks to fill in, and
            # restores the flags that say which fields are secret or excluded.
            return flags.build_array(
                old if _is_unchanged(item, old) else _restore_hidden(_refuse_masks(item), old)
                for item, old in zip(items, old_items, strict=True)
            )
    return _refuse_masks(new)


def _restore_field(new: bytes, key: bytes, stored: bytes | None) -> tuple[bytes, bytes]:
    if stored is not None and (flags.is_excluded(key) or flags.is_name_of_secret(key)):
        return key, stored if new == _MASK else _refuse_masks(new)
    return key, _restore_hidden(new, stored)


def _is_unchanged(new: bytes, stored: bytes) -> bool:
    return new == _without_hiding_flags(conceal(stored, shows_names=True))


def _without_hiding_flags(data: bytes) -> bytes:
    if flags.is_map(data):
        return flags.build_map(
            [(_without_hiding_flags(key), _without_hiding_flags(item)) for key, item in flags.pairs_of(data)]
        )
    if flags.is_array(data):
        return flags.build_array(map(_without_hiding_flags, flags.items_of(data)))
    return msgspec.msgpack.encode(msgspec.msgpack.decode(data))


def _refuse_masks(data: bytes) -> bytes:
    if has_masks(data):
        raise InvalidArgument(
            f'nothing was written, because it is not clear which hidden value "{MASK}" stands for: edit the output of '
            "`quorate app state get --reveal` instead"
        )
    return data
