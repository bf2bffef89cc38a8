"""Resources: objects of a worker, such as connection pools, for its components, jobs and subscriptions.

Annotations declare the resources that code needs. A resource provided under the same name takes precedence, and its
type is not checked, so that a test can pass a fake. Otherwise the annotated class selects it.
"""

from __future__ import annotations

import contextlib
import datetime
import decimal
import dis
import enum
import functools
import inspect
import sys
import types
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Annotated, Any, Final, NamedTuple, TypeAlias, Union, final, get_args, get_origin

import msgspec

from quorate.app.model.introspection import read_annotations, read_signature
from quorate.errors import CallFailed, ConfigError

__all__ = ["RESOURCE", "Lifespan", "Provided", "Resources", "parameter_class", "resource", "resource_names"]

Provided: TypeAlias = Mapping[Any, object] | Iterable[object]
"""A dict of resources by name or by class, or a list of resources that are found by their own types."""

_VALUES: Final = (
    msgspec.Struct, datetime.date, datetime.time, datetime.timedelta, decimal.Decimal, enum.Enum, uuid.UUID,
)  # fmt: skip
"""An attribute of such a type holds plain data, so it does not require a resource."""


class _ResourcePlaceholder:
    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"q.resource() has no {name!r}: only a worker provides it, so pass one in a direct call")

    def __repr__(self) -> str:
        return "q.resource()"


RESOURCE: Final = _ResourcePlaceholder()


def resource() -> Any:
    """Mark a parameter of a task that the worker provides: ``def resize(path: str, *, bucket: Bucket = q.resource())``.

    The worker looks up the resource by the parameter's name, or else by its annotated class. Callers of ``start`` leave
    the parameter out.
    """
    return RESOURCE


class _Need(NamedTuple):
    """An attribute or a parameter. Without ``cls``, only its name can select a resource."""

    name: str
    cls: type | None
    is_required: bool


@final
class _Supply:
    """Resources by name, by class, and in a list. Those that were added earlier take precedence."""

    def __init__(self) -> None:
        self.keyed: dict[str | type, object] = {}
        self._listed: list[object] = []

    def add(self, provided: Provided, source: str) -> None:
        if isinstance(provided, Mapping) and all(isinstance(key, (str, type)) for key in provided):
            self.keyed = {**provided, **self.keyed}
        elif isinstance(provided, Iterable) and not isinstance(provided, (str, bytes, Mapping)):
            self._listed += provided
        else:
            raise ConfigError(
                f"invalid resources of type {type(provided).__name__} from {source}: expected a dict by name, such as "
                "{'pool': pool}, or a list"
            )

    def of_class(self, cls: type | None) -> list[object]:
        if cls is None:
            return []
        if cls in self.keyed:
            return [self.keyed[cls]]
        return [resource for resource in self._listed if _is_instance(resource, cls)]


@final
class Resources:
    """The resources of one worker. Resources from ``provide=`` take precedence over those of lifespans."""

    def __init__(self) -> None:
        self._provided = _Supply()
        self._yielded = _Supply()

    def add(self, provided: Provided) -> None:
        """Add the resources of ``provide=``."""
        self._provided.add(provided, "provide=")

    def add_yielded(self, yielded: Provided, source: str) -> None:
        """Add the resources of a lifespan."""
        self._yielded.add(yielded, source)

    def for_component(self, cls: type[Any]) -> dict[str, object]:
        """Return the resources for the annotated attributes of a class. Raises ConfigError."""
        if "__quorate_program__" in vars(cls):  # the components of all workflows need what their common base needs
            return self._select(f"{cls.__name__}.", _attributes_of_base(cls.__mro__[1]))
        if (task := vars(cls).get("__quorate_task__")) is None:
            return self._select(f"{cls.__name__}.", _attributes(cls))
        if not task._resource_names:
            return {"resources": {}}
        needs = (need for need, default in _parameters(task.function) if default is RESOURCE)
        return {"resources": self._select(f"the task {cls.__name__}: the parameter ", needs)}

    def for_function(self, function: Callable[..., Any], where: str, *, skip: int = 0) -> dict[str, object]:
        """Return resources as keyword arguments for a function, skipping ``skip`` parameters. Raises ConfigError."""
        return self._select(f"{where}: the parameter ", (need for need, _ in _parameters(function, skip)))

    def named(self, kind: str, name: str) -> object:
        """Return the resource called ``name``. ``kind``, such as "database", is for the error. Raises ConfigError."""
        return self._select(f"the {kind} ", [_Need(name, None, True)])[name]

    def _select(self, prefix: str, needs: Iterable[_Need]) -> dict[str, object]:
        selected: dict[str, object] = {}
        first_names: dict[type, str] = {}
        for name, cls, is_required in needs:
            supply = self._provided if name in self._provided.keyed or self._provided.of_class(cls) else self._yielded
            if name in supply.keyed:
                selected[name] = supply.keyed[name]
            elif cls is not None and (candidates := supply.of_class(cls)):
                selected[name] = candidates[0]
                first = first_names.setdefault(cls, name) if is_required else name
                if first != name and len(candidates) > 1:
                    raise ConfigError(
                        f"{prefix}{first} and {name} both need a {cls.__name__}, and several were provided: provide "
                        f"them by name, as in {{{first!r}: ..., {name!r}: ...}}"
                    )
            elif is_required:
                names = ", ".join(key for key in self._provided.keyed | self._yielded.keyed if isinstance(key, str))
                raise ConfigError(
                    f"{prefix}{name} needs a {'resource' if cls is None else cls.__name__}, and none was provided"
                    f"{names and f' under that name (there are: {names})'}: yield {{{name!r}: ...}} from an "
                    "@app.lifespan, or pass that as app.run(provide=...)"
                )
        return selected


