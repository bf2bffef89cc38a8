"""Turns the ``expose`` list of a router into operations. Pure."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from types import FunctionType
from typing import Annotated, Any, Final, Literal, TypeAlias, final

import msgspec

from quorate.app.application import App
from quorate.app.core.records.runs import Stage, Status
from quorate.app.model.allow import RunRequest
from quorate.app.model.definition import Definition
from quorate.app.model.members import members_of
from quorate.app.model.methods import Kind, Method
from quorate.app.tasks.task import Task, workflow_of
from quorate.app.values.codec import Codec
from quorate.app.workflows.handle import Signal
from quorate.app.workflows.outputs import Output
from quorate.app.workflows.replay.program import Program
from quorate.errors import ConfigError
from quorate.values.annotations import Field

__all__ = ["Operation", "RunPage", "RunStatus", "find_operations"]

Action: TypeAlias = Kind | Literal["start", "status", "result", "cancel", "resume", "list", "signal", "output"]

_VERBS: Final = {"start": "PUT", "status": "GET", "result": "GET", "list": "GET", "output": "GET"}
_DEFAULT_REQUESTS: Final = ("start", "status", "result", "cancel")
"""The requests that are exposed if ``expose`` lists a workflow itself."""
_LIST_PARAMETERS: Final = (
    Field("status", 0, Status | None, None),
    Field("reverse", 1, bool, False),
    Field("limit", 2, Annotated[int, msgspec.Meta(ge=1, le=200)], 50),
    Field("cursor", 3, str | None, None),
)


class RunStatus(msgspec.Struct, frozen=True):
    """The state of a run. `waits` names what it is waiting for."""

    workflow: str
    id: str
    status: Status
    started: datetime
    ended: datetime | None
    steps: int
    is_canceling: bool
    waits: tuple[str, ...]
    group: str | None
    priority: int
    stage: Stage | None
    enqueued: datetime

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "waits", tuple(map(_without_key, self.waits)))


def _without_key(wait: str) -> str:
    """Remove the key or the id of whatever a run calls or awaits, which may be another customer's.

    >>> [_without_key(wait) for wait in ("Account 'ben'.credit", "Room ('a', 7).book", "signal paid", "ship")]
    ['Account.credit', 'Room.book', 'signal paid', 'ship']
    """
    component, space, rest = wait.partition(" ")
    if not space or component.endswith(":") or wait.startswith(("signal ", "admission to the limit ", "its start at ")):
        return wait
    method = rest.rpartition(".")[2]
    return f"{component}.{method}" if "." in rest and method.isidentifier() else component


class RunPage(msgspec.Struct, frozen=True):
    """Some runs of a list. Pass `cursor` to get the next ones; it is null at the end."""

    runs: list[RunStatus]
    cursor: str | None


@final
@dataclass(frozen=True)
class Operation:
    """One thing that a client can ask for."""

    definition: Definition
    action: Action
    name: str
    """The ``method`` that ``authorize`` sees."""
    description: str
    parameters: Sequence[Field] = ()
    result: Any = None
    """The type of the result, or of each event."""
    member: Any = None
    """The signal or the output."""
    takes_idempotency_key: bool = False

    @property
    def shown(self) -> str:
        """The name in error messages."""
        return f"{self.definition.name}.{self.name}"

    @property
    def codec(self) -> Codec:
        """The codec of the app."""
        return self.definition.extensions.codec

    @property
    def program(self) -> Program | None:
        """The workflow, or None for a method of a component."""
        return _program_of(self.definition)

    @property
    def task(self) -> Task[Any, Any] | None:
        """The task that this operation belongs to, or None."""
        return None if self.program is None else self.program.task

    @property
    def key_name(self) -> str:
        """The path parameter that names the instance: "key" or "id". It is "" if the path needs none."""
        if self.action == "list":
            return ""
        return "id" if self.program else "key" if self.definition.declaration.kind == "sharded" else ""

    @property
    def path(self) -> str:
        """The path below the router's prefix."""
        key = f"/{{{self.key_name}}}" if self.key_name else ""
        return f"/{self.definition.name}{key}" + ("" if self.action in ("start", "status", "list") else f"/{self.name}")

    @property
    def verbs(self) -> tuple[str, ...]:
        """The HTTP verbs.

        A read or a stream cannot use GET if it has a parameter named ``key``. In a query string, that name is reserved
        for the component's key.
        """
        if self.action in ("read", "stream"):
            has_clash = self.key_name and any(parameter.name == "key" for parameter in self.parameters)
            return ("POST",) if has_clash else ("GET", "POST")
        return (_VERBS.get(self.action, "POST"),)

    @property
    def takes_value(self) -> bool:
        """Whether the body is the only argument itself, and not an object of arguments."""
        return self.action == "signal" or (self.action == "start" and self.task is None)


