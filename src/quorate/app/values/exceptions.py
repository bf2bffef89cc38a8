"""Sends exceptions of user code to the caller. ``@app.error`` classes are kept, and others become ``CallFailed``."""

from __future__ import annotations

import annotationlib
import contextlib
import enum
import functools
import inspect
import itertools
import logging
import math
import signal
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import date, datetime, timedelta
from datetime import time as time_of_day
from decimal import Decimal
from types import SimpleNamespace
from typing import Any, Final, final, get_type_hints
from uuid import UUID

import msgspec

from quorate._nesting import check_depth
from quorate.app.common.transient import is_transient
from quorate.app.core.records.failures import ENCODING_ERRORS, CallPrevented, FailedInOutage, failure_class
from quorate.app.values.checks import DECODING_ERRORS
from quorate.app.values.codec import Codec
from quorate.app.values.hidden import conceal, has_hidden_parts, mark
from quorate.client.reporting.exits import hide_locals_in_record
from quorate.client.reporting.frames import free_locals, members_of
from quorate.errors import (
    AccessDenied,
    CallFailed,
    ConfigError,
    LimitExceeded,
    NeverSupported,
    NoRoom,
    Overloaded,
    QuorateError,
    RequestTimeout,
    Unsupported,
)
from quorate.limits import VALUE_BYTES_MAX
from quorate.values import models
from quorate.values.fidelity import SCALARS, contents, is_equal

__all__ = [
    "Exceptions",
    "PreventedInChild",
    "free_locals",
    "is_from_stop_signal",
    "is_outage_or_refusal",
    "log_traceback",
    "members_of",
]

DECLARED_BYTES_MAX: Final = VALUE_BYTES_MAX // 4
"""The size limit of an encoded ``@app.error`` exception.

It is a quarter of the limit for values, because one reply may hold an exception and its message, and both again for a
nested call.
"""
LOGGED_CHARACTERS_MAX: Final = 20_000
"""The limit for an exception's text in the log. Writing megabytes would block the worker."""
TRACEBACKS_PER_SECOND: Final = 10
"""How many tracebacks are logged per second for each exception class. Further errors are logged as one line.

Formatting a traceback takes as long as serving ten calls.
"""
_HINTABLE_CLASSES: Final = (date, datetime, time_of_day, timedelta, Decimal, UUID, tuple, set, frozenset, bytearray)
"""The classes, besides enums and secrets, that a caller accepts in a type hint; see ``_find_type_hints``."""
_FALLBACK_TEXT: Final = "(its __str__ raised too)"

_decode_declared: Final = msgspec.msgpack.Decoder(tuple[list[str], list[msgspec.Raw], dict[str, msgspec.Raw]]).decode
_log = logging.getLogger("quorate.app")
_log.addFilter(hide_locals_in_record)  # for all modules that use this logger


def is_from_stop_signal(error: BaseException) -> bool:
    """Return whether an error says that SIGTERM or Ctrl-C has ended a process, as a ``CalledProcessError`` may.

    systemd and terminals send these signals to all processes of a worker, also to those that its steps have started.
    """
    return getattr(error, "returncode", None) in (
        -signal.SIGTERM,
        -signal.SIGINT,
        128 + signal.SIGTERM,
        128 + signal.SIGINT,
    )


class PreventedInChild(Exception):
    """Stands for an error of a child process for which :func:`is_outage_or_refusal` was true there."""


