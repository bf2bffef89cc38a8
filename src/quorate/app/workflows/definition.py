"""Checks the class of a workflow, and declares the hidden component that serves its runs."""

from __future__ import annotations

import inspect
from datetime import timedelta
from types import FunctionType, GenericAlias
from typing import Any, Final, TypeVar, get_args, get_origin

from quorate._switches import refuse_boolean
from quorate.app.common.durations import Duration, to_seconds
from quorate.app.core.records.runs import JournalEntry, RunRecord
from quorate.app.core.records.slots import Declaration, Retentions
from quorate.app.core.records.tasks import TASK
from quorate.app.limits.limit import Limit
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.index import Index
from quorate.app.model.members import members_of
from quorate.app.model.methods import call, get_method_options, read, starts_run, types_of
from quorate.app.workflows.handle import Signal, WorkflowHandle
from quorate.app.workflows.journal.records import StartOptions
from quorate.app.workflows.operations.answers import scope_of_signal
from quorate.app.workflows.operations.component import Runs
from quorate.app.workflows.outputs import Output
from quorate.app.workflows.replay.program import POLICY, Program
from quorate.app.workflows.workflow import Workflow
from quorate.errors import (
    ConfigError,
)
from quorate.limits import SLOTS_MAX

__all__ = ["RUN_RETENTION", "define_workflow", "parse_retentions"]

IDLE_SECONDS: Final = 10.0
"""How long a worker keeps an idle run's key active, after it has removed the run's ``run()`` coroutine from memory."""
_INTERNAL_METHODS: Final = (
    "on_reminder", "child_ended", "entries", "repair", "resume_with", "terminate", "add_items", "last_items", "admit",
    "record", "has_token", "preview", "rejoin", "check_child", "begins_again", "has_input",
    "needs_mark", "child_completed", "cancel_child",
)  # fmt: skip
"""Middleware and observers are not called for these methods."""
_UNRESERVED_NAMES: Final = {"leave_limit", "resume", "events", "execute", "_execute", "__getattr__"}
"""Names that users may give to steps, signals and outputs, although ``Workflow`` or ``WorkflowHandle`` has them too."""
# __annotations__ is left out because reading it evaluates the annotations, which may fail.
_RESERVED_NAMES: Final = sorted({*dir(Workflow)} - _UNRESERVED_NAMES - {"__annotations__"})
_INVALID_STEP_NAMES: Final = {*_RESERVED_NAMES, *vars(WorkflowHandle)} - _UNRESERVED_NAMES
_OUTCOME: Final = JournalEntry | None
"""The result of ``execute``. All workflows share this object, so it is analyzed once."""
_idempotent_call: Final = call(idempotent=True)

RUN_RETENTION: Final = timedelta(days=7)


def parse_retentions(
    retention: Duration, failed_retention: Duration | None, min_retention: Duration | None
) -> Retentions:
    """Return the three options in seconds. Raises InvalidArgument.

    ``min_retention`` may exceed ``retention``, because a task with a short retention may inherit it from its queue.
    """
    seconds = to_seconds(retention, "retention", may_be_infinite=True)
    return Retentions(
        seconds,
        seconds if failed_retention is None else to_seconds(failed_retention, "failed_retention", may_be_infinite=True),
        None if min_retention is None else to_seconds(min_retention, "min_retention", may_be_infinite=True),
    )


