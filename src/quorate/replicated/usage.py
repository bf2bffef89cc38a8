"""Tells the data of commands from that of a process, among the attributes that snapshots do not store.

A class may keep a random generator or a cache for its readers. Each process has its own, and a snapshot loses nothing
without it. But what commands keep in such an attribute exists only in the log.
"""

from __future__ import annotations

import dis
import itertools
from typing import Final, final

from quorate._cached import cached_property
from quorate.replicated.bytecode import CONSTRUCTORS, Body, bodies_from, classes_near, special_methods
from quorate.replicated.machine import commands_of

__all__ = ["Usage"]

_LOADS: Final = frozenset({"LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR"})
_READS_ANY_NAME: Final = frozenset({"getattr", "attrgetter", "methodcaller"})
_TAKES_NAMES_AS_TEXT: Final = frozenset({"setattr", "__setattr__", "vars", "__dict__"})
_ADDS: Final = frozenset({"STORE_SUBSCR", "setdefault", "update", "append", "add"})
_EVICTS: Final = frozenset({"clear", "pop"})
_LITERALS: Final = frozenset({"LOAD_CONST", "LOAD_COMMON_CONSTANT", "LOAD_SMALL_INT", "BUILD_MAP", "BUILD_LIST"})
_REMOVES: Final = frozenset({"pop", "DELETE_SUBSCR"})
_TESTS_FOR_NONE: Final = frozenset({"IS_OP", "POP_JUMP_IF_NONE", "POP_JUMP_IF_NOT_NONE"})
_MATCHES: Final = frozenset({"MATCH_CLASS", "MATCH_KEYS"})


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
        bodies = self._bodies_with_constructors
        return any(_may_store(body, name) or (not is_immutable and _may_load(body, name)) for body in bodies)

    def treats_as_cache(self, name: str) -> bool:
        """Return whether all code of commands that uses a dict either checks for a miss, or only evicts from it."""
        bodies = [body for body in self._bodies_with_constructors if _may_load(body, name) or _may_store(body, name)]
        return all(_treats_as_cache(body, name) for body in bodies)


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


def _treats_as_cache(body: Body, name: str) -> bool:
    """Judge by what follows each mention of the attribute: the name of a method, or else of an instruction."""
    if body.words & _READS_ANY_NAME or _may_store(body, name):
        return False
    uses = {
        second.argval if second.opname in _LOADS else second.opname
        for first, second in itertools.pairwise(body.steps)
        if first.opname in _LOADS and first.argval == name
    }
    checks_for_miss = "CONTAINS_OP" in uses or "KeyError" in body.words or ("get" in uses and _tests_for_none(body))
    return checks_for_miss or uses <= _EVICTS


def _tests_for_none(body: Body) -> bool:
    """Return whether the source has an ``is`` or an ``is not``. The compiler adds such tests of its own."""
    steps = [step for step in body.steps if step.opname != "EXTENDED_ARG"]
    for first, second, test in zip(steps, steps[1:], steps[2:], strict=False):
        checks_a_match = first.opname in _MATCHES and second.opname == "COPY"
        # From Python 3.14 on, `any(x for x in y)` and the like first check that the name means the built-in function.
        checks_a_builtin = (first.opname, second.opname) == (
            "COPY",
            "LOAD_COMMON_CONSTANT",
        ) and second.argrepr != "None"
        if test.opname.replace("_FORWARD", "") in _TESTS_FOR_NONE and not (checks_a_match or checks_a_builtin):
            return True
    return False