def is_outage_or_refusal(error: BaseException) -> bool:
    """Return whether an error comes from an outage or a refusal by Quorate, as opposed to a failure of user code.

    The answer depends on where the error was raised, because user code may also raise Quorate's error classes, or
    define classes with the same names. A request that can never succeed is a failure of the code that makes it.
    """
    if isinstance(error, CallFailed):  # raised by a nested call
        return isinstance(error, CallPrevented)
    if isinstance(error, PreventedInChild):
        return True
    if members := members_of(error):
        return all(map(is_outage_or_refusal, members))
    if not (is_transient(error) or isinstance(error, (AccessDenied, Unsupported, LimitExceeded))):
        return False
    if isinstance(error, NeverSupported):
        return False
    # An error from a store is an outage even if the store is a custom one, whose traceback ends in user code.
    if isinstance(error, QuorateError) and error._is_from_store:
        return True
    modules = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)]
    inside_out = [name for name in reversed(modules) if not name.startswith(("asyncio.", "concurrent."))]
    own_modules = list(itertools.takewhile(lambda name: name.startswith("quorate."), inside_out))
    if not own_modules or (origin := own_modules[0]).startswith("quorate.testing."):
        return False
    # A nested call that is too slow or too large would fail again on a retry, so it counts as a failure of user code.
    if origin.startswith("quorate.app."):
        return isinstance(error, Overloaded) or not isinstance(error, (RequestTimeout, LimitExceeded))
    if isinstance(error, AccessDenied):  # the app's own requests wait for an operator, but not those of a client
        return any(name.startswith("quorate.app.") for name in own_modules)
    return isinstance(error, NoRoom) or not isinstance(error, LimitExceeded)


