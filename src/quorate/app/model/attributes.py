"""Replaces an instance if a method has changed its copy of the state, and has then raised.

The next call would otherwise store what the failed call has done. The code of the class shows which attributes may hold
state. Only those are compared, so a method that raises before it changes them keeps the instance and its streams.
"""

from __future__ import annotations

import dis
import functools
import inspect
from collections.abc import Callable, Iterable, Iterator
from types import CodeType, CoroutineType, MemberDescriptorType
from typing import Any, Final, final

from quorate.app.model._checkpoint import Checkpoint
from quorate.app.model.component import Component
from quorate.values.annotations import is_record

__all__ = ["StateAttributes"]

_CONSTANTS: Final = frozenset({"LOAD_CONST", "LOAD_COMMON_CONSTANT", "LOAD_SMALL_INT"})
_EMPTY_VALUES: Final = frozenset({"BUILD_LIST", "BUILD_MAP", "BUILD_SET"})
_ENDS_AUGMENTED_ASSIGNMENT: Final = "SWAP"


@final
class StateAttributes:
    """The attributes of a component's class that may hold a copy of its state.

    Those are all attributes that its methods assign, except for one such as ``self.attempts = 0``: it is only ever set
    to a constant or to an empty container, and neither ``on_activate`` nor a method that uses the state fills it.
    """

    def __init__(self, cls: type[Component[Any]]) -> None:
        self._package = cls.__module__.partition(".")[0]
        self._methods: dict[str, list[dis.Instruction]] = {}
        for base in set(cls.__mro__) - set(Component.__mro__):
            for name, member in vars(base).items():
                self._methods.setdefault(name, []).extend(_instructions_of(member))
        uses_state = any(map(_uses_state, self._methods.values()))
        self._names = set(self._find_names()) if uses_state else set()
        self._slots_of = functools.lru_cache(maxsize=1024)(self._find_slots)

    def _find_names(self) -> Iterator[str]:
        assigned = set()
        for method, steps in self._methods.items():
            for place, step in enumerate(steps):
                if step.opname == "STORE_ATTR" and _loads_self(steps[place - 1]):
                    assigned.add(step.argval)
                    if method != "__init__" and not _is_constant(steps, place - 1):
                        yield step.argval
        fillers = [steps for steps in self._methods.values() if _uses_state(steps) and _assigns_items(steps)]
        for steps in (*fillers, self._reached_from(["on_activate"])):
            yield from assigned.intersection(step.argval for step in steps if step.opname == "LOAD_ATTR")

    def _reached_from(self, methods: Iterable[str]) -> list[dis.Instruction]:
        """Return the instructions of some methods, and of all methods that those name."""
        names, steps = [name for name in methods if name in self._methods], []
        for name in names:
            steps += self._methods[name]
            names += _words_in(self._methods[name]).intersection(self._methods).difference(names)
        return steps

    def _find_slots(self, cls: type) -> tuple[str, ...] | None:
        if not is_record(cls) and cls.__module__.partition(".")[0] != self._package:
            return None
        members = (pair for base in cls.__mro__ for pair in vars(base).items())
        slots = [name for name, member in members if isinstance(member, MemberDescriptorType)]
        return (*slots, "__dict__") if cls.__dictoffset__ else tuple(slots)

    def guard[F: Callable[..., Any]](self, function: F, component: Component[Any] | None = None) -> F:
        """Return a coroutine function that calls ``function``, and replaces the instance if that is necessary.

        Without ``component``, the function takes it as its first argument.
        """
        words = _words_in(_instructions_of(function)) if self._names else set()
        names = tuple(self._names & (words | _words_in(self._reached_from(words))))
        if not names:
            return function
        slots_of = self._slots_of

        @functools.wraps(function)
        async def run(*arguments: Any, **named: Any) -> Any:
            instance: Any = arguments[0] if component is None else component
            checkpoint = Checkpoint(instance, names, slots_of)
            try:
                result = function(*arguments, **named)
                return await result if type(result) is CoroutineType or inspect.isawaitable(result) else result
            except GeneratorExit:  # the worker has stopped
                raise
            except BaseException:
                if not checkpoint.is_current():
                    instance.state.mark_stale()
                raise

        return run  # type: ignore[return-value]


def _instructions_of(member: Any) -> Iterator[dis.Instruction]:
    """Yield the instructions of a method or a property, and of the functions that it wraps or defines."""
    if isinstance(member, CodeType):
        yield from (step for step in dis.get_instructions(member) if step.opname != "EXTENDED_ARG")
        parts: list[Any] = list(filter(inspect.iscode, member.co_consts))
    elif inspect.isfunction(member):
        parts = [member.__code__, getattr(member, "__wrapped__", None)]
    elif isinstance(member, property):
        parts = [member.fget, member.fset]
    else:
        parts = [member.__func__] if inspect.ismethod(member) else []
    for part in parts:
        yield from _instructions_of(part)


def _words_in(steps: Iterable[dis.Instruction]) -> set[str]:
    return {step.argval for step in steps if step.opcode in dis.hasname}


def _uses_state(steps: list[dis.Instruction]) -> bool:
    return "state" in _words_in(steps)


def _assigns_items(steps: list[dis.Instruction]) -> bool:
    return any(step.opname == "STORE_SUBSCR" or step.argval == "setdefault" for step in steps)


def _loads_self(step: dis.Instruction) -> bool:
    """Return whether an instruction ends by loading ``self``. One instruction may load two variables."""
    return step.opname != _ENDS_AUGMENTED_ASSIGNMENT and "self" in (step.argval, *step.argrepr.split(", ")[-1:])


def _is_constant(steps: list[dis.Instruction], owner: int) -> bool:
    """Return whether the instructions before the one at ``owner`` only load a constant, or make an empty container."""
    if steps[owner].is_jump_target or isinstance(steps[owner].argval, tuple):
        return False
    value = steps[owner - 1]
    if value.opname == "CALL" and not value.arg:  # such as `set()`
        return steps[owner - 2].opname == "LOAD_GLOBAL" and not value.is_jump_target
    return not value.is_jump_target and (
        value.opname in _CONSTANTS or (value.opname in _EMPTY_VALUES and not value.arg)
    )
