"""The methods of a component that other processes can call, and the encoding of their arguments.

:func:`call`, :func:`read`, :func:`cast` and :func:`stream` mark methods. A :class:`Method` is made from the signature
of a marked method: its parameters and result as msgspec codecs. This module does not depend on placement or
connections.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import re
from collections.abc import AsyncIterator, Callable, Container, Coroutine
from typing import (
    Any,
    Final,
    Literal,
    NamedTuple,
    Protocol,
    TypeAlias,
    final,
    overload,
)

import msgspec

from quorate._switches import check_switch
from quorate.app.common.durations import Duration, to_seconds
from quorate.app.core._core import ARGUMENTS_BYTES_MAX, BaseMethod
from quorate.app.model.digests import ArgumentDigests
from quorate.app.model.function_types import FunctionTypes
from quorate.app.model.functions import call_function
from quorate.app.model.introspection import read_signature
from quorate.app.model.retry import Retry
from quorate.app.values import flags
from quorate.app.values.checks import Checks, Strictness
from quorate.app.values.codec import Codec
from quorate.app.values.generated import mark_generated
from quorate.app.values.hidden import conceal, conceal_error, needs_concealing
from quorate.app.values.names import UnknownArgument, align, holds_arguments
from quorate.app.values.signatures import dropped_arguments, places_of, signature_of
from quorate.app.values.tuples import ignoring_removed_fields, without_removed_fields
from quorate.errors import CallFailed, ConfigError, InvalidArgument, LimitExceeded, Unsupported
from quorate.values import models
from quorate.values.annotations import NO_DEFAULT, Field, class_of, fields_of, is_record, parts
from quorate.values.constraints import Constrain, Violation
from quorate.values.fidelity import is_equal

__all__ = [
    "Kind", "Method", "call", "cast", "get_method_options", "read", "starts_run", "stream", "tolerates_duplicates",
    "types_of", "without_parameters",
]  # fmt: skip

Kind: TypeAlias = Literal["call", "read", "cast", "stream"]

CAST_SECONDS: Final = 600.0
RETENTION_SECONDS: Final = 24 * 3600.0
_OPTIONS_ATTRIBUTE: Final = "__quorate_method__"
_STARTS_RUN_ATTRIBUTE: Final = "__quorate_starts_run__"
_TOLERATES_DUPLICATES_ATTRIBUTE: Final = "__quorate_tolerates_duplicates__"

_log = logging.getLogger("quorate.app")


class MethodOptions(NamedTuple):
    """The kind and options that a decorator attaches to a method."""

    kind: Kind
    idempotent: bool = False
    timeout: float | None = None
    retention: float = RETENTION_SECONDS
    retry: Retry | None = None
    uses_thread: bool = False


class Decorator(Protocol):
    """The type of ``@call(...)`` with options."""

    @overload
    def __call__[**P, R](
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> Callable[P, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> Callable[P, Coroutine[Any, Any, R]]: ...


def _declare(function: Callable[..., Any], options: MethodOptions) -> Any:
    kind = options.kind
    if not inspect.isfunction(function):
        raise ConfigError(f"@{kind} decorates a method, not {function!r}: write it directly above `async def`")
    if kind != "stream" and not inspect.iscoroutinefunction(function):
        if inspect.isasyncgenfunction(function):
            raise ConfigError(f"{function.__qualname__} yields values: decorate it with @stream instead of @{kind}")
        function, options = _as_coroutine_function(function), options._replace(uses_thread=True)
    elif kind != "stream" and hasattr(function, "__wrapped__"):  # a decorator may return the coroutine unawaited
        function = _as_coroutine_function(function)
    elif kind == "stream" and not inspect.isasyncgenfunction(inspect.unwrap(function, stop=inspect.isasyncgenfunction)):
        raise ConfigError(f"{function.__qualname__} does not yield: a @stream is an `async def` with `yield`")
    setattr(function, _OPTIONS_ATTRIBUTE, options)
    return function


def _as_coroutine_function(function: Callable[..., Any]) -> Any:
    @functools.wraps(function)
    async def run(*arguments: Any, **named: Any) -> Any:
        return await call_function(function, *arguments, **named)

    return run


@overload
def call[**P, R](function: Callable[P, Coroutine[Any, Any, R]], /) -> Callable[P, Coroutine[Any, Any, R]]: ...
@overload
def call[**P, R](function: Callable[P, R], /) -> Callable[P, Coroutine[Any, Any, R]]: ...
@overload
def call(
    *,
    idempotent: bool = False,
    timeout: Duration | None = None,
    retention: Duration = RETENTION_SECONDS,
    retry: Retry | None = None,
) -> Decorator: ...
def call(
    function: Callable[..., Any] | None = None,
    /,
    *,
    idempotent: bool = False,
    timeout: Duration | None = None,
    retention: Duration = RETENTION_SECONDS,
    retry: Retry | None = None,
) -> Any:
    """Mark a method that other processes may call: ``@q.call`` or ``@q.call(idempotent=True)``.

    Calls of one key run one at a time.

    * ``function``: the method. A plain ``def`` runs in a thread.
    * ``idempotent``: the call is a transaction. Its state, reminders, messages and result are stored together or not at
      all. After an unknown outcome it is sent again, and still takes effect once.
    * ``timeout``: the time limit of the method, instead of the deadline of its caller.
    * ``retention``: how long the result of a call with an ``idempotency_key`` is kept.
    * ``retry``: what happens to a message for this method if the method fails; see :class:`Retry`.

    Raises ConfigError if the method yields, or has ``retry`` without ``idempotent`` or with ``on=``. Raises
    InvalidArgument for an invalid duration.
    """
    check_switch("idempotent", idempotent, ConfigError)
    if retry is not None and not isinstance(retry, Retry):
        raise ConfigError(f"invalid retry={retry!r}: write retry=q.Retry(attempts=10)")
    if retry is not None and not idempotent:
        raise ConfigError("retry= applies to messages, which only an idempotent method receives: add idempotent=True")
    if retry is not None and retry.on is not None:
        raise ConfigError(
            "Retry(on=) applies only to steps and tasks, because the sender retries a message or a run's call, and "
            "does not have the error's class: remove on=, and catch the other errors in the method"
        )
    limit = None if timeout is None else to_seconds(timeout, "timeout")
    options = MethodOptions("call", idempotent, limit, to_seconds(retention, "retention"), retry)
    return functools.partial(_declare, options=options) if function is None else _declare(function, options)


@overload
def read[**P, R](function: Callable[P, Coroutine[Any, Any, R]], /) -> Callable[P, Coroutine[Any, Any, R]]: ...
@overload
def read[**P, R](function: Callable[P, R], /) -> Callable[P, Coroutine[Any, Any, R]]: ...
def read(function: Callable[..., Any], /) -> Any:
    """Mark a method that changes nothing. Reads of one key may run at the same time, but never during a call.

    ``function`` is the method. A plain ``def`` runs in a thread. Raises ConfigError if the method yields.
    """
    return _declare(function, MethodOptions("read", True))


@overload
def cast[**P](function: Callable[P, Coroutine[Any, Any, None] | None], /) -> Callable[P, Coroutine[Any, Any, None]]: ...
@overload
def cast(*, timeout: Duration = CAST_SECONDS) -> Decorator: ...
def cast(function: Callable[..., Any] | None = None, /, *, timeout: Duration = CAST_SECONDS) -> Any:
    """Mark a method whose callers do not wait for it: awaiting it returns once the cast is sent.

    * ``function``: the method. A plain ``def`` runs in a thread.
    * ``timeout``: how long the method may run.

    A cast runs at most once. Its worker logs a failure, and the caller does not learn of it.

    Raises ConfigError if the method yields, and InvalidArgument for an invalid duration.
    """
    options = MethodOptions("cast", timeout=to_seconds(timeout, "timeout"))
    return functools.partial(_declare, options=options) if function is None else _declare(function, options)


def stream[**P, R](function: Callable[P, AsyncIterator[R]], /) -> Callable[P, AsyncIterator[R]]:
    """Mark a method whose values the caller reads one by one: ``async for price in Ticker.at("eur").prices()``.

    ``function`` is an ``async def`` with ``yield``. It waits for slow callers. Raises ConfigError for any other
    function.
    """
    marked: Callable[P, AsyncIterator[R]] = _declare(function, MethodOptions("stream"))
    return marked


def starts_run[**P, R](function: Callable[P, R], /, *, of_task: bool = False) -> Callable[P, R]:
    """Mark a method that starts a run. Its first parameter is the input."""
    setattr(function, _STARTS_RUN_ATTRIBUTE, "task" if of_task else "workflow")
    return function


def tolerates_duplicates[**P, R](function: Callable[P, R], /) -> Callable[P, R]:
    """Mark one of Quorate's own methods as safe to receive a message twice, even late; see ``delivery/inbox.py``."""
    setattr(function, _TOLERATES_DUPLICATES_ATTRIBUTE, True)
    return function