@final
class Exceptions:
    """The exception classes that an app has declared with ``@app.error``."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._outage_logged_at = -math.inf
        self._current_second = 0
        self._traceback_counts: Counter[str] = Counter()
        self._classes: dict[str, type[Exception]] = {}
        self._warned_attributes: set[tuple[type, str]] = set()
        self.types_of: Final[Callable[..., dict[str, Any]]] = functools.cache(_attribute_types)
        """Returns the annotated types of an exception class's attributes, by name."""
        self.statuses: Final[dict[type, int]] = {}
        """The HTTP status of each declared class."""

    def declare(self, cls: type[Exception], status: int | None = None) -> None:
        """Add a class. Raises ConfigError."""
        if not (isinstance(cls, type) and issubclass(cls, Exception)) or issubclass(cls, QuorateError):
            raise ConfigError(
                f"@app.error cannot declare {cls!r}: expected a subclass of Exception, not of QuorateError"
            )
        if status is not None and not (isinstance(status, int) and 400 <= status <= 599):
            raise ConfigError(f"{cls.__name__} has an invalid status={status!r}: expected a number from 400 to 599")
        if self._classes.setdefault(cls.__name__, cls) is not cls:
            raise ConfigError(f"the app has an error {cls.__name__} already: rename one of them")
        inherited = (self.statuses[base] for base in cls.__mro__ if base in self.statuses)
        self.statuses[cls] = int(status or next(inherited, 409))

    def declared_class(self, error: BaseException) -> type | None:
        """Return the first class in an exception's MRO that is declared with ``@app.error``, or None."""
        return next((cls for cls in type(error).__mro__ if cls in self.statuses), None)

    @staticmethod
    def attributes_of(error: BaseException) -> dict[str, Any]:
        """Return the attributes of an exception, including its slots."""
        members = [member for cls in type(error).__mro__ for member in vars(cls).values()]
        slots = [member.__name__ for member in members if _is_slot_to_send(member, error)]
        return {name: getattr(error, name) for name in (*slots, *vars(error)) if hasattr(error, name)}

    def capture(self, error: BaseException, where: str, *, has_caller: bool = False) -> CallFailed:
        """Call :meth:`wrap` and :meth:`warn` for an exception of user code, and free the variables that it holds."""
        failure = self.wrap(error, where)
        self.warn(failure, error, has_caller=has_caller)
        free_locals(error)
        return failure

    def wrap(self, error: BaseException, where: str) -> CallFailed:
        """Return the ``CallFailed`` for an exception. Raises a KeyboardInterrupt again if Ctrl-C may have caused it."""
        if isinstance(error, KeyboardInterrupt) and _can_be_ctrl_c():
            raise error
        name = "CallFailed" if isinstance(error, (CallPrevented, FailedInOutage)) else type(error).__name__
        text = self.text_of(error)
        is_outage = isinstance(error, FailedInOutage) or is_transient(error)
        cls = failure_class(is_outage=is_outage, is_prevented=is_outage_or_refusal(error))
        failure = cls(f"{where} raised {name}: {text}", type=name, text=text)
        # The error comes from a nested call. Pass on its encoded exception, whose class an outer caller may know.
        if isinstance(error, CallFailed):
            failure.__cause__, failure._declared = error.original, error._declared
        else:
            failure._declared = self.encode(error)
        return failure

    def warn(self, failure: CallFailed, error: BaseException, *, has_caller: bool) -> None:
        """Log a wrapped exception, unless it is declared with ``@app.error`` and a caller receives it."""
        log_text = _shortened(str(failure))
        # Log an outage at most once a second, because it makes every call fail in the same way.
        if isinstance(failure, FailedInOutage):
            if time.monotonic() >= self._outage_logged_at + 1.0:
                self._outage_logged_at = time.monotonic()
                _log.warning("%s", log_text)
        elif not failure._declared and self._may_log_traceback(failure.type):
            log_traceback(logging.WARNING, error, "%s", log_text)
        elif not (failure._declared and has_caller):
            _log.warning("%s", log_text)

    def _may_log_traceback(self, name: str) -> bool:
        if (second := int(time.monotonic())) != self._current_second:
            self._current_second = second
            self._traceback_counts.clear()
        self._traceback_counts[name] += 1
        return self._traceback_counts[name] <= TRACEBACKS_PER_SECOND

    def text_of(self, error: BaseException) -> str:
        """Return the text of an exception, even if its ``__str__`` raises.

        Python's default text contains the ``repr()`` of each argument, so secrets and excluded fields are removed from
        the arguments first.
        """
        if (failure := self._original_failure(error)) is not None and failure.original.text:
            # The error was rebuilt from a reply, so use the text from the worker that raised it. In this process, a
            # secret in the error's arguments may have been decoded as a plain string, which would not be masked.
            return failure.original.text
        if type(error).__str__ is BaseException.__str__ and not SCALARS.issuperset(map(type, error.args)):
            error = Exception(*(self._concealed_argument(error, argument) for argument in error.args))
        return _text_of(error)

    def _concealed_argument(self, error: BaseException, argument: Any) -> Any:
        with contextlib.suppress(*ENCODING_ERRORS, *DECODING_ERRORS):
            types = self.types_of(type(error)) if self.is_declared(error) else {}
            names = [name for name, value in self.attributes_of(error).items() if value is argument]
            annotation = next((types[name.lstrip("_")] for name in names if name.lstrip("_") in types), Any)
            data = mark(self._codec.encode(argument), annotation, argument)
            if (shown := conceal(data)) != data:
                return self._codec.decode(shown)
        return argument

    def _original_failure(self, error: BaseException) -> CallFailed | None:
        """Return the ``CallFailed`` from which :meth:`restore` built ``error``, or None if there is none.

        Also returns None if ``error`` has been modified since it was built.
        """
        cause = error.__cause__ if isinstance(error.__cause__, CallFailed) else error.__context__
        if isinstance(cause, CallFailed) and (copy := self.restore(cause)) is not None:
            with contextlib.suppress(*ENCODING_ERRORS):
                error_digest, copy_digest = (
                    self._codec.digest((exception.args, self.attributes_of(exception))) for exception in (error, copy)
                )
                return cause if (error_digest, type(error).__name__) == (copy_digest, type(copy).__name__) else None
        return None

    def shown_attributes(self, error: BaseException) -> Iterator[tuple[str, Any, Any]]:
        """Yield the name, the value and the type of each attribute of a declared exception that a client may see.

        Each value is decoded as its annotated type, which drops the extra fields of a subclass. Raises one of
        ENCODING_ERRORS.
        """
        failure, types = self._original_failure(error), self.types_of(self.declared_class(error))
        received_attributes = {} if failure is None else _decode_declared(failure._declared)[2]
        for name, value in self.attributes_of(error).items():
            if name.startswith("_"):
                continue
            annotation = types.get(name, Any)
            data = (
                received_attributes[name]
                if name in received_attributes
                else mark(self._codec.encode(_escape_surrogates(value)), annotation, value)
            )
            try:
                shown = self._codec.decode(conceal(data, annotation), annotation)
            except DECODING_ERRORS:  # the attribute has another type than the constructor's parameter of that name
                shown, annotation = self._codec.decode(conceal(data)), Any
            # Skip an untyped value that contains a dict. The dict may have been a model or a dataclass, and could
            # expose that class's excluded fields.
            if not (annotation is Any and _contains_dict(shown)):
                yield name, shown, annotation

    def is_declared(self, error: BaseException) -> bool:
        """Return whether the class of an exception, or one of its bases, is declared."""
        return any(self._classes.get(cls.__name__) is cls for cls in type(error).__mro__)

    def encode(self, error: BaseException) -> bytes:
        """Encode an ``@app.error`` exception, escaping lone surrogates. Return empty bytes for any other exception."""
        names = [cls.__name__ for cls in type(error).__mro__ if self._classes.get(cls.__name__) is cls]
        if not names:
            return b""
        if (failure := self._original_failure(error)) is not None:
            # The error was rebuilt from a reply, so reuse the received bytes. They mark which untyped values are
            # secret, and encoding the decoded values again would lose those flags.
            return failure._declared
        args = tuple(map(_escape_surrogates, error.args))
        attributes = {name: _escape_surrogates(value) for name, value in self.attributes_of(error).items()}
        try:
            hints = self._find_type_hints(self._classes[names[0]], args, attributes)
            parts = [*names, *hints], args, {name: self._marked(value) for name, value in attributes.items()}
            data = check_depth(self._codec.encode(parts), wrappers=2)
        except ENCODING_ERRORS as problem:
            _warn_arrives_as_call_failed(names[0], f"cannot be encoded: {problem}")
            return b""
        if len(data) > DECLARED_BYTES_MAX:
            _warn_arrives_as_call_failed(names[0], f"take {len(data):,} bytes: at most {DECLARED_BYTES_MAX:,} fit")
            return b""
        return data

    def _marked(self, value: Any) -> Any:
        """Flag the hidden parts of an attribute, which a caller may decode as plain data."""
        return msgspec.Raw(mark(self._codec.encode(value), Any, value)) if has_hidden_parts(value) else value

    def _find_type_hints(
        self, cls: type[Exception], args: tuple[Any, ...], attributes: dict[str, Any]
    ) -> Iterator[str]:
        """Yield hints that tell the caller which type to use when it decodes an attribute or an argument.

        An attribute needs a hint if decoding it with its own annotation does not reproduce its value. A hint has the
        form ``name=source``. ``name`` is the attribute's name, or the argument's index in ``args``.

        ``source`` says where to find the type. It is the name of another annotated attribute or constructor parameter,
        or ``module:class``, or empty for plain data. Hints are appended to the encoded list of the exception's class
        names.
        """
        types = self.types_of(cls)
        for name, value in (*attributes.items(), *((str(number), value) for number, value in enumerate(args))):
            if type(value) in SCALARS and name in attributes and types.get(name, Any) in (Any, type(value)):
                continue
            data, own_class = self._codec.encode(value), f"{type(value).__module__}:{type(value).__qualname__}"
            for source in dict.fromkeys((name, "", *types, own_class)):
                with contextlib.suppress(*DECODING_ERRORS):
                    copy = self._codec.decode(data, _type_of(source, types))
                    if type(copy) is type(value) and is_equal(value, copy) and _has_same_classes(value, copy):
                        if source != name or name not in attributes:
                            yield f"{name}={source}"
                        break
            else:
                if name in attributes and (cls, name) not in self._warned_attributes:
                    self._warned_attributes.add((cls, name))
                    advice = _advice_for(cls, name)
                    _log.warning("the attribute %s of %s arrives as plain data: %s", name, cls.__name__, advice)

    def restore(self, failure: CallFailed) -> Exception | None:
        """Rebuild the ``@app.error`` exception in ``failure`` without its constructor. Returns None if it cannot."""
        if not failure._declared:
            return None
        names, args, attributes = _decode_declared(failure._declared)
        cls = next((self._classes[name] for name in names if name in self._classes), None)
        if cls is None:
            return None
        try:
            error = self._build_exception(
                cls, args, attributes, dict(name.split("=", 1) for name in names if "=" in name)
            )
            # The class's __str__ may fail here because an attribute arrived as plain data. Then use the original text.
            if _text_of(error) == _FALLBACK_TEXT != failure.original.text:
                _replace_text(error, failure.original.text)
        except Exception as problem:  # this error must not hide the failure of the call
            _warn_arrives_as_call_failed(cls.__name__, f"cannot be restored: {problem}")
            return None
        object.__setattr__(error, "__cause__", failure)
        # Set the context too, because the traceback from a child process may replace __cause__ later.
        object.__setattr__(error, "__context__", failure)
        return error

    def _build_exception(
        self, cls: type[Exception], args: list[msgspec.Raw], attributes: dict[str, msgspec.Raw], hints: dict[str, str]
    ) -> Exception:
        base: Any = cls
        while inspect.isfunction(base.__new__):  # a __new__ written in Python may need arguments
            base = base.__base__
        error: Exception = base.__new__(cls)
        types = self.types_of(cls)
        values: dict[str, Any] = {}

        def decode(name: str, data: msgspec.Raw) -> Any:
            try:
                return self._codec.decode(data, _type_of(hints.get(name, name), types))
            except DECODING_ERRORS:  # the attribute has another type than the constructor's parameter of that name
                return self._codec.decode(data)

        for name, data in attributes.items():
            object.__setattr__(error, name, values.setdefault(name, decode(name, data)))
        # An argument without a type hint would be decoded as plain data, which could change str(error). So if it has
        # the same bytes as an attribute, use that attribute's decoded value.
        by_bytes = {bytes(attributes[name]): value for name, value in values.items()}
        arguments = [
            by_bytes[bytes(data)] if str(number) not in hints and bytes(data) in by_bytes else decode(str(number), data)
            for number, data in enumerate(args)
        ]
        object.__setattr__(error, "args", tuple(arguments))
        return error