def find_operations(app: App, expose: Iterable[object]) -> list[Operation]:
    """Return the operations for the items of ``expose``. Raises ConfigError."""
    if isinstance(expose, str) or not isinstance(expose, Iterable):
        raise ConfigError(f"invalid expose={expose!r}: expected a list such as [Cart.add, Checkout]")
    definitions = _definitions_by_member(app)
    operations: dict[tuple[str, str], Operation] = {}
    for item in expose:
        owner, member = item if isinstance(item, tuple) and len(item) == 2 else (None, item)
        requests: Sequence[str] = _DEFAULT_REQUESTS
        if isinstance(member, RunRequest):
            requests, member = (member.name,), member.workflow
        shown = getattr(member, "__qualname__", None) or getattr(member, "name", None) or repr(member)
        matches = [
            operation
            for definition in definitions.get(id(workflow_of(member)), ())
            if owner is None or getattr(owner, "__quorate__", None) is definition
            for operation in _operations_of(definition, member)
            if operation.program is None or operation.member is not None or operation.name in requests
        ]
        if requests is not _DEFAULT_REQUESTS and not (matches and matches[0].name in requests and matches[0].program):
            raise ConfigError(f"cannot expose {item!r}: expected a workflow of the app {app.name} in q.request()")
        owners = list(dict.fromkeys(operation.definition.cls.__name__ for operation in matches))
        if not owners:
            raise ConfigError(
                f"cannot expose {shown}: expected a public method with @q.call, @q.read, @q.cast or @q.stream, a "
                f"workflow, a task, a signal or an output of the app {app.name}"
            )
        if len(owners) > 1:
            raise ConfigError(
                f"cannot expose {shown}, because {' and '.join(owners)} share it: name the class too, as in "
                f"expose=[({owners[0]}, {owners[0]}.{shown.rpartition('.')[2]})]"
            )
        if matches[0].definition.is_daemon:
            raise ConfigError(f"cannot expose {shown}, because it belongs to a daemon: call it from another component")
        operations.update({(operation.definition.name, operation.name): operation for operation in matches})
    return list(operations.values())


def _definitions_by_member(app: App) -> dict[int, list[Definition]]:
    """Return the components that have each method, workflow class, signal and output, by its ``id()``."""
    definitions: dict[int, list[Definition]] = {}
    for definition in app.definitions.values():
        if definition.is_internal:
            continue
        members: list[object]
        if (program := _program_of(definition)) is None:
            members = list(members_of(definition.cls, FunctionType).values())
        else:
            members = [program.cls, *(getattr(program.cls, name, None) for name in program.signals | program.outputs)]
        for member_id in set(map(id, members)):
            definitions.setdefault(member_id, []).append(definition)
    return definitions


def _program_of(definition: Definition) -> Program | None:
    return getattr(definition.cls, "__quorate_program__", None)


def _parameters_of(method: Method) -> list[Field]:
    """Return a method's parameters with their types as written. Only a default of None widens a type here.

    The type decides whether a query value is parsed as text or as JSON. ``?floor=5`` has to be a number even if the
    parameter is ``floor: int = ""``.
    """
    pairs = zip(method._types.written_parameters, method.parameters, strict=True)
    return [sent if sent.default is None else written for written, sent in pairs]


def _operations_of(definition: Definition, member: object) -> Iterator[Operation]:
    program = _program_of(definition)
    if program is None:
        for name, method in definition.methods.items():
            if method.declared_function is member and not name.startswith("_"):
                action: Any = method.kind
                yield Operation(
                    definition, action, name, inspect.getdoc(method.function) or "", _parameters_of(method),
                    method.result_type, takes_idempotency_key=method.is_exactly_once,
                )  # fmt: skip
    elif workflow_of(member) is program.cls:
        description = f"Start the run. Repeating this does nothing.\n\n{inspect.cleandoc(program.cls.__doc__ or '')}"
        parameters = program.task.method.parameters if program.task else [Field("input", 0, program.input_type)]
        yield Operation(definition, "start", "start", description, parameters)
        yield Operation(definition, "status", "status", "Return the state of the run.", result=RunStatus)
        description = "Return the result of the run, or its state while it goes on."
        yield Operation(definition, "result", "result", description, result=program.result_type)
        yield Operation(definition, "cancel", "cancel", "Cancel the run. Does nothing if it has ended.")
        description = "Continue a stuck or failed run. Its failed steps get fresh attempts."
        yield Operation(definition, "resume", "resume", description, takes_idempotency_key=True)
        description = "List the runs of the caller's group, by status and then by start time."
        yield Operation(definition, "list", "list", description, _LIST_PARAMETERS, RunPage)
    elif isinstance(member, Signal) and _is_member(member, program):
        description = "Send a signal, which is kept until the run waits for it."
        yield Operation(
            definition, "signal", f"signals/{member.name}", description, [Field("value", 0, member.type)],
            member=member, takes_idempotency_key=True,
        )  # fmt: skip
    elif isinstance(member, Output) and _is_member(member, program):
        description = "Follow an output until the run has ended."
        yield Operation(definition, "output", f"outputs/{member.name}", description, (), member.type, member)


def _is_member(member: Any, program: Program) -> bool:
    return not member.name.startswith("_") and getattr(program.cls, member.name, None) is member
