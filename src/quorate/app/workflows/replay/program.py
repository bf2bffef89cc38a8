"""The class of a workflow as a worker sees it: its types, steps and signals. This module does no I/O."""

from __future__ import annotations

import contextlib
import dis
import functools
import inspect
import itertools
import os
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from types import FrameType, FunctionType
from typing import Any, Final, Literal, NamedTuple, Protocol, TypeAlias, final

import msgspec

from quorate.app.core._core import StepContext
from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.core.records.runs import JournalEntry, RunRecord
from quorate.app.limits.limit import Limit
from quorate.app.model.definition import Definition
from quorate.app.model.extensions import Extensions
from quorate.app.model.function_types import FunctionTypes
from quorate.app.model.introspection import read_signature
from quorate.app.model.members import members_of
from quorate.app.model.methods import Method
from quorate.app.model.retry import Retry
from quorate.app.runtime._stacks import FrameCopy
from quorate.app.state.runs import RunFields
from quorate.app.values.checks import Strictness
from quorate.app.values.codec import Decoder
from quorate.app.values.forwarding import with_forwarded_flags
from quorate.app.values.hidden import conceal_error, needs_concealing
from quorate.app.values.shapes import Shapes
from quorate.app.values.tuples import ignoring_removed_fields
from quorate.app.workflows.journal import old_rules
from quorate.errors import ConfigError, InvalidArgument
from quorate.values import models
from quorate.values.annotations import Field, name_of
from quorate.values.fidelity import SCALARS

__all__ = [
    "POLICY", "STORED_BYTES_MAX", "Isolation", "Program", "QueuedStep", "StepContext", "StepPolicy",
    "TransactionPolicy", "Transactions", "programs_of",
]  # fmt: skip

POLICY: Final = "__quorate_step__"
"""The name of the attribute in which ``@step`` stores a method's :class:`StepPolicy`."""
STORED_BYTES_MAX: Final = 2048
"""The journal stores a step's encoded arguments in full if they have at most this many bytes.

A replay compares a step's arguments with the stored ones. It needs these bytes if a deploy has changed the arguments'
types. For larger arguments, the journal stores a digest of each field instead, the ``shape``; see
``Program.describe()``.
"""
_FRAMEWORK_MODULES: Final = ("quorate.app.", "quorate.client.reporting.", "asyncio.", "concurrent.", "contextlib")


Isolation: TypeAlias = Literal["read committed", "repeatable read", "serializable"]


class Transactions(Protocol):
    """The part of a :class:`Database` that steps use."""

    @property
    def name(self) -> str: ...
    @property
    def definition(self) -> Definition: ...
    def schema(self) -> list[str]: ...


class TransactionPolicy(NamedTuple):
    """The options of a step with ``transaction=``."""

    database: Transactions
    isolation: Isolation | None
    is_async: bool


class StepPolicy(NamedTuple):
    """The options of a ``@step``. ``function`` is the step's method, decorated with ``@call``."""

    function: Callable[..., Any]
    retry: Retry
    timeout: float
    concurrency: int | None
    on_exhausted: Literal["fail", "stuck"]
    limit: Limit | None
    transaction: TransactionPolicy | None = None
    is_plain: bool = False
    """Whether the method is a plain ``def``, which runs in a thread."""
    keep_late: bool = False

    @property
    def may_end_late(self) -> bool:
        """Whether the step's code can succeed after its timeout. A transaction is rolled back at that time."""
        return self.is_plain and self.transaction is None


class QueuedStep(NamedTuple):
    """The only step of a task, also of Django's: its :class:`TaskQueue`, its name in the journal, and its options."""

    queue: Any
    name: str
    policy: StepPolicy
    is_async: bool
    describe: Callable[[Any], tuple[Any, str, dict[str, Any]]]
    """Takes the input of a run, and returns the declared task, its name, and its arguments by name."""
    child: Any = None
    """With ``process=True``, the object that a child process imports and calls; see ``tasks/children/child.py``."""