def _contains_dict(value: Any) -> bool:
    return any(isinstance(part, dict) for part in contents(value, into_records=False))


def _replace_text(error: Exception, text: str) -> None:
    """Make ``str(error)`` return ``text``, by changing the error's class to a new subclass of the same name."""
    cls = type(error)
    namespace = {"__str__": lambda _: text, "__slots__": (), "__module__": cls.__module__}
    object.__setattr__(error, "__class__", type(cls.__name__, (cls,), namespace))


def _warn_arrives_as_call_failed(name: str, problem: str) -> None:
    _log.warning("%s arrives as CallFailed, because its attributes %s", name, problem)


def _is_slot_to_send(member: Any, error: BaseException) -> bool:
    """Return whether a class member is a slot whose value must be sent with the exception.

    Each member of ``__slots__`` is sent. A built-in slot, such as ``OSError.errno``, is sent unless it is None.
    """
    if not inspect.ismemberdescriptor(member) or member.__name__.startswith("__"):
        return False
    return member.__objclass__.__module__ != "builtins" or getattr(error, member.__name__, None) is not None


def _type_of(source: str, types: dict[str, Any]) -> Any:
    """Return the type that ``source`` names: an annotated name in ``types``, or ``module:class``.

    For ``module:class``, nothing is imported, and the class must be an enum, a secret or one of ``_HINTABLE_CLASSES``.
    If no type is found, return ``Any``.
    """
    module, colon, path = source.partition(":")
    if not colon:
        return types.get(source, Any)
    cls: Any = functools.reduce(
        lambda outer, name: getattr(outer, name, None), path.split("."), sys.modules.get(module)
    )
    is_known = (
        isinstance(cls, enum.EnumMeta) or models.is_secret(cls) or any(cls is known for known in _HINTABLE_CLASSES)
    )
    return cls if is_known else Any


