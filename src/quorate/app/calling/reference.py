"""References to components, which ``at()`` returns."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Callable
from typing import Any, Protocol

from quorate.app.core._core import BaseReference
from quorate.app.model.definition import Definition, describe
from quorate.app.model.methods import Method
from quorate.errors import QuorateError

__all__ = ["Calls", "Reference", "add_reference", "reference_class"]


class Calls(Protocol):
    """The methods of :class:`Caller` that a reference uses."""

    async def call(self, reference: Reference, method: Method, arguments: Any, named: Any) -> Any: ...
    def stream(self, reference: Reference, method: Method, arguments: Any, named: Any) -> AsyncIterator[Any]: ...


class Reference(BaseReference):
    """A component as its callers see it: the methods that are marked, and nothing else."""

    __slots__ = ()

    definition: Definition
    caller: Calls

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"{self!r} has no method {name!r} that can be called from outside; there are: "
            f"{', '.join(self.definition.methods) or 'none'}. Mark methods with @call, @read, @cast or @stream"
        )

    def __repr__(self) -> str:
        return describe(self.definition, self.key, self.slot)


def reference_class(definition: Definition) -> type[Reference]:
    """Create the class of the references to a component."""
    if definition.is_workflow:
        return _run_reference_class(tuple(definition.methods))
    methods = {name: _remote_method(method) for name, method in definition.methods.items()}
    return type(f"{definition.name}Reference", (Reference,), {"__slots__": (), **methods})


@functools.cache
def _run_reference_class(names: tuple[str, ...]) -> type[Reference]:
    """Return the class that all workflows share. It looks up a method only when it is called, which may build it."""
    return type("RunReference", (Reference,), {"__slots__": (), **{name: _method_by_name(name) for name in names}})


def _method_by_name(name: str) -> Callable[..., Any]:
    def send(self: Reference, *arguments: Any, **named: Any) -> Any:
        method = self.definition.methods[name]
        return (self.caller.stream if method.is_stream else self.caller.call)(self, method, arguments, named)

    send.__name__ = name
    return send


def _remote_method(method: Method) -> Callable[..., Any]:
    def stream(self: Reference, *arguments: Any, **named: Any) -> Any:
        return self.caller.stream(self, method, arguments, named)

    def call(self: Reference, *arguments: Any, **named: Any) -> Any:
        return self.caller.call(self, method, arguments, named)

    function = stream if method.is_stream else call
    function.__name__ = method.name
    return function


def add_reference(error: QuorateError, reference: Reference) -> None:
    """Prefix an error with the component and key that were called, unless it names them already."""
    if repr(reference) not in str(error):
        error.args = (f"{reference!r}: {error}", *error.args[1:])