@final
class Lifespan:
    """A generator function that opens resources, yields them once, and closes them."""

    def __init__(self, function: Callable[[], Any]) -> None:
        self._shown = f"the lifespan {getattr(function, '__name__', function)}()"
        if inspect.isasyncgenfunction(function):
            function = contextlib.asynccontextmanager(function)
        elif inspect.isgeneratorfunction(function):
            function = contextlib.contextmanager(function)
        elif inspect.iscoroutinefunction(function) or not callable(function):
            raise ConfigError(f"{self._shown} does not yield: write `yield {{'pool': pool}}` instead of `return`")
        self._open = function

    async def enter(self, resources: Resources, stack: contextlib.AsyncExitStack) -> None:
        """Add the resources, and have ``stack`` close them. Both steps raise CallFailed if the function raises."""
        own = contextlib.AsyncExitStack()  # the code after `yield` runs even if the worker fails to start

        async def close() -> None:
            with self._explained("while the worker stopped"):
                await own.aclose()

        with self._explained("so the worker did not start"):
            manager = self._open()
            is_async = hasattr(manager, "__aenter__")
            provided = await own.enter_async_context(manager) if is_async else own.enter_context(manager)
        stack.push_async_callback(close)
        if provided is not None:
            resources.add_yielded(provided, self._shown)

    @contextlib.contextmanager
    def _explained(self, when: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            name = type(error).__name__
            raise CallFailed(f"{self._shown} failed, {when}: {name}: {error}", type=name, text=str(error)) from error


def _parameters(function: Callable[..., Any], skip: int = 0) -> Iterator[tuple[_Need, object]]:
    """Yield the named parameters of a function, with their defaults."""
    for parameter in list(read_signature(function).parameters.values())[skip:]:
        if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            is_required = parameter.default is parameter.empty or parameter.default is RESOURCE
            cls = parameter_class(function, parameter) if is_required else None
            yield _Need(parameter.name, cls, is_required), parameter.default


def parameter_class(function: Callable[..., Any], parameter: inspect.Parameter) -> type | None:
    """Return the class with which a parameter is annotated, or None."""
    namespace = getattr(inspect.unwrap(getattr(function, "func", function)), "__globals__", {})
    return _class_of(_resolve(parameter.annotation, namespace))


def resource_names(component: type[Any]) -> set[str]:
    """Return the annotated attributes of a class that its own methods never assign."""
    return {need.name for need in _attributes(component)} - _assigned_by(component.__mro__)


def _assigned_by(classes: Iterable[type]) -> set[str]:
    members = [member for cls in classes for member in vars(cls).values() if inspect.isfunction(member)]
    return {
        name for member in members for name in _assigned_attributes(getattr(inspect.unwrap(member), "__code__", None))
    }


def _attributes(component: type[Any]) -> Iterable[_Need]:
    needs: dict[str, _Need] = {}
    root = next(base for base in reversed(component.__mro__) if "__quorate__" in vars(base))  # Component or Workflow
    bases = component.__mro__[: component.__mro__.index(root)]
    if not any(map(read_annotations, bases)):
        return []
    assigned = _assigned_by(bases)
    for base in reversed(bases):
        namespace = {**getattr(sys.modules.get(base.__module__), "__dict__", {}), **vars(base)}
        for name, written in read_annotations(base).items():
            annotation = _resolve(written, namespace)
            cls = _class_of(annotation)
            if hasattr(component, name) or (cls and (cls.__module__ == "builtins" or issubclass(cls, _VALUES))):
                needs[name] = _Need(name, None, False)
            else:
                is_required = isinstance(annotation, str) or (cls is not None and cls is annotation)
                needs[name] = _Need(name, cls, is_required and name not in assigned)
    return [need for name, need in needs.items() if name not in read_annotations(root)]


_attributes_of_base: Final = functools.cache(_attributes)


@functools.lru_cache(maxsize=1024)  # all workflows and limits inherit the same methods, and disassembling is slow
def _assigned_attributes(code: types.CodeType | None) -> frozenset[str]:
    """Return the names of the attributes that a function assigns, also in its inner functions."""
    if code is None:
        return frozenset()
    names = frozenset(step.argval for step in dis.get_instructions(code) if step.opname == "STORE_ATTR")
    return names.union(*map(_assigned_attributes, filter(inspect.iscode, code.co_consts)))


def _resolve(annotation: Any, namespace: dict[str, Any]) -> Any:
    """Evaluate a postponed annotation. It stays a string if only type checkers understand it."""
    if isinstance(annotation, str):
        for text in annotation, annotation.partition("[")[0]:  # a class may be generic only in its stubs
            with contextlib.suppress(NameError, AttributeError, TypeError, SyntaxError):
                return eval(text, namespace)
    return annotation


def _class_of(annotation: Any) -> type | None:
    """Return ``Pool`` for ``Pool``, ``Pool[Row]``, ``Pool | None`` and ``Annotated[Pool, ...]``."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return _class_of(arguments[0])
    if origin in (Union, types.UnionType):
        members = [member for member in arguments if member is not types.NoneType]
        return _class_of(members[0]) if len(members) == 1 else None
    cls = origin or annotation
    return cls if isinstance(cls, type) and annotation not in (Any, inspect.Parameter.empty) else None


def _is_instance(resource: object, cls: type) -> bool:
    with contextlib.suppress(TypeError):  # a Protocol that is not runtime_checkable, or a TypedDict
        return isinstance(resource, cls)
    protocols = [base for base in cls.__mro__ if getattr(base, "_is_protocol", False)]
    names = {name for base in protocols for name in (*vars(base), *read_annotations(base))}
    members = [name for name in names if not name.startswith("_") or name == "__call__"]
    return bool(members) and all(hasattr(resource, name) for name in members)
