"""A declared component: its kind, slots, methods and key type."""

from __future__ import annotations

import inspect
import logging
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from types import FunctionType
from typing import Any, Final, Literal, NamedTuple, TypeAlias, TypeVar, final, get_args, get_origin

import msgspec

from quorate.app.common.durations import Duration, to_seconds
from quorate.app.core._core import KEY_BYTES_MAX, BaseDefinition, slot_of
from quorate.app.core.records.slots import Declaration, Offer, Slot
from quorate.app.core.records.tasks import TASK
from quorate.app.model.attributes import StateAttributes
from quorate.app.model.component import Component
from quorate.app.model.context import Runtime, current
from quorate.app.model.extensions import Extensions
from quorate.app.model.fingerprints import fingerprint_of
from quorate.app.model.index import indexes_of
from quorate.app.model.introspection import read_signature
from quorate.app.model.members import members_of
from quorate.app.model.methods import Method, get_method_options
from quorate.app.values.codec import custom_classes, with_base_classes
from quorate.app.values.nodes import needs_concealing
from quorate.app.values.notes import HIDDEN_CLASSES, note_types, without_class
from quorate.errors import ConfigError, InvalidArgument, Unsupported
from quorate.values.constraints import Violation, constraints_of

__all__ = ["Declarer", "Definition", "StateMode", "describe"]

StateMode: TypeAlias = Literal["memory", "store", "own"]
"""Where a component keeps its state: only in the activation, in the app's store, or in a database of its own."""

WARNINGS_MAX: Final = 256
"""How many warnings a component remembers so as not to log them again.

The texts may name keys and runs, so their number would otherwise be unbounded.
"""

_log = logging.getLogger("quorate.app")


class Declarer(NamedTuple):
    """The app that declares a component. ``runtime`` raises ConfigError if the app is not running in this process."""

    name: str
    extensions: Extensions
    runtime: Callable[[], Runtime]
    runtime_for_references: Callable[[], Any] | None = None
    """If set, ``at()`` calls this instead of ``runtime``. It may return any object with a ``reference()`` method."""


@final
class _LazyMethods(Mapping[str, Method]):
    """The methods of a component, each built on first use. A process uses few of the methods of most workflows."""

    def __init__(self, functions: Mapping[str, object], build: Callable[[str], Method]) -> None:
        self._functions = functions
        self._build = build
        self._built: dict[str, Method] = {}

    def __getitem__(self, name: str) -> Method:
        return self._built.get(name) or self._built.setdefault(name, self._build(name))

    def __contains__(self, name: object) -> bool:
        return name in self._functions

    def __iter__(self) -> Iterator[str]:
        return iter(self._functions)

    def __len__(self) -> int:
        return len(self._functions)