def _has_same_classes(value: Any, copy: Any) -> bool:
    """Return whether two values contain the same classes. ``==`` cannot tell an ``IntEnum`` member from an int."""
    value_classes, copy_classes = (Counter(map(type, contents(side, into_records=False))) for side in (value, copy))
    return value_classes == copy_classes


def _annotations(cls: type[Exception]) -> Iterator[tuple[str, Any]]:
    """Yield the annotations of a class's properties, of its constructors' parameters and of the class itself.

    Each item is ``(name, type)``, or ``(name, error)`` if the annotation cannot be resolved. A later item overrides an
    earlier one with the same name.
    """
    for name in dir(cls):  # reading __annotations__ evaluates the annotations, which may fail
        if name != "__annotations__" and isinstance(member := getattr(cls, name, None), property):
            yield from ((name, hint) for part, hint in _resolved_annotations(member.fget) if part == "return")
    bases = cls.__mro__[::-1]
    for annotated in (*(vars(base).get("__init__") for base in bases), *bases):
        yield from _resolved_annotations(annotated)


def _resolved_annotations(annotated: Any) -> Iterator[tuple[str, Any]]:
    """Resolve annotations one by one, so that a name that exists only for type checkers does not break the others."""
    if isinstance(annotated, type):
        names = dict(vars(annotated)) | getattr(sys.modules.get(annotated.__module__), "__dict__", {})
    elif inspect.isfunction(annotated):
        names = getattr(inspect.unwrap(annotated), "__globals__", {})
    else:
        return
    hints = annotationlib.get_annotations(annotated, format=annotationlib.Format.FORWARDREF)
    for name, hint in hints.items():
        try:
            yield name, get_type_hints(SimpleNamespace(__annotations__={name: hint}), names)[name]
        except (NameError, TypeError, AttributeError) as error:
            yield name, error


