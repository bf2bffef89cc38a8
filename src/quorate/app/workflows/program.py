"""The class of a workflow as the engine sees it: its types, steps and signals. Pure."""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
import os
import traceback
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from types import FrameType
from typing import Any, Final, Literal, NamedTuple, final

import msgspec

from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.model.context import Context
from quorate.app.model.extensions import Extensions
from quorate.app.model.methods import Method
from quorate.app.model.retry import Retry
from quorate.app.values.annotations import name_of
from quorate.app.values.fidelity import SCALARS, is_equal
from quorate.app.workflows.journal import JournalEntry, RunRecord
from quorate.errors import InvalidArgument
from quorate.mapping import models

__all__ = ["POLICY", "Program", "StepContext", "StepPolicy"]

POLICY: Final = "__quorate_step__"
NEAR_FRAMES: Final = 4
_FRAMEWORK: Final = ("quorate.app.", "asyncio.", "concurrent.", "contextlib")


class StepPolicy(NamedTuple):
    """The options of a ``@step``. ``function`` is the method itself, marked as a call."""

    function: Callable[..., Any]
    retry: Retry
    timeout: float
    concurrency: int | None
    on_exhausted: Literal["fail", "stuck"]


class StepContext(Context):
    """The context of one attempt at a ``@step``. ``mistake`` is a reason for the run to be stuck, with its line."""

    __slots__ = ("attempt", "mistake", "program", "step_id")

    def __init__(self, name: str, program: Program, step_id: str, attempt: int) -> None:
        super().__init__(name)
        self.program = program
        self.step_id = step_id
        self.attempt = attempt
        self.mistake: tuple[str, str] | None = None