def without_parameters(function: Callable[..., Any], names: Container[str]) -> Any:
    """Return a wrapper of a function whose signature lacks the parameters in ``names``."""
    wrapper, signature = _as_coroutine_function(function), read_signature(function)
    wrapper.__signature__ = signature.replace(
        parameters=[parameter for parameter in signature.parameters.values() if parameter.name not in names]
    )
    return wrapper


def get_method_options(function: object) -> MethodOptions | None:
    """Return the options of a method; None if other processes cannot call it."""
    options: MethodOptions | None = getattr(function, _OPTIONS_ATTRIBUTE, None)
    return options


def types_of(shown: str, function: Callable[..., Any], codec: Codec, sent: int | None = None) -> FunctionTypes:
    """Return the types of a marked function, with its first ``sent`` parameters or all. Raises ConfigError."""
    options, parameters = get_method_options(function), list(read_signature(function).parameters.values())
    parameters = parameters[1:] if parameters and parameters[0].name == "self" else parameters
    is_stream = options is not None and options.kind == "stream"
    return FunctionTypes(shown, function, parameters[:sent], codec, is_stream=is_stream)


def _restoring_defaults(function: Callable[..., Any], types: FunctionTypes) -> Callable[..., Any]:
    """Return a wrapper of a function that puts back the defaults for which callers send None."""
    signature = read_signature(function)

    @functools.wraps(function)
    def run(*arguments: Any, **named: Any) -> Any:
        bound = signature.bind(*arguments, **named)
        types.restore_defaults(bound.arguments)
        return function(*bound.args, **bound.kwargs)

    return run