@final
class Program:
    """A workflow class with its types, steps, signals and options. All of its runs share this object."""

    start_types: FunctionTypes
    """The types that ``start()`` takes. For a task, they include its result. ``define_workflow()`` sets this."""

    def __init__(
        self, name: str, cls: type[Any], extensions: Extensions, types: tuple[Any, ...], signals: dict[str, Any],
        retention: float, outputs: dict[str, Any], limit: Limit | None,
    ) -> None:  # fmt: skip
        self.name: Final = name
        self.cls: Final = cls
        self.extensions: Final = extensions
        self.input_type, self.result_type = types
        self.signals: Final = signals
        """The type of each signal."""
        self.outputs: Final = outputs
        """The type of the items of each output."""
        self.task: Final[Any] = vars(cls).get("__quorate_task__")
        """If ``@app.task`` has created this workflow, that :class:`Task`. Otherwise None."""
        self.queued: Final[QueuedStep | None] = vars(cls).get("__quorate_queued__")
        """Set if the runs wait in a queue, from which any worker executes them."""
        self.limit: Final = limit
        self.retention: Final = retention
        """How long an ended run is kept, in seconds."""
        self.failed_retention = retention
        """How long a failed run is kept, in place of ``retention``."""
        self.min_retention: float | None = None
        """How long a completed or canceled run is kept if the store needs room. None disables early erasure."""
        members = members_of(cls, FunctionType)
        _check_overrides(cls, members)
        self._policies: dict[StepPolicy, str] = {
            getattr(member, POLICY): attribute for attribute, member in members.items() if hasattr(member, POLICY)
        }
        self.step_limits: Final = {name: one.limit for one, name in self._policies.items() if one.limit is not None}
        self.transactions: Final[list[tuple[str, TransactionPolicy]]] = [
            (f"the task {name}()" if self.task else f"the step {name}.{attribute}()", policy.transaction)
            for base in cls.__mro__[:-1]  # include overridden steps, which may be called via super()
            for attribute, member in vars(base).items()
            if inspect.isfunction(member) and (policy := getattr(member, POLICY, None)) and policy.transaction
        ]
        """For each step with ``transaction=``: how error messages name the step, and the options of its transaction."""
        self._members = members
        self._modules = {base.__module__ for base in cls.__mro__ if not base.__module__.startswith(_FRAMEWORK_MODULES)}
        self.methods: Final[dict[Callable[..., Any], Method]] = {}
        self.lines: Final[dict[Any, Any]] = {}
        """A cache that all replays share: for each bytecode location that calls a step, its ``file:line``."""
        self._start_methods: dict[str, Method] = {}
        """The ``start`` method of each child workflow that has been started so far, by the child workflow's name."""

    @cached_property
    def task_step(self) -> QueuedStep:
        """For a task, its only step."""
        assert self.queued is not None, "this is a task"
        return self.queued

    @cached_property
    def task_key(self) -> str:
        """For a task, the key of its only step in the journal."""
        return f"{self.task_step.name}#1"

    @cached_property
    def takes_input(self) -> bool:
        """Whether ``run()`` has a parameter for the input."""
        return len(read_signature(self.cls.run).parameters) > 1

    @cached_property
    def patches(self) -> tuple[str, ...]:
        """The string literals that the workflow's methods pass to ``patched()``."""
        return tuple(sorted({name for member in self._members.values() for name in _patches_of(member)}))

    def retention_of(self, record: RunRecord | RunFields) -> float:
        """Return the retention of an ended run, in seconds. A run that its parent has canceled can still be resumed."""
        if record.status == "failed":
            return self.failed_retention
        return max(self.retention, self.failed_retention) if record.is_cancel_by_parent else self.retention

    def method(self, policy: StepPolicy) -> Method:
        """Return the :class:`Method` of a step.

        It is built on first use, because the types in its annotations may not be defined any earlier. Raises
        ConfigError.
        """
        method = self.methods.get(policy.function)
        if method is None:
            # An overridden step, called via super(), is not in _policies. It is named by its qualified name.
            name = self.name if self.task else self._policies.get(policy, policy.function.__qualname__)
            method = self.methods[policy.function] = Method(self.name, name, policy.function, self.extensions.codec)
            if not self.task:  # only run() gets this result, so nothing is hidden by leaving fields out
                method.require_whole_results()
            method.uses_thread |= policy.transaction is not None and not policy.transaction.is_async
            # uses_thread makes an attempt wait for the workflow's pool. With process=True, that pool holds processes.
            method.uses_thread |= bool(self.queued and self.queued.child)
            if (policy.transaction or (self.queued and self.queued.child)) and needs_concealing(method.result_type):
                for variant in method, method.with_old_rules:
                    variant.encode_result = with_forwarded_flags(variant.encode_result)
        return method

    def method_of_old_run(self, method: Method, record: RunRecord) -> Method:
        """Return the variant of a step's method that follows the rules of a run of an earlier format."""
        return method.with_old_rules if old_rules.accepts_lossy_values(record) else method

    def function_types(self) -> list[FunctionTypes]:
        """Return the types of ``start()``, and of each step that the user has written. Raises ConfigError."""
        return [self.start_types, *(self.method(policy)._types for policy in self._policies if not self.task)]

    def check_types(self) -> None:
        """Raise ConfigError, or warn, if the input, or a step's arguments or result, cannot be encoded."""
        for types in self.function_types():
            types.check()

    def functions(self) -> Iterator[tuple[str, Callable[..., Any]]]:
        """Yield the workflow's functions that are not part of Quorate, each with the name to show in log messages."""
        if self.task:
            yield f"the task {self.name}()", self.task.function
            return
        for name, member in self._members.items():
            if not inspect.unwrap(member).__module__.startswith(_FRAMEWORK_MODULES):
                yield f"{self.name}.{name}()", member

    # Values

    def encode(
        self, value: Any, type: Any, role: str, *, is_received: bool = False, strictness: Strictness = "part"
    ) -> bytes:
        """Encode an input, a result or a signal. Raises InvalidArgument unless it can be decoded again as ``type``.

        ``role`` names the value in the error message, as in "the input". For the options, see ``encode_state``.
        """
        try:
            if value.__class__ is type and type in SCALARS:
                return self.extensions.codec.encode(value)
            data, mismatch = self.extensions.checks.encode_state(value, type, is_received, strictness)
        except ENCODING_ERRORS as error:
            raise InvalidArgument(f"{role} of {self.name} cannot be encoded: {error}") from None
        if mismatch:
            raise self._type_mismatch(type, role, mismatch)
        return data

    def decode(self, data: bytes | msgspec.Raw, type: Any, role: str, may_lose_fields: bool = False) -> Any:
        """Decode an input, a result or a signal. Raises InvalidArgument, also for a field that seems to be renamed."""
        decoder = self._input_decoder if type is self.input_type else self.extensions.codec.decoder_for(type)
        decode = decoder.decode_unchecked if may_lose_fields else decoder.decode
        try:
            try:
                return decode(data)  # fast path
            except msgspec.DecodeError:
                return ignoring_removed_fields(decode, type)(data)
        except msgspec.DecodeError as error:
            conceal_error(error, data)
            raise self._type_mismatch(type, role, error) from None

    @cached_property
    def _input_decoder(self) -> Decoder:
        return self.extensions.codec.decoder_for(self.input_type)

    def _type_mismatch(self, type: Any, role: str, problem: object) -> InvalidArgument:
        return InvalidArgument(
            f"{role} of {self.name} does not fit {name_of(type)}: {problem}; correct the value or the annotation"
        )

    def describe(self, method: Method, arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[bytes, bytes]:
        """Return the ``digest`` and the ``shape`` of a step's arguments, by which a replay recognizes them.

        The digest is one hash of all arguments. The shape has a hash of each field, so a replay can compare the
        arguments even after a deploy has changed their types. The shape is empty if it is not needed.
        """
        if method.name == "start":
            self._start_methods[method.component] = method
        digest = method.digests.step_digest(arguments, named)
        # The journal stores short arguments in full, so a replay can usually compare them without a shape. An
        # idempotent call still needs a shape, because its receiver compares the arguments of a repeated call without
        # having stored them. Values that are encoded differently each time, such as encrypted ones, also need a shape.
        can_omit_shape = not (
            method.digests.needs_shape_if_stored or method.is_exactly_once or method.codec.unstable_classes
        )
        if can_omit_shape and len(method.encode_arguments(arguments, named)) <= STORED_BYTES_MAX:
            return digest, b""
        return digest, method.digests.shape(arguments, named)

    def arguments_difference(
        self, method: Method, data: bytes, digest: bytes, entry: JournalEntry, shape: bytes = b""
    ) -> str | None:
        """Return how encoded arguments differ from those of a journal entry, or None if they match.

        ``digest`` and ``shape`` are what :meth:`describe` returns for the arguments in ``data``. The result is "" if
        the arguments differ, but the field that differs is unknown.
        """
        if digest == entry.digest:
            return None
        stored = entry.arguments
        if (start := self._start_methods.get(method.component)) is not None:
            stored = stored and start.unwrap(method, stored)[1]
            method, data = start.unwrap(method, data)
        return method.digests.compare_steps(data, shape, stored, entry.digest, entry.shape)

    def describe_input(self, input: Any) -> tuple[bytes, bytes]:
        """Return the ``digest`` and the ``shape`` of a run's input, as :meth:`describe` does for a step's arguments.

        A task never restarts, so its stored input can be compared instead of a shape. That is enough for scalars,
        except for a default value, which must also match the default of a later version.
        """
        digest = self.extensions.codec.digest(input, models.is_generated)
        if type(input) in SCALARS or (self.task is not None and _has_only_given_scalars(input, self.input_type)):
            return digest, b""
        return digest, self._input_shapes.of((input,))

    def input_difference(self, input: Any, record: RunRecord, stored: bytes | None) -> str | None:
        """Return how an input differs from the run's first input, or None if they match.

        ``stored`` is the encoded first input, or None if the run has restarted since.
        """
        digest, shape = self.describe_input(input)
        if digest == record.digest:
            return None
        first = None
        if stored is not None:
            with contextlib.suppress(InvalidArgument):
                first = (self.decode(stored, self.input_type, "the input"),)

        def has_old_digest(generated: models.Omit, lacks: models.Omit) -> bool:
            # The parameter `generated` is unused on purpose. It also covers fields that a default factory filled in the
            # caller, but the worker that stored record.digest hashed those as explicit fields. Like that worker, use
            # models.is_generated, which covers only fields filled in this process. `lacks` says which fields the
            # input's class did not have when the digest was stored.
            return self.extensions.codec.digest(input, models.is_generated, lacks) == record.digest

        return self._input_shapes.difference((input,), shape, first, record.shape, has_old_digest)

    @cached_property
    def must_conceal_input(self) -> bool:
        """Whether the decoded input may hold a secret as a plain value, as in a pydantic model's extra fields."""
        return needs_concealing(self.input_type)

    @cached_property
    def _input_shapes(self) -> Shapes:
        return Shapes(self.extensions.codec, [Field("input", 0, self.input_type)])

    # Source lines, for messages

    def is_own(self, frame: FrameType) -> bool:
        """Return whether a frame belongs to the workflow's own modules."""
        return frame.f_globals.get("__name__") in self._modules

    def line_at(self, innermost: FrameType, outermost: FrameType | None = None) -> str:
        """Return ``file:line`` of the user code that has called the frame ``innermost``, directly or indirectly.

        The search goes outward through the stack, and stops before ``outermost``.
        """
        if self.task:
            return self.first_line
        frame: FrameType | None = innermost
        while frame is not None and frame is not outermost:  # fast path
            if frame.f_globals.get("__name__") in self._modules:
                return f"{_base_name(frame.f_code.co_filename)}:{frame.f_lineno}"
            frame = frame.f_back
        return self.line_in(itertools.takewhile(lambda pair: pair[0] is not outermost, traceback.walk_stack(innermost)))

    def line_in(self, stack: Iterable[tuple[FrameType | FrameCopy, int]]) -> str:
        """Return ``file:line`` of the first frame in ``stack`` that belongs to the workflow's own modules.

        ``stack`` has the innermost frame first. If no frame belongs to those modules, use the first frame outside of
        Quorate and asyncio.
        """
        line = ""
        for frame, number in stack:
            module = frame.f_globals.get("__name__", "")
            if module in self._modules:
                return f"{_base_name(frame.f_code.co_filename)}:{number}"
            if not (line or module.startswith(_FRAMEWORK_MODULES)):
                line = f"{_base_name(frame.f_code.co_filename)}:{number}"
        return line

    @cached_property
    def first_line(self) -> str:
        """The ``file:line`` at which ``run()`` is defined. For an ``@app.task``, it is that of the task's function."""
        code = inspect.unwrap(self.task.function if self.task else self.cls.run).__code__
        return f"{_base_name(code.co_filename)}:{code.co_firstlineno}"


_base_name: Final = functools.lru_cache(maxsize=256)(os.path.basename)


def _has_only_given_scalars(input: Any, input_type: Any) -> bool:
    """Return whether all arguments in the input of a task are scalars, and none equals a default value."""
    if type(input) is not input_type:
        return False
    values = msgspec.structs.astuple(input)
    return SCALARS.issuperset(map(type, values)) and not any(map(values.__contains__, input.__struct_defaults__))


def _check_overrides(cls: type, members: Mapping[str, FunctionType]) -> None:
    """Raise ConfigError if an ordinary method overrides a step. Its effects would be repeated in each replay."""
    for name, member in members.items():
        base = next((base for base in cls.__mro__ if hasattr(vars(base).get(name), POLICY)), None)
        if base is not None and not hasattr(member, POLICY):
            raise ConfigError(
                f"{cls.__name__}.{name}() overrides a step of {base.__name__}, but would run again in each replay: "
                "add @q.step"
            )


def _patches_of(function: Any) -> Iterator[str]:
    """Yield the literal names that a function, or any function that it wraps, passes to ``patched()``."""
    while inspect.isfunction(function):
        yield from _patches_in_code(function.__code__)
        function = getattr(function, "__wrapped__", None)


def _patches_in_code(code: Any) -> Iterator[str]:
    """Yield the literal names that a function passes to ``patched()``, also in its inner functions."""
    if "patched" in code.co_names:
        for first, second in itertools.pairwise(dis.get_instructions(code)):
            if first.argval == "patched" and second.opname == "LOAD_CONST" and isinstance(second.argval, str):
                yield second.argval
    for constant in filter(inspect.iscode, code.co_consts):
        yield from _patches_in_code(constant)


def programs_of(definitions: Mapping[str, Definition]) -> list[Program]:
    """Return the workflows among the components of an app."""
    programs = (getattr(definition.cls, "__quorate_program__", None) for definition in definitions.values())
    return [program for program in programs if program is not None]
