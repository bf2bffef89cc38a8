"""A declared component: its kind, slots, methods and key type; and the references through which it is called."""

from __future__ import annotations

import datetime
import decimal
import enum
import inspect
import uuid
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, TypeVar, final, get_args, get_origin

import msgspec

from quorate.app.model.component import Component
from quorate.app.model.context import current
from quorate.app.model.methods import Method, get_mark
from quorate.app.model.slots import Declaration, Offer, Slot
from quorate.app.state.view import Storage
from quorate.client.flow import seconds
from quorate.errors import ConfigError, InvalidArgument, QuorateError
from quorate.ring import hash64

if TYPE_CHECKING:
    from quorate.app.application import App
    from quorate.app.calling.caller import Caller

__all__ = ["Definition", "Reference", "describe"]

KEY_BYTES_MAX: Final = 1024
_VALUES: Final = (
    msgspec.Struct,
    datetime.date,
    datetime.time,
    datetime.timedelta,
    decimal.Decimal,
    enum.Enum,
    uuid.UUID,
)


@final
class Definition:
    """The declaration of one component."""

    def __init__(
        self,
        app: App,
        cls: type[Component[Any]],
        declaration: Declaration,
        *,
        passivate: float = 600.0,
        state: Storage = "store",
        max_active: int = 100_000,
        where: tuple[str, ...] = (),
    ) -> None:
        if not (isinstance(cls, type) and issubclass(cls, Component)):
            raise ConfigError(f"{cls!r} is not a component: derive the class from Component[str] or another key type")
        _check_hooks(cls)
        self.app: Final = app
        self.cls: Final = cls
        self.name: Final = cls.__name__
        self.declaration: Final = declaration
        self.passivate: Final = seconds(passivate)
        self.state: Final = state
        self.max_active: Final = max_active
        self.where: Final = where
        self.key_type: Final = _key_type(cls)
        if declaration.kind != "sharded" and self.key_type is not type(None):
            raise ConfigError(f"{self.name} has one activation and no key: derive it from Component[None]")
        if declaration.kind == "sharded" and self.key_type is type(None):
            raise ConfigError(f"{self.name} is sharded by its key: derive it from Component[str] or another key type")
        self.is_always_active: Final = declaration.kind != "sharded"
        """Whether an activation exists as long as a worker owns the slot, and not only while the key is used."""
        self._methods: dict[str, Method] | None = None
        self._dependencies: dict[str, type] | None = None
        self._reference: type[Reference] | None = None

    @property
    def methods(self) -> dict[str, Method]:
        """The methods that other processes can call. Their types are resolved on first use."""
        if self._methods is None:
            methods = {
                name: Method(self.name, name, function)
                for name, function in inspect.getmembers(self.cls, inspect.isfunction)
                if get_mark(function) is not None
            }
            for method in methods.values():
                if method.is_exactly_once and self.state != "store":
                    raise ConfigError(
                        f"{method.shown} is idempotent, but {self.name} has state={self.state!r}: only "
                        "state='store' can keep results"
                    )
            self._methods = methods
        return self._methods

    @property
    def dependencies(self) -> dict[str, type]:
        """The attributes that ``provide=`` fills: annotated with a class of the program, and without a default."""
        if self._dependencies is None:
            dependencies: dict[str, type] = {}
            for base in self.cls.__mro__:
                if base is Component:
                    break
                try:
                    annotations = inspect.get_annotations(base, eval_str=True)
                except NameError as error:
                    raise ConfigError(f"{self.name}: an annotation cannot be resolved: {error}") from None
                for name, kind in annotations.items():
                    is_value = not isinstance(kind, type) or kind.__module__ == "builtins" or issubclass(kind, _VALUES)
                    if not is_value and not hasattr(self.cls, name):
                        dependencies.setdefault(name, kind)
            self._dependencies = dependencies
        return self._dependencies

    def offer(self) -> Offer:
        """Return what a worker announces about this component."""
        return Offer(tuple(self.methods), self.where)

    def encode_key(self, key: Any) -> bytes:
        """Return the bytes of a key. Raises InvalidArgument if the key does not have the declared type."""
        if self.key_type is str and type(key) is str:
            data = key.encode()
        elif self.key_type is type(None):
            if key is not None:
                raise InvalidArgument(f"{self.name} has one activation and no key: write {self.name}.at()")
            data = b""
        else:
            try:
                if isinstance(key, bool) and self.key_type is int:
                    raise msgspec.ValidationError("Expected `int`, got `bool`")
                data = key if isinstance(key, bytes) else msgspec.json.encode(msgspec.convert(key, self.key_type))
            except (msgspec.ValidationError, TypeError) as error:
                raise InvalidArgument(f"{self.name}.at({key!r}): the key has the wrong type: {error}") from None
            if isinstance(key, bytes) is not (self.key_type is bytes):
                expected = getattr(self.key_type, "__name__", self.key_type)
                raise InvalidArgument(f"{self.name}.at({key!r}): the key has the wrong type: expected {expected}")
        if len(data) > KEY_BYTES_MAX:
            raise InvalidArgument(f"{self.name}.at(): a key of {len(data)} bytes is too long: at most {KEY_BYTES_MAX}")
        return data

    def decode_key(self, data: bytes) -> Any:
        """Return the key for its bytes."""
        if self.key_type is str:
            return data.decode()
        if self.key_type is type(None):
            return None
        return data if self.key_type is bytes else msgspec.json.decode(data, type=self.key_type)

    def slot_of(self, key: bytes) -> int:
        """Return the slot of a key, which never changes."""
        return (hash64(key) >> 32) * self.declaration.slots >> 32

    def reference(self, key: Any, timeout: float, node: str, worker: str) -> Reference:
        """Return the reference for :meth:`Component.at`."""
        data = self.encode_key(key)
        slot: Slot = node or worker
        if self.declaration.kind.startswith("daemon"):
            if bool(node) is not (self.declaration.kind == "daemon per node") or not slot:
                option = "node" if self.declaration.kind == "daemon per node" else "worker"
                raise InvalidArgument(f"{self.name} is a {self.declaration.kind}: write {self.name}.at({option}=NAME)")
        elif slot:
            raise InvalidArgument(f"{self.name} is not a daemon: write {self.name}.at() without node= and worker=")
        else:
            slot = self.slot_of(data)
        if self._reference is None:
            methods = {name: _remote_method(method) for name, method in self.methods.items()}
            self._reference = type(f"{self.name}Reference", (Reference,), {"__slots__": (), **methods})
        context = current.get()
        running = context.running if context is not None else self.app.running
        return self._reference(self, running.caller, data, slot, seconds(timeout))