def _constraining(decode: Callable[[Any], Any], constrain: Constrain | None) -> Callable[[Any], Any]:
    """Return a function that decodes like ``decode``, and then enforces constraints. It raises DecodeError."""

    def decode_valid(data: Any) -> Any:
        try:
            return constrain(decode(data))  # type: ignore[misc]
        except Violation as error:
            raise msgspec.ValidationError(str(error)) from None

    return decode if constrain is None else decode_valid


class _GeneratedFields(msgspec.Struct):
    """The paths of the fields that default factories have filled. See ``values/generated.py``."""

    generated: list[str]


_split: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_POSITION: Final = re.compile(r" - at `\$(?:\[(\d+)\])?(.*)`$")


@final
class Method(BaseMethod):
    """A marked method, as both the caller and the worker use it.

    Callers send the first ``sent`` parameters, or all of them. The others receive resources. Pass ``types`` if
    they have been resolved already. ``strictness`` applies to the arguments.
    """

    retry: Retry | None

    def __init__(
        self, component: str, name: str, function: Callable[..., Any], codec: Codec, *, sent: int | None = None,
        types: FunctionTypes | None = None, strictness: Strictness = "whole",
    ) -> None:  # fmt: skip
        options = get_method_options(function)
        assert options is not None, "only marked functions are methods"
        self.component = component
        self._starts_run: Final = hasattr(function, _STARTS_RUN_ATTRIBUTE)
        self.name = "start" if self._starts_run else name  # middleware sees one way to start a run
        self.tolerates_duplicates = hasattr(function, _TOLERATES_DUPLICATES_ATTRIBUTE)
        self.kind, self.idempotent, self.timeout, self.retention, self.retry, self.uses_thread = options
        self.encode: Final = codec.encode
        self.codec: Final = codec
        self.is_read = self.kind == "read"
        self.is_cast = self.kind == "cast"
        self.is_stream = self.kind == "stream"
        self.is_exactly_once = self.kind == "call" and self.idempotent
        self.path = f"{component}.{name}"
        self.shown = f"{self.path}()"
        types = self._types = types or types_of(self.shown, function, codec, sent)
        self.declared_function: Final = function
        self.function = _restoring_defaults(function, types) if types.unsent_defaults else function
        self.parameters: Final = types.parameters
        self.keywords = types.keywords
        self._names = [parameter.name for parameter in self.parameters]
        self._defaults = {one.name: one.default for one in self.parameters if one.default is not NO_DEFAULT}
        result = self.result_type = types.result
        hints, checks = [parameter.annotation for parameter in self.parameters], Checks(codec)
        self._checks: Final = checks
        self._strictness: Final = strictness
        self._arguments_type: Final = types.arguments_type
        constrain = None if strictness == "old" else types.constrain
        self._decode_exact = _constraining(types.decode_arguments, constrain)
        try:
            fields: list[Any] = list(map(self._field, self.parameters, types.adapted, strict=False))
            decode = codec.decoder(msgspec.defstruct(f"{component}_{name}", fields, array_like=True, kw_only=True))
            self._decode_any_number: Final = _constraining(
                lambda data: msgspec.structs.astuple(decode(data)), constrain
            )
            decoder = codec.decoder_for(result)
            decode_result = decoder.decode_unchecked if strictness == "old" else decoder.decode
            self._decode_result = ignoring_removed_fields(decode_result, result)
            # The input of a task is a second level around its arguments.
            wrappers = 2 if getattr(function, _STARTS_RUN_ATTRIBUTE, None) == "task" else 1
            self._encode_arguments = checks.encoder(self._arguments_type, types.decode_arguments, strictness, wrappers)
            self.encode_result = checks.encoder(result, types.decode_result, "old" if strictness == "old" else "part")
        except (NameError, TypeError) as error:
            raise types.unusable(error) from error
        classes = [class_of(kind) for annotation in hints for kinds, _ in parts(annotation) for kind in kinds]
        self._has_records = any(map(is_record, classes))
        has_factories = any(one.factory for cls in classes if models.is_model(cls) for one in fields_of(cls))
        self.signature = signature_of(self.parameters, codec)
        """Sent with the arguments, so that another version of this method can detect the values that it would drop."""
        self.digests: Final = ArgumentDigests(
            codec,
            self.parameters,
            self._bind,
            self.decode_stored,
            has_records=self._has_records,
            has_factories=has_factories,
        )
        self._type_of_arguments: Callable[..., Any] | None = None
        self._has_warned = False

    @functools.cached_property
    def with_old_rules(self) -> Method:
        """A variant of this method for the runs of earlier formats, which may have passed what is refused now."""
        name = self.path.removeprefix(f"{self.component}.")
        method = Method(self.component, name, self.declared_function, self.codec, types=self._types, strictness="old")
        method.uses_thread = self.uses_thread
        if self._type_of_arguments is not None:
            method.mark_arguments(self._type_of_arguments)
        return method

    def with_concealed_results(self) -> Method:
        """Return a variant of this method that masks secrets and drops excluded fields in results, for display."""
        if not needs_concealing(self.result_type):
            return self
        method = Method(self.component, self.name, self.declared_function, self.codec, types=self._types)
        method._decode_result = lambda data: self._decode_result(conceal(data, self.result_type))
        return method

    def mark_arguments(self, type_of: Callable[..., Any]) -> None:
        """Check and flag the arguments with ``type_of(*arguments)`` as their type, instead of their annotations."""
        self._type_of_arguments = type_of
        encode_untyped, encoders = self._encode_arguments, dict[int, Callable[[Any], bytes]]()

        def encode(arguments: tuple[Any, ...]) -> bytes:
            annotation = type_of(*arguments)
            if any(type(argument) is msgspec.Raw for argument in arguments):
                return self._checks.mark_encoded(encode_untyped(arguments), annotation)
            if id(annotation) not in encoders:  # the declaration keeps the annotation alive
                decode = self.codec.decoder(annotation)
                encoders[id(annotation)] = self._checks.encoder(annotation, decode, self._strictness, 1)
            return encoders[id(annotation)](arguments)

        self._encode_arguments = encode

    def require_whole_results(self) -> None:
        """Refuse a result with fields that its annotation lacks, instead of hiding them."""
        self.encode_result = self._checks.encoder(self.result_type, self._types.decode_result, "whole")

    def check_types(self) -> None:
        """See :meth:`FunctionTypes.check`."""
        self._types.check()

    def _field(self, parameter: Field, type: Any) -> tuple[Any, ...]:
        if parameter.default is NO_DEFAULT:
            return parameter.name, type
        default = parameter.default
        return parameter.name, type, msgspec.field(default_factory=lambda: default)

    def _cannot_encode(self, error: Exception) -> InvalidArgument:
        if isinstance(error, Violation):
            return InvalidArgument(f"{self.shown}: {self._name_parameter(str(error))}")
        return InvalidArgument(f"{self.shown}: an argument cannot be encoded: {error}")

    def _too_long(self, size: int) -> LimitExceeded:
        return LimitExceeded(
            f"{self.shown}: arguments of {size} bytes are too long: at most {ARGUMENTS_BYTES_MAX} bytes fit; "
            "store the data elsewhere and pass a reference to it"
        )

    def _read_generated_paths(self, data: msgspec.Raw | bytes, arguments: tuple[Any, ...]) -> None:
        for raw in _split(data)[len(arguments) :][-1:]:
            with contextlib.suppress(msgspec.DecodeError):  # an argument of another version
                mark_generated(arguments, msgspec.msgpack.decode(raw, type=_GeneratedFields).generated)

    def encode_broadcast(self, value: Any) -> bytes:
        """Encode a value for this subscription. Raises one of ENCODING_ERRORS."""
        return self._encode_broadcast((value,))

    @functools.cached_property
    def _encode_broadcast(self) -> Callable[[Any], bytes]:
        """Each subscription selects the fields that it needs."""
        return self._checks.encoder(self._arguments_type, self._types.decode_arguments, "part", 1)

    def check_broadcast(self, data: msgspec.Raw) -> None:
        """Raise InvalidArgument if this subscription cannot read a value, and warn if it reads only a part."""
        arguments = self.decode_arguments(data)
        may_drop = self._has_records and not self._has_warned and self.encode(arguments) != bytes(data)
        if may_drop and (dropped := dropped_arguments(self._names, arguments, bytes(data))):
            self._has_warned = True
            _log.warning("%s drops %s: annotate it with a class that has them", self.shown, ", ".join(dropped[:10]))

    def decode_stored(self, data: bytes) -> tuple[Any, ...] | None:
        """Decode arguments for a comparison. Returns None if there are none, or today's types cannot read them."""
        method = self.with_old_rules if self._types.constrain else self
        with contextlib.suppress(InvalidArgument):
            return method.decode_arguments(data) if data else None
        with contextlib.suppress(InvalidArgument, msgspec.DecodeError):
            return method.decode_arguments(without_removed_fields(data, self._arguments_type))
        return None

    def unwrap(self, method: Method, data: bytes) -> tuple[Method, bytes]:
        """Return the method and the arguments by which a call from a run is compared.

        A run starts a child by passing the arguments of this method to ``follow``. Other calls are returned unchanged.
        """
        if self._starts_run and method.name == "follow":
            return self, msgspec.msgpack.decode(_split(data)[1], type=bytes)
        return method, data

    def _bind(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[Any, ...]:
        if len(arguments) > len(self._names):
            raise InvalidArgument(f"{self.shown} takes {len(self._names)} arguments, not {len(arguments)}")
        values = list(arguments)
        unused = dict(named)
        for name in self._names[len(arguments) :]:
            if name in unused:
                values.append(unused.pop(name))
            elif name in self._defaults:
                values.append(self._defaults[name])
            else:
                raise InvalidArgument(f"{self.shown}: the argument {name!r} is missing")
        if unused:
            names = ", ".join(self._names) or "none"
            raise InvalidArgument(
                f"{self.shown}: unexpected argument {next(iter(unused))!r}; the parameters are: {names}"
            )
        return tuple(values)

    def check_arguments(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> dict[str, Any]:
        """Return all arguments by name. Raises InvalidArgument or LimitExceeded if a receiver would refuse them."""
        values = self._bind(arguments, named)
        if unsent := self._types.unsent_defaults:
            pairs = zip(self._names, values, strict=True)
            values = tuple(None if name in unsent and is_equal(value, unsent[name]) else value for name, value in pairs)
        decoded = self.decode_arguments(self.encode_arguments(values, {}))
        values = decoded if self._types.constrain else values
        return dict(zip(self._names, values, strict=True))

    def restore_defaults(self, arguments: tuple[Any, ...]) -> tuple[Any, ...]:
        """Return decoded arguments as the declared function receives them; see ``values/defaults.py``."""
        by_name = dict(zip(self._names, arguments, strict=True))
        self._types.restore_defaults(by_name)
        return tuple(by_name.values())

    def receive_arguments(self, data: bytes, signature: bytes) -> tuple[Any, ...]:
        """Decode the arguments of a call or a message. Raises Unsupported if this version would drop a part of them."""
        if signature in (self.signature, b""):  # a stored message may have none
            return self.decode_arguments(data)
        places = places_of(signature, self.signature)
        try:
            arguments = self.decode_arguments(data if places is None else self._reorder(data, places))
        except InvalidArgument as error:
            if not isinstance(error.__cause__, UnknownArgument):
                raise
            dropped = [f"input.{error.__cause__.name}"]
        else:
            dropped = dropped_arguments(self._names, arguments, data, signature, places)
        if dropped:
            raise Unsupported(
                f"this worker's version of {self.shown} would drop {', '.join(dropped[:10])}: run the caller's "
                "version of the program on all workers, or pass only the default until then"
            )
        return arguments

    def _reorder(self, data: bytes, places: list[int | None]) -> bytes:
        """Return the arguments of another version in the order of this version's parameters."""
        items: dict[int | None, Any] = dict(zip(places, _split(data), strict=False))
        named = {name: items[place] for place, name in enumerate(self._names) if place in items}
        return self.encode(self._bind((), named))

    def decode_arguments(self, data: msgspec.Raw | bytes) -> tuple[Any, ...]:
        """Decode arguments into the annotated types. Raises InvalidArgument with the name of the wrong one."""
        try:
            arguments: tuple[Any, ...] = self._decode_exact(data)
            return arguments
        except msgspec.DecodeError:
            pass  # the caller has another version of the method, or an argument is wrong
        try:
            if self._starts_run and holds_arguments(cls := self.parameters[0].annotation):
                items = flags.items_of(bytes(data))
                data = flags.build_array([*(align(input, cls) for input in items[:1]), *items[1:]])
            arguments = tuple(self._decode_any_number(data))
        except UnknownArgument as error:
            raise InvalidArgument(f"{self.shown}: {error}") from error
        except msgspec.DecodeError as error:
            conceal_error(error, data)
            raise InvalidArgument(f"{self.shown}: {self._name_parameter(str(error))}") from None
        if self._starts_run:
            self._read_generated_paths(data, arguments)
        return arguments

    def start(self, component: Any, arguments: tuple[Any, ...]) -> Any:
        """Call the function. Returns its coroutine or its async generator."""
        if not self.keywords:
            return self.function(component, *arguments)
        first = len(arguments) - len(self.keywords)
        return self.function(component, *arguments[:first], **dict(zip(self.keywords, arguments[first:], strict=True)))

    def _name_parameter(self, text: str) -> str:
        """Replace the position in an error message of msgspec by the name of the parameter."""
        match = _POSITION.search(text)
        if match is None:
            return text
        position, rest = match[1], match[2].replace(".=", ".", 1)  # the keys in the input of a task have a prefix
        if position is None or int(position) >= len(self._names):
            return f"arguments{rest}: {text[: match.start()]}"
        problem, name = text[: match.start()], self._names[int(position)]
        annotated = self.parameters[int(position)].annotation
        if not rest and isinstance(annotated, type):
            problem = problem.replace("Expected `object`", f"Expected `{annotated.__name__}`")
        return f"{name}{rest}: {problem}"

    def _misfit(self, error: msgspec.DecodeError, data: msgspec.Raw | bytes) -> CallFailed:
        conceal_error(error, data)
        return CallFailed(
            f"{self.shown} returned something that does not fit its annotation here: {error}; correct the method "
            "or its annotation, or restart workers that run another version of the program",
            type="TypeError",
            text=str(error),
        )