def define_workflow(
    app: Declarer, cls: type[Workflow[Any, Any]], name: str | None, retentions: Retentions, slots: int,
    where: tuple[str, ...], limit: Limit | None, service: type[Any] | None = None,
) -> Definition:  # fmt: skip
    """Check a workflow class, and return the definition of the component that serves its runs. Raises ConfigError.

    For a task, ``service`` is the class that takes the place of :class:`Runs`.
    """
    types = _check_class(cls)
    if not isinstance(slots, int) or not 1 <= slots <= SLOTS_MAX:
        raise ConfigError(f"invalid slots={slots!r}: expected an integer from 1 to {SLOTS_MAX}")
    refuse_boolean("slots", slots)
    signals = {member.name: member.type for member in members_of(cls, Signal).values()}
    outputs = {member.name: member.type for member in members_of(cls, Output).values()}
    # Convert an instance of a str subclass to a plain str, as Definition does. A name of any other type is left for
    # Definition to reject.
    name = str.__str__(name) if isinstance(name, str) else name
    program = Program(name or cls.__name__, cls, app.extensions, types, signals, retentions.retention, outputs, limit)
    program.failed_retention, program.min_retention = retentions.failed_retention, retentions.min_retention
    _check_limits(program)
    for step_label, transaction in program.transactions:
        if transaction.database.definition.app.extensions is not app.extensions:
            raise ConfigError(f"{step_label} uses a database of another app: declare it with database() of its own app")

    async def start(self: Runs, input: Any) -> None:
        await self._start(input)

    async def execute(self: Runs, input: Any) -> None:
        await self._start(input)
        await self._answer_at_end()

    async def start_with(self: Runs, input: Any, options: StartOptions) -> None:
        await self._start(input, options)

    async def execute_with(self: Runs, input: Any, options: StartOptions) -> None:
        await self._start(input, options)
        await self._answer_at_end()

    async def has_input(self: Runs, input: Any) -> bool:
        return await self._input_difference(input) is None

    has_input.__annotations__["input"] = program.input_type
    of_task = program.task is not None
    members: dict[str, Any] = {"__quorate_program__": program}
    members["has_input"] = read(starts_run(has_input, of_task=of_task))
    methods: list[Any] = [start, start_with, execute, execute_with]
    for method, result in zip(methods, (None, None, _OUTCOME, _OUTCOME), strict=True):
        method.__annotations__ |= {"input": program.input_type, "return": result}
        members[method.__name__] = _idempotent_call(starts_run(method, of_task=of_task))
    # Index the runs by their group= only if the workflow uses limits. Other workflows rarely use groups, and should not
    # pay for the index.
    if service is None and (limit is not None or program.step_limits):
        members["by_group"] = Index(RunRecord, _by_group_value)
    component = type(cls.__name__, (service or Runs,), members)
    declaration = Declaration("sharded", slots) if service is None else TASK
    definition = Definition(app, component, declaration, name=name, passivate=IDLE_SECONDS, where=where)
    definition.key_scopes["signal"] = lambda head, signal, value: scope_of_signal(head, signal.name)
    tuple_types = {name: GenericAlias(tuple, (Any, type)) for name, type in signals.items()}
    definition.argument_types["signal"] = lambda signal, value: tuple_types.get(getattr(signal, "name", ""), Any)
    program.start_types = (
        program.task._types if program.task else types_of(f"{program.name}.start()", start, app.extensions.codec)
    )
    program.start_types.check_declaration()
    hidden = (*_INTERNAL_METHODS, *getattr(service, "__quorate_hidden__", ()))
    app.extensions.hidden.update((definition.name, method) for method in hidden)
    cls.__quorate__ = definition
    return definition


def _check_limits(program: Program) -> None:
    """Raise ConfigError if a workflow or one of its steps cannot use its limit."""
    limit = program.limit
    if limit is not None and not isinstance(limit, Limit):
        raise ConfigError(f"invalid limit={limit!r}: pass the result of app.limit(NAME, concurrency=...)")
    for one in filter(None, (limit, *program.step_limits.values())):
        if one.definition.app.extensions is not program.extensions:
            raise ConfigError(
                f"{program.name} uses the limit {one.name} of another app, {one.definition.app.name}: declare it with "
                "limit() of its own app"
            )
    for step, one in program.step_limits.items():
        if one is limit and (one.bounds.concurrency or one.bounds.per_group):
            raise ConfigError(
                f"{program.name} and its step {step}() share the limit {one.name}, so the runs would hold the permits "
                "that their steps wait for: declare two limits"
            )


def _by_group_value(record: RunRecord) -> tuple[str, str, float] | None:
    """Return a run's value in the index ``by_group``, or None if the run has no group."""
    return (record.group, "queued" if record.is_queued else record.status, record.started) if record.group else None


def _check_class(cls: type[Workflow[Any, Any]]) -> tuple[Any, ...]:
    """Check a workflow class, and return the types of its input and its result. Raises ConfigError."""
    if not (isinstance(cls, type) and issubclass(cls, Workflow)):
        raise ConfigError(f"{cls!r} is not a workflow: derive the class from q.Workflow[Input, Result]")
    if cls.run is Workflow.run or not inspect.iscoroutinefunction(inspect.unwrap(cls.run)):
        raise ConfigError(f"{cls.__name__} has nothing to run: write `async def run(self, input)`")
    for name, member in members_of(cls, FunctionType).items():
        if hasattr(member, POLICY) and name in _INVALID_STEP_NAMES:
            raise ConfigError(f"{cls.__name__}.{name} cannot be a step, because workflows use that name: rename it")
        if get_method_options(member) is not None:
            raise ConfigError(f"{cls.__name__}.{name} cannot be called from outside: use @q.step or a q.Signal")
    for name in _RESERVED_NAMES:
        if isinstance(getattr(cls, name, None), (Signal, Output)):
            role = "a signal" if isinstance(getattr(cls, name), Signal) else "an output"
            raise ConfigError(f"{cls.__name__}.{name} cannot be {role}, because workflows use that name: rename it")
    is_task = "__quorate_task__" in vars(cls)  # the result of a generic function may be a type variable
    for base in cls.__mro__:
        for generic in vars(base).get("__orig_bases__", ()):
            types = get_args(generic)
            if get_origin(generic) is Workflow and (is_task or not any(isinstance(type, TypeVar) for type in types)):
                return types
    raise ConfigError(f"{cls.__name__} does not name its types: write class {cls.__name__}(q.Workflow[Input, Result])")