def _attribute_types(cls: type[Exception]) -> dict[str, Any]:
    """Return the types of an exception's attributes, leaving out annotations that cannot be resolved."""
    return {name: hint for name, hint in _annotations(cls) if not isinstance(hint, Exception)}


def _advice_for(cls: type[Exception], attribute: str) -> str:
    """Return advice for a warning: how to make an attribute arrive with its type, and not as plain data."""
    hints = dict(_annotations(cls))
    hint = hints.get(attribute, hints.get(attribute.lstrip("_"), Any))
    if isinstance(hint, Exception):
        return (
            f"its annotation cannot be resolved ({hint}); import that name at the top level of the module, and not "
            "only under TYPE_CHECKING"
        )
    return "annotate it" if hint is Any else "its value is not read back as it is, so correct it or its annotation"


def _can_be_ctrl_c() -> bool:
    return (
        threading.current_thread() is threading.main_thread()
        and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    )


def log_traceback(
    level: int, error: BaseException | None, template: str, *arguments: str, extra: dict[str, str] | None = None
) -> None:
    """Log a message with the traceback of ``error``, whose texts are shortened if they are very long."""
    if not _log.isEnabledFor(level):
        return
    pieces = [] if error is None else traceback.format_exception(error)
    if max(map(len, pieces), default=0) <= LOGGED_CHARACTERS_MAX:
        _log.log(level, template, *arguments, exc_info=error, extra=extra)
    else:  # with `exc_info`, the handler would write the whole text of the error and of its causes
        text = "\n".join(_shortened(piece.rstrip("\n")) for piece in pieces)
        _log.log(level, template + "\n%s", *arguments, text, extra=extra)


def _shortened(text: str) -> str:
    excess = len(text) - LOGGED_CHARACTERS_MAX
    return text if excess <= 0 else f"{text[:LOGGED_CHARACTERS_MAX]}... ({excess:,} more characters)"


def _text_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return _FALLBACK_TEXT


def _escape_surrogates(value: Any) -> Any:
    return value.encode(errors="backslashreplace").decode() if type(value) is str else value