class Reference:
    """A component as its callers see it: the methods that are marked, and nothing else."""

    __slots__ = ("caller", "definition", "key", "slot", "timeout")

    def __init__(self, definition: Definition, caller: Caller, key: bytes, slot: Slot, timeout: float) -> None:
        self.definition = definition
        self.caller = caller
        self.key = key
        self.slot = slot
        self.timeout = timeout

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"{self!r} has no method {name!r} that can be called from outside; there are: "
            f"{', '.join(self.definition.methods) or 'none'}. Mark methods with @call, @read, @cast or @stream"
        )

    def __repr__(self) -> str:
        return describe(self.definition, self.key, self.slot)


def describe(definition: Definition, key: bytes, slot: Slot = 0) -> str:
    """Return a component's name and key for messages: ``Cart 'anna'``."""
    if definition.declaration.kind == "sharded":
        try:
            return f"{definition.name} {definition.decode_key(key)!r}"
        except ValueError:  # the caller declares another key type
            return f"{definition.name} {key!r}"
    return definition.name if isinstance(slot, int) else f"{definition.name} on {slot}"


def add_reference(error: QuorateError, reference: Reference) -> None:
    """Prefix an error with the component and key that were called, unless it names them already."""
    if repr(reference) not in str(error):
        error.args = (f"{reference!r}: {error}", *error.args[1:])


def _remote_method(method: Method) -> Callable[..., Any]:
    """Return the method of a reference that calls this method of the component."""
    if method.kind == "stream":

        def stream(self: Reference, *arguments: Any, **named: Any) -> AsyncIterator[Any]:
            return self.caller.stream(self, method, arguments, named)

        return stream

    if method.is_exactly_once:

        def call_once(self: Reference, *arguments: Any, **named: Any) -> Coroutine[Any, Any, Any]:
            return self.caller.call_once(self, method, arguments, named)

        return call_once

    def call(self: Reference, *arguments: Any, **named: Any) -> Coroutine[Any, Any, Any]:
        return self.caller.call(self, method, arguments, named)

    return call


def _check_hooks(cls: type[Component[Any]]) -> None:
    """Raise ConfigError for hooks that could not be called."""
    for name in ("on_activate", "on_deactivate", "on_reminder", "health"):
        if not inspect.iscoroutinefunction(inspect.unwrap(getattr(cls, name))):
            raise ConfigError(f"{cls.__name__}.{name} is awaited: write `async def {name}`")
    for parameter in list(inspect.signature(cls.__init__).parameters.values())[1:]:
        if parameter.default is parameter.empty and parameter.kind not in (
            parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD,
        ):  # fmt: skip
            raise ConfigError(
                f"{cls.__name__}.__init__ takes {parameter.name!r}, but workers create components without arguments: "
                "annotate an attribute of the class with the type, and pass the object to app.run(provide=[...])"
            )


def _key_type(cls: type[Any]) -> Any:
    for base in cls.__mro__:
        for generic in getattr(base, "__orig_bases__", ()):
            if get_origin(generic) is Component and not isinstance(get_args(generic)[0], TypeVar):
                return get_args(generic)[0] or type(None)
    raise ConfigError(f"{cls.__name__} does not say what its keys are: write class {cls.__name__}(Component[str])")
