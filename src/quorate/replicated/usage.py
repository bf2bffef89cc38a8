"""Tells the data of commands from that of a process, among the attributes that snapshots do not store.

A class may keep a random generator or a cache for its readers. Each process has its own, and a snapshot loses nothing
without it. But what commands keep in such an attribute exists only in the log.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator
from functools import cached_property
from typing import Final, NamedTuple, final

from quorate.replicated.bytecode import (
    CONSTRUCTORS,
    Body,
    assigned_attributes,
    bodies_from,
    classes_near,
    special_methods,
)
from quorate.replicated.codec import fields_of
from quorate.replicated.machine import commands_of

__all__ = ["Usage"]

_LOADS: Final = frozenset({"LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR"})
_READS_ANY_NAME: Final = frozenset({"getattr", "attrgetter", "methodcaller"})
_TAKES_NAMES_AS_TEXT: Final = frozenset({"setattr", "__setattr__", "vars", "__dict__"})
_ADDS: Final = frozenset({"STORE_SUBSCR", "setdefault", "update", "append", "add"})
_EVICTS: Final = frozenset({"clear", "pop"})
_LITERALS: Final = frozenset({"LOAD_CONST", "LOAD_COMMON_CONSTANT", "LOAD_SMALL_INT", "BUILD_MAP", "BUILD_LIST"})
_REMOVES: Final = frozenset({"pop", "DELETE_SUBSCR"})
_CHANGES_ITEMS: Final = _ADDS | _EVICTS | {"appendleft", "extend", "insert", "discard", "remove", "popitem", "popleft"}
_ENDS_AUGMENTED_ASSIGNMENT: Final = frozenset({"SWAP", "ROT_THREE"})


@final
class Usage:
    """What the commands of ``cls`` may do with attributes. ``classes`` are those of its fields and parameters."""

    def __init__(self, cls: type, classes: list[type]) -> None:
        self._class = cls
        self._classes = classes
        self._filled_by_reads: dict[str, bool] = {}

    @cached_property
    def _bodies(self) -> list[Body]:
        """The code that commands may run, except constructors, which also run when a snapshot is loaded."""
        classes = classes_near(self._classes)
        return list(bodies_from({*commands_of(self._class), *special_methods(classes) - CONSTRUCTORS}, classes))

    @cached_property
    def _bodies_with_constructors(self) -> list[Body]:
        """The same, with the constructors of all objects that a command may create."""
        classes = [cls for cls in classes_near(self._classes) if cls not in self._class.__mro__]
        return [*self._bodies, *bodies_from(CONSTRUCTORS, classes)]

    def may_use(self, name: str) -> bool:
        """Return whether a command may read or write an attribute of an instance. Deleting it does not count."""
        return any(_may_load(body, name) or _may_store(body, name) for body in self._bodies)

    @cached_property
    def _bodies_of_reads(self) -> list[Body]:
        """The code of all other methods. It includes the helpers that these share with commands."""
        methods = {name for cls in self._classes for base in cls.__mro__ for name in vars(base)}
        return list(bodies_from(methods - {*commands_of(self._class), *CONSTRUCTORS}, self._classes))

    def is_filled_by_reads(self, name: str) -> bool:
        """Return whether other methods put data into an attribute of an instance, and commands at most empty it."""
        if name not in self._filled_by_reads:
            is_left_empty = all(_only_empties(body, name) for body in self._bodies)
            self._filled_by_reads[name] = is_left_empty and any(_fills(body, name) for body in self._bodies_of_reads)
        return self._filled_by_reads[name]

    def may_change(self, name: str, *, is_immutable: bool) -> bool:
        """Return whether a command may change an attribute of a class."""
        uses_any = not is_immutable and any(
            body.words & _READS_ANY_NAME or _names_as_text(body, name) for body in self._bodies_with_constructors
        )
        return uses_any or self.depends_on(name, is_immutable=is_immutable)

    def depends_on(self, name: str, *, is_immutable: bool) -> bool:
        """Return whether a command assigns an attribute of a class, or does more with a mutable one than to evict."""
        return any(
            _may_store(body, name) or not (is_immutable or all(use.evicts for use in _uses_of(body, name)))
            for body in self._bodies_with_constructors
        )

    def is_shadowed(self, name: str) -> bool:
        """Return whether a name may also mean an attribute of an instance."""
        return any(name in fields_of(cls) or name in assigned_attributes(cls) for cls in classes_near(self._classes))

    def changes_items_of(self, name: str) -> bool:
        """Return whether a command adds, assigns or removes items of an attribute."""
        uses = (use for body in self._bodies_with_constructors for use in _uses_of(body, name))
        return any(use.attribute in _CHANGES_ITEMS or use.changes_item for use in uses)


def _may_load(body: Body, name: str) -> bool:
    if body.words & _READS_ANY_NAME or _names_as_text(body, name):
        return True
    return any(step.opname in _LOADS and step.argval == name for step in body.steps)


def _may_store(body: Body, name: str) -> bool:
    return _names_as_text(body, name) or any(step.opname == "STORE_ATTR" and step.argval == name for step in body.steps)


def _names_as_text(body: Body, name: str) -> bool:
    if not body.words & _TAKES_NAMES_AS_TEXT or body.words & _REMOVES:  # that is how a cached_property is reset
        return False
    return any(step.opname == "LOAD_CONST" and step.argval == name for step in body.steps)


def _fills(body: Body, name: str) -> bool:
    return _may_store(body, name) or (_may_load(body, name) and bool(body.words & _ADDS))


def _only_empties(body: Body, name: str) -> bool:
    """Return whether each mention of an attribute assigns an empty value to it, or removes items from it."""
    if body.words & _READS_ANY_NAME or _names_as_text(body, name):
        return False
    for place, step in enumerate(body.steps):
        if step.opname in _LOADS and step.argval == name:
            method = body.steps[place + 1]
            if method.opname not in _LOADS or method.argval not in _EVICTS:
                return False
        elif step.opname == "STORE_ATTR" and step.argval == name:
            value, owner = body.steps[place - 2 : place]
            if owner.is_jump_target or not (owner.opname.startswith("LOAD_") and _is_empty_literal(value)):
                return False
    return True


def _is_empty_literal(step: dis.Instruction) -> bool:
    return step.opname in _LITERALS and not step.argval  # a constant, or the number of items


class _Use(NamedTuple):
    """What happens to a value after it is loaded."""

    attribute: str  # that is looked up on it, if any
    changes_item: bool  # by an assignment or a `del`
    evicts: bool  # it loses items in a way that tells the command nothing about them


def _uses_of(body: Body, name: str) -> Iterator[_Use]:
    """Follow each load of an attribute to the instruction that takes its value from the stack."""
    steps = [step for step in body.steps if step.opname != "EXTENDED_ARG"]
    for start in [place + 1 for place, step in enumerate(steps) if step.opname in _LOADS and step.argval == name]:
        end, depth = start, 0  # the number of values above it
        while end < len(steps) - 2 and (after := depth + _stack_effect(steps[end])) > 0:
            end, depth = end + 1, after
        attribute = steps[start].argval if steps[start].opname in _LOADS else ""
        is_container = depth == 1 or steps[end - 1].opname in _ENDS_AUGMENTED_ASSIGNMENT
        changes_item = is_container and steps[end].opname in ("STORE_SUBSCR", "DELETE_SUBSCR")
        ignores_item = attribute == "pop" and steps[end].arg == 2 and steps[end + 1].opname == "POP_TOP"
        yield _Use(attribute, changes_item, attribute == "clear" or ignores_item)


def _stack_effect(step: dis.Instruction) -> int:
    return dis.stack_effect(step.opcode, step.arg, jump=False)