@final
class Program:
    """One declared workflow."""

    def __init__(
        self, name: str, cls: type[Any], extensions: Extensions, types: tuple[Any, ...], signals: dict[str, Any],
        retention: float,
    ) -> None:  # fmt: skip
        self.name: Final = name
        self.cls: Final = cls
        self.extensions: Final = extensions
        self.input_type, self.result_type = types
        self.signals: Final = signals
        """The type of each signal."""
        self.retention: Final = retention
        members = dict(inspect.getmembers(cls, inspect.isfunction))
        self._policies: dict[StepPolicy, str] = {
            getattr(member, POLICY): attribute for attribute, member in members.items() if hasattr(member, POLICY)
        }
        self._members = members
        self._modules = {base.__module__ for base in cls.__mro__ if not base.__module__.startswith(_FRAMEWORK)}
        self._methods: dict[Callable[..., Any], Method] = {}
        self.takes_input: Final = len(inspect.signature(cls.run).parameters) > 1
        self.patches: Final = tuple(sorted({name for member in members.values() for name in _patches(member.__code__)}))

    def method(self, policy: StepPolicy) -> Method:
        """Return the codecs of a step. They are made on first use, when its types are defined. Raises ConfigError."""
        method = self._methods.get(policy.function)
        if method is None:
            # The fallback is for steps called via super().
            name = self._policies.get(policy, policy.function.__qualname__)
            method = self._methods[policy.function] = Method(self.name, name, policy.function, self.extensions.codec)
        return method

    def check_types(self) -> None:
        """Raise ConfigError, or warn, if the values of a step cannot be encoded."""
        for policy in self._policies:
            self.method(policy).check_types()

    def functions(self) -> Iterator[tuple[str, Callable[..., Any]]]:
        """Yield the user's functions, with their names for the log."""
        for name, member in self._members.items():
            if not inspect.unwrap(member).__module__.startswith(_FRAMEWORK):
                yield f"{self.name}.{name}()", member

    # Values

    def encode(self, value: Any, type: Any, role: str) -> bytes:
        """Encode an input, a result or a signal. Raises InvalidArgument unless it can be read back as its type."""
        try:
            data, misfit = self.extensions.checks.encode_state(value, type)
        except ENCODING_ERRORS as error:
            raise InvalidArgument(f"{role} of {self.name} cannot be encoded: {error}") from None
        if misfit:
            raise self._misfit(type, role, misfit)
        return data

    def decode(self, data: bytes | msgspec.Raw, type: Any, role: str) -> Any:
        """Decode an input, a result or a signal. Raises InvalidArgument."""
        try:
            return self.extensions.codec.decode(data, type)
        except msgspec.DecodeError as error:
            raise self._misfit(type, role, error) from None

    def _misfit(self, type: Any, role: str, problem: object) -> InvalidArgument:
        return InvalidArgument(
            f"{role} of {self.name} does not fit {name_of(type)}: {problem}; correct the value or the annotation"
        )

    def describe(self, method: Method, arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[bytes, bytes]:
        """Return the ``digest`` and the ``shape`` of a step's arguments."""
        return self._digest(method, arguments, named), b""

    def difference(self, method: Method, data: bytes, digest: bytes, entry: JournalEntry) -> str | None:
        """Return how encoded arguments with this digest differ from an entry's, or None if they match.

        The text is empty if the place of the difference is not known.
        """
        return None if digest == entry.digest else ""

    def describe_input(self, input: Any) -> tuple[bytes, bytes]:
        """Return the ``digest`` and the ``shape`` of a run's input."""
        return self.extensions.codec.digest(input, models.is_generated), b""

    def input_difference(self, input: Any, record: RunRecord, stored: bytes | None) -> str | None:
        """Return how an input differs from a run's first one, which is ``stored`` unless the run has restarted."""
        return None if self.describe_input(input)[0] == record.digest else ""

    def _digest(self, method: Method, arguments: tuple[Any, ...], named: dict[str, Any]) -> bytes:
        """Return a digest of the arguments that differ from their defaults, so that a method can gain parameters."""
        parameters, has_defaults = _parameters(method)
        if not (has_defaults or named) and SCALARS.issuperset(map(type, arguments)):  # fast path, same digest
            return (
                blake2b(msgspec.msgpack.encode([*enumerate(arguments)]), digest_size=8).digest() if arguments else b""
            )
        values = [*arguments, *(named.get(one.name, one.default) for one in parameters[len(arguments) :])]
        given = [
            (position, value)
            for position, (value, parameter) in enumerate(zip(values, parameters, strict=True))
            if parameter.default is parameter.empty or not is_equal(value, parameter.default)
        ]
        return self.extensions.codec.digest(given, models.is_generated) if given else b""

    # Lines

    def line_at(self, innermost: FrameType) -> str:
        """Return the line of the user's code that has led to a frame."""
        frame: FrameType | None = innermost
        for _ in range(NEAR_FRAMES):  # fast path: the workflow itself calls nearly every step
            if frame is None:
                break
            if frame.f_globals.get("__name__") in self._modules:
                return f"{_file_name(frame.f_code.co_filename)}:{frame.f_lineno}"
            frame = frame.f_back
        return self.line_in(traceback.walk_stack(innermost))

    def line_in(self, stack: Iterable[tuple[FrameType, int]]) -> str:
        """Return the innermost line of the workflow's own modules, or else of any code that is not Quorate's."""
        line = ""
        for frame, number in stack:
            module = frame.f_globals.get("__name__", "")
            if module in self._modules:
                return f"{_file_name(frame.f_code.co_filename)}:{number}"
            if module == "quorate.app.workflows.loop" and frame.f_code.co_name == "drain":  # the rest is the worker
                break
            if not (line or module.startswith(_FRAMEWORK)):
                line = f"{_file_name(frame.f_code.co_filename)}:{number}"
        return line

    @property
    def first_line(self) -> str:
        """The line at which ``run`` begins."""
        code = inspect.unwrap(self.cls.run).__code__
        return f"{_file_name(code.co_filename)}:{code.co_firstlineno}"


_file_name: Final = functools.lru_cache(maxsize=256)(os.path.basename)


@functools.lru_cache(maxsize=4096)
def _parameters(method: Method) -> tuple[list[inspect.Parameter], bool]:
    parameters = list(inspect.signature(method.function).parameters.values())[1:]
    return parameters, any(parameter.default is not parameter.empty for parameter in parameters)


def _patches(code: Any) -> Iterator[str]:
    """Yield the literal names that a function passes to ``patched()``, also in its inner functions."""
    if "patched" in code.co_names:
        for first, second in itertools.pairwise(dis.get_instructions(code)):
            if first.argval == "patched" and second.opname == "LOAD_CONST" and isinstance(second.argval, str):
                yield second.argval
    for constant in filter(inspect.iscode, code.co_consts):
        yield from _patches(constant)