@final
class Definition(BaseDefinition):
    """The declaration of one component."""

    def __init__(
        self,
        app: Declarer,
        cls: type[Component[Any]],
        declaration: Declaration,
        *,
        name: str | None = None,
        passivate: Duration = 600.0,
        state: StateMode = "store",
        max_active: int = 100_000,
        where: tuple[str, ...] = (),
        pipeline: bool = False,
        expire: Duration | None = None,
        is_internal: bool = False,
        is_paced: bool = False,
        is_fenced: bool = False,
    ) -> None:
        if not (isinstance(cls, type) and issubclass(cls, Component)):
            raise ConfigError(f"{cls!r} is not a component: derive the class from Component[str] or another key type")
        self.is_workflow: Final = hasattr(cls, "__quorate_program__")
        self._is_users_class = not (is_internal or self.is_workflow)
        """Whether the user has written ``cls``. Quorate's own classes need no checks."""
        if self._is_users_class:
            _check_hooks(cls)
        if name is not None and not (isinstance(name, str) and re.fullmatch(r"[\w-]{1,100}", name)):
            raise ConfigError(f"{cls.__name__} has an invalid name={name!r}: use 1 to 100 letters, digits, '-' and '_'")
        self.app: Declarer = app
        self._app_extensions = app.extensions
        self._find_runtime = app.runtime_for_references or app.runtime
        self.cls: Final = cls
        self.name = str.__str__(name or cls.__name__)  # a member of an Enum would be formatted with its class
        self.may_be_renamed: Final = self._is_users_class and name is None and state == "store"
        """Whether a new name of the class would hide its stored state."""
        self.declaration: Final = declaration
        self.is_task: Final = declaration == TASK
        """Whether any worker serves all keys, which need neither slots nor activations; see ``tasks/service/``."""
        self.has_keys: Final = declaration.kind == "sharded" or self.is_task
        self.passivate: Final = to_seconds(passivate, "passivate", may_be_infinite=True)
        self.state: StateMode = state
        self.max_active: Final = max_active
        self.where: Final = where
        self.pipeline: Final = pipeline
        self.expire: Final = None if expire is None else to_seconds(expire, "expire")
        self.is_internal: Final = is_internal
        self.is_paced: Final = is_paced or self.is_workflow
        """Whether callers hold back a burst of requests that have the default timeout; see ``calling/pacing.py``."""
        self.is_fenced: Final = is_fenced or self.is_workflow
        """Whether the component stays correct if a former owner still runs; see ``placement/failover_pause.py``."""
        self.extensions: Extensions = Extensions() if is_internal else app.extensions
        """Middleware and observers do not see the calls of Quorate's own components."""
        if state not in get_args(StateMode):
            raise ConfigError(f"{self.name} has an invalid state={state!r}: expected 'store', 'memory' or 'own'")
        if expire is not None and state != "store":
            raise ConfigError(
                f"{self.name} has state={state!r}, so nothing is stored that could expire: remove expire="
            )
        self.key_type: Final = _key_type(cls)
        if not self.has_keys and self.key_type is not type(None):
            raise ConfigError(f"{self.name} has one activation and no key: derive it from Component[None]")
        if declaration.kind == "sharded" and self.key_type is type(None):
            raise ConfigError(f"{self.name} is sharded by its key: derive it from Component[str] or another key type")
        self._constrain_key: Final = constraints_of(self.key_type)
        self._text_slots = declaration.slots if self.key_type is str else None
        self.indexes: Final = indexes_of(cls)
        if self.indexes and (declaration.kind != "sharded" or state != "store"):
            raise ConfigError(
                f"{self.name} cannot have the index {next(iter(self.indexes))}: only sharded components with "
                "state='store' have keys to find"
            )
        self.is_always_active: Final = not self.has_keys
        """Whether an activation exists as long as a worker owns the slot, and not only while the key is used."""
        self.is_daemon: Final = declaration.kind.startswith("daemon")
        self.has_reminders: Final = cls.on_reminder is not Component.on_reminder
        self.key_scopes: dict[str, Callable[..., str]] = {}
        """For some methods, by name, a function that returns the scope within which an ``idempotency_key`` is unique.

        For example, the scope of a run's ``signal`` method is the signal's name. The function takes the instance's main
        stored row (its head), followed by the call's arguments.
        """
        self.argument_types: dict[str, Callable[..., Any]] = {}
        """For methods whose arguments have no fixed type, by name, the function for :meth:`Method.mark_arguments`."""
        self._warnings: deque[str] = deque(maxlen=WARNINGS_MAX)

    def warn_once(self, text: str, *, about: str = "") -> None:
        """Log a mistake in the component's code, the first time that this text or this subject occurs."""
        if (about or text) not in self._warnings:
            self._warnings.append(about or text)
            _log.warning("%s: %s", self.name, text)

    @cached_property
    def _functions(self) -> dict[str, FunctionType]:
        return {
            name: function
            for name, function in members_of(self.cls, FunctionType).items()
            if get_method_options(function)
        }

    @cached_property
    def _state_attributes(self) -> StateAttributes:
        return StateAttributes(self.cls)

    def guard[F: Callable[..., Any]](self, function: F, component: Component[Any] | None = None) -> F:
        """Keep a failure of a method from leaving a changed copy of the state behind; see ``attributes.py``."""
        has_state = self._is_users_class and self.state == "store"
        return self._state_attributes.guard(function, component) if has_state else function

    @cached_property
    def on_reminder(self) -> Callable[[Component[Any], str], Any]:
        """The class's ``on_reminder``, with :meth:`guard`."""
        return self.guard(self.cls.on_reminder)

    @cached_property
    def index_codes(self) -> dict[str, str]:
        """The hash of the code on which each of the user's indexes depends."""
        upgrade = getattr(self.cls.upgrade, "__func__", self.cls.upgrade)
        further = () if upgrade is vars(Component)["upgrade"].__func__ else (upgrade, self.cls.schema)
        indexes = self.indexes.items() if self._is_users_class else ()
        return {name: fingerprint_of(index.function, index.type, *further) for name, index in indexes}

    def _build_method(self, name: str) -> Method:
        method = Method(self.name, name, self._functions[name], self.extensions.codec)
        if method.kind in ("call", "cast"):
            method.function = self.guard(method.function)
        if name in self.argument_types:
            method.mark_arguments(self.argument_types[name])
        return method

    @cached_property
    def methods(self) -> Mapping[str, Method]:
        """The methods that other processes can call. Their types are resolved on first use.

        The user's methods are resolved together, so that any mistake is found. Quorate's own are resolved one by one:
        iterate over their names, and look up only those that you need.
        """
        if not self._is_users_class:
            return _LazyMethods(self._functions, self._build_method)
        methods = {name: self._build_method(name) for name in self._functions}
        for method in methods.values():
            if method.is_exactly_once and self.state != "store":
                raise ConfigError(
                    f"{method.shown} is idempotent, but {self.name} has state={self.state!r}: only state='store' can "
                    "keep results"
                )
        return methods

    def check_types(self) -> None:
        """Raise ConfigError if the keys cannot be encoded, and warn if the values of a method cannot."""
        for cls in custom_classes(self.key_type):
            raise ConfigError(
                f"{self.name} cannot have keys of type {cls.__name__}, because the bytes of a key must never change: "
                "use str, int, bytes, UUID or a tuple of them"
            )
        if self._is_users_class:  # Program checks the types of a workflow
            for method in self.methods.values():
                method.check_types()

    def offer(self) -> Offer:
        """Return what a worker announces about this component."""
        indexes = {name: index.version for name, index in self.indexes.items()}
        methods = tuple(self.methods)
        if self.is_workflow:  # a worker's row has this list for each task, and only the senders of messages need it
            by_name = {name: get_method_options(self._functions[name]) for name in methods}
            methods = tuple(
                name for name, options in by_name.items() if options and options.kind == "call" and options.idempotent
            )
        return Offer(methods, self.where, indexes=indexes, index_codes=self.index_codes)

    def encode_key(self, key: Any) -> bytes:
        """Return the bytes of a key. Raises InvalidArgument if the key does not have the declared type."""
        key = without_class(key) if type(key) in HIDDEN_CLASSES else key
        if self._constrain_key is not None:
            self._check_key(key)
        if self.key_type is str and type(key) is str:
            try:
                data = key.encode()
            except UnicodeEncodeError as error:
                raise InvalidArgument(f"{self.name}.at({key!r}): the key is not valid UTF-8 ({error.reason})") from None
        elif self.key_type is str and isinstance(key, str):
            raise InvalidArgument(
                f"{self.name}.at({key!r}): the key is a {type(key).__name__}, and not plain text: pass str(key)"
            )
        elif self.key_type is type(None):
            if key is not None:
                raise InvalidArgument(f"{self.name} has one activation and no key: write {self.name}.at()")
            data = b""
        else:
            try:
                if isinstance(key, bool) and self.key_type is int:
                    raise msgspec.ValidationError("Expected `int`, got `bool`")
                data = key if isinstance(key, bytes) else self._key_as_json(key)
            except (msgspec.ValidationError, TypeError) as error:
                raise InvalidArgument(f"{self.name}.at({key!r}): the key has the wrong type: {error}") from None
            if isinstance(key, bytes) is not (self.key_type is bytes):
                expected = getattr(self.key_type, "__name__", self.key_type)
                raise InvalidArgument(f"{self.name}.at({key!r}): the key has the wrong type: expected {expected}")
        if len(data) > KEY_BYTES_MAX:
            raise InvalidArgument(f"{self.name}.at(): a key of {len(data)} bytes is too long: at most {KEY_BYTES_MAX}")
        return data

    def _check_key(self, key: Any) -> None:
        assert self._constrain_key is not None, "the key type has constraints"
        try:
            if self._constrain_key(key) is not key:
                raise Violation("a validator would change it, so normalize it first")
        except Violation as error:
            raise InvalidArgument(f"{self.name}.at({key!r}): the key is invalid: {error}") from None

    def _key_as_json(self, key: Any) -> bytes:
        try:
            return msgspec.json.encode(msgspec.convert(key, self.key_type))
        except msgspec.ValidationError, TypeError:  # the key may be an instance of freezegun's date classes
            plain = msgspec.convert(with_base_classes(key), self.key_type, dec_hook=self.extensions.codec.from_plain)
            return msgspec.json.encode(plain)

    def decode_key(self, data: bytes) -> Any:
        """Return the key for its bytes."""
        if self.key_type is str:
            return data.decode()
        if self.key_type is type(None):
            return None
        if self.key_type is bytes:
            return data
        return msgspec.json.decode(data, type=self.key_type, dec_hook=self.extensions.codec.from_plain)

    def decode_state(self, schema: int, data: msgspec.Raw, type: Any) -> Any:
        """Return a stored value as a type. Raises ``msgspec.DecodeError``, and whatever ``upgrade()`` raises."""
        cls, codec = self.cls, self.extensions.codec
        if schema == cls.schema:
            return codec.decoder_for(type).decode(data)
        if schema > cls.schema:
            raise Unsupported(
                f"a value of {self.name} has schema {schema}, and this process knows {cls.schema}: run the later "
                "version of the program"
            )
        if needs_concealing(type):  # the flags of secrets have to get through upgrade()
            upgraded = cls.upgrade(schema, codec.decode(data))
            return codec.decode(note_types(codec.encode(upgraded), upgraded, type), type)
        return codec.convert(cls.upgrade(schema, msgspec.msgpack.decode(data)), type)

    def runtime(self) -> Runtime:
        """Return the app as the current code sees it. Raises ConfigError if it does not run in this process."""
        context = current.get()
        is_inside = context is not None and context.runtime.extensions is self.app.extensions
        return context.runtime if is_inside and context is not None else self.app.runtime()

    def slot_of(self, key: bytes) -> int:
        """Return the slot of a key."""
        return slot_of(key, self.declaration.slots)

    def _locate(self, key: Any, node: str, worker: str, idempotency_key: str | None) -> tuple[bytes, Slot]:
        """Check the arguments of :meth:`Component.at`, and return the bytes and the slot of the key."""
        data = self.encode_key(key)
        slot: Slot = node or worker
        if self.is_daemon:
            if bool(node) is not (self.declaration.kind == "daemon per node") or not slot:
                option = "node" if self.declaration.kind == "daemon per node" else "worker"
                raise InvalidArgument(f"{self.name} is a {self.declaration.kind}: write {self.name}.at({option}=NAME)")
        elif slot:
            raise InvalidArgument(f"{self.name} is not a daemon: write {self.name}.at() without node= and worker=")
        else:
            slot = self.slot_of(data)
        if idempotency_key is not None and not (isinstance(idempotency_key, str) and idempotency_key):
            raise InvalidArgument(f"invalid idempotency_key={idempotency_key!r}: expected text that is not empty")
        return data, slot


def describe(definition: Definition, key: bytes, slot: Slot = 0) -> str:
    """Return a component's name and key for messages: ``Cart 'anna'``."""
    if definition.has_keys:
        try:
            return f"{definition.name} {key.decode() if definition.key_type is str else definition.decode_key(key)!r}"
        except ValueError:  # the caller declares another key type
            return f"{definition.name} {key!r}"
    return definition.name if isinstance(slot, int) else f"{definition.name} on {slot}"


def _check_hooks(cls: type[Component[Any]]) -> None:
    """Raise ConfigError for hooks that could not be called."""
    for name in ("on_activate", "on_deactivate", "on_reminder", "health"):
        if not inspect.iscoroutinefunction(inspect.unwrap(getattr(cls, name))):
            raise ConfigError(f"{cls.__name__}.{name} is awaited: write `async def {name}`")
    for parameter in list(read_signature(cls.__init__).parameters.values())[1:]:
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
    raise ConfigError(f"{cls.__name__} does not declare its key type: write class {cls.__name__}(Component[str])")
