"""Reads the key, the arguments and the options of a request. Ambiguous input is refused."""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import re
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from types import MappingProxyType
from typing import Any, Final, NamedTuple, TypeAlias, final
from urllib.parse import parse_qsl, unquote_to_bytes

from fastapi import Request
from starlette.types import Scope

from quorate.app.http.events import RequestCounter
from quorate.app.http.operations import Operation
from quorate.app.http.problems import HttpProblem, invalid
from quorate.app.http.schemas import Schemas
from quorate.app.model.allow import HttpCall
from quorate.app.values.json import InvalidField, parse_json, read_arguments, read_value
from quorate.app.workflows.workflow import ID_BYTES_MAX
from quorate.errors import InvalidArgument
from quorate.values.annotations import fields_of, is_record

__all__ = ["IDEMPOTENCY_KEY", "WAIT_SECONDS_MAX", "BodyLimits", "ParsedRequest", "RequestParser", "is_text"]

Fields: TypeAlias = dict[str, list[str]]
"""The headers or the query of a request. A name may be repeated."""

DEPTH_MAX: Final = 64
"""The deepest nesting that JSON in a request may have."""
INLINE_BYTES_MAX: Final = 4096
"""A longer body or query is parsed in a thread, and not in the event loop."""
WAITING_BODIES_MAX: Final = 128
"""How many long requests may wait for the thread that parses them."""
WAIT_SECONDS_MAX: Final = 300
QUERY_FIELDS_MAX: Final = 1000
EXPONENT_MAX: Final = 1000
"""The largest exponent of a ``Decimal``. Rounding or printing 1e999999999 would block a worker."""
IDEMPOTENCY_KEY: Final = re.compile(r'^(?:"((?:[ !#-\[\]-~]|\\["\\]){1,255})"|([!#-~][ -~]{0,254}))$')
"""Matches the header's value: a quoted string as in RFC 8941, or printable ASCII that does not begin with a quote."""
_HEADERS: Final = {
    name.lower().encode(): name
    for name in (
        "Content-Encoding", "Content-Length", "Content-Type", "Idempotency-Key", "Last-Event-ID", "Origin",
        "Sec-Fetch-Site",
    )
}  # fmt: skip
_NOT_BRACKETS: Final = bytes(set(range(256)) - set(b"[]{}"))
_SCALAR_TYPES: Final = frozenset({str, int, bool, float, Decimal, type(None)})

_log = logging.getLogger("quorate.app")


class ParsedRequest(NamedTuple):
    """A valid request. ``wait`` is in seconds, and ``after`` is the number of the last event that the client has."""

    call: HttpCall
    request: Request
    idempotency_key: str | None
    wait: int
    after: int | None
    may_only_read: bool
    """True if this request opens a stream from a link or an image on another site, perhaps with the user's cookies.

    Such a request must not change anything.
    """


def is_text(annotation: Any, schemas: Schemas) -> bool:
    """Return whether values of this type are written in a URL as plain text. All other types are written as JSON."""
    types = schemas.json_types(schemas.of(annotation, "validation"))
    return "string" in types and types.isdisjoint(("object", "array"))


@final
class BodyLimits:
    """The limits on the request bodies of one router.

    Parsing takes time and memory for each value, up to a second for a megabyte of small values. So long bodies are
    parsed in a thread, one at a time, while the event loop serves other requests.
    """

    def __init__(self, size: int, timeout: float) -> None:
        self.size: Final = size
        self.values: Final = max(size // 16, 65_536)
        self._timeout = timeout
        self._thread = ThreadPoolExecutor(1, "quorate-http")
        self._waiting = RequestCounter(WAITING_BODIES_MAX, "large requests")

    async def read_in_turn(self, read: Callable[[bytes], dict[str, Any]], source: bytes) -> dict[str, Any]:
        """Run ``read`` in the thread. Raises HttpProblem if too many requests wait, or this one has waited too long."""
        deadline = time.monotonic() + self._timeout

        def take_turn() -> dict[str, Any]:
            if time.monotonic() > deadline:
                raise HttpProblem("Overloaded", "too many large requests are open: try again later")
            return read(source)

        with self._waiting.count_request():
            return await asyncio.get_running_loop().run_in_executor(self._thread, take_turn)


@final
class RequestParser:
    """Parses the requests for one operation."""

    def __init__(self, operation: Operation, schemas: Schemas, limits: BodyLimits) -> None:
        definition, parameters = operation.definition, operation.parameters
        self._operation = operation
        self._limits = limits
        self._key_name = operation.key_name
        self._is_text_by_parameter = {
            parameter.name: is_text(parameter.annotation, schemas) for parameter in parameters
        }
        self._is_key_text = is_text(definition.key_type, schemas)

    async def parse(self, request: Request) -> ParsedRequest:
        """Read a request. Raises HttpProblem."""
        operation, scope = self._operation, request.scope
        query = _parse_query(scope["query_string"]) if scope["query_string"] else {}
        headers: Fields = {}
        for header, text in scope["headers"]:
            if header in _HEADERS:
                headers.setdefault(_HEADERS[header], []).append(text.decode("latin-1"))
        key = self._key(scope, query) if self._key_name else None
        if is_safe := scope["method"] in ("GET", "HEAD"):
            read, source = self._arguments_from_query, scope["query_string"]
        else:
            read, source = self._arguments_from_body, await self._read_body(request, headers)
        arguments = read(source) if len(source) <= INLINE_BYTES_MAX else await self._limits.read_in_turn(read, source)
        call = HttpCall(operation.definition.name, key, operation.name, MappingProxyType(arguments))
        wait, after = 0, None
        if operation.action == "result":
            wait = _parse_number(query.get("wait", ()), "wait", WAIT_SECONDS_MAX) or 0
        elif operation.action == "output":  # a reconnecting browser repeats the old URL, so the header takes precedence
            last = headers.get("Last-Event-ID")
            after = _parse_number(last or query.get("after", ()), "Last-Event-ID" if last else "after", 2**53 - 1)
        is_link = is_safe and "cross-site" in headers.get("Sec-Fetch-Site", ()) and "Origin" not in headers
        may_only_read = is_link and operation.action in ("read", "stream")
        return ParsedRequest(call, request, self._idempotency_key(headers), wait, after, may_only_read)

    def _key(self, scope: Scope, query: Fields) -> Any:
        name, definition = self._key_name, self._operation.definition
        text, query_key = scope["path_params"][name], _single_value(query.get("key", ()), "key")
        raw_path = scope.get("raw_path") or b""
        # The server has decoded the path before routing, so an encoded slash has already split the key.
        is_garbled = b"%" in raw_path and (b"%2f" in raw_path.lower() or not _is_utf8(unquote_to_bytes(raw_path)))
        if is_garbled or not text.strip("."):
            raise invalid(name, "a path cannot carry this key: write - in its place, and pass it in UTF-8 as ?key=")
        if (text == "-") is (query_key is None):
            raise invalid(name, "give the key once: either in the path, or as ?key= with - in the path")
        key: Any = text if query_key is None else query_key
        try:
            if definition.key_type is not str:
                if len(key) > INLINE_BYTES_MAX:
                    raise invalid(name, f"the key has {len(key):,} characters: use a shorter one")
                value = _parse_url_value(key, self._is_key_text, name)
                key = read_value(value, definition.key_type, self._operation.codec, name=name)
                _check_numbers(key, name)
            size = len(definition.encode_key(key))
        except InvalidArgument as error:
            raise _problem_of_invalid_value(name, error) from None
        if name == "id" and not 0 < size <= ID_BYTES_MAX:
            raise invalid(name, f"invalid id of {size} bytes: use 1 to {ID_BYTES_MAX}")
        return key

    async def _read_body(self, request: Request, headers: Fields) -> bytes:
        # This prevents CSRF: a page on another site can send this content type only if the web app's CORS rules allow
        # it.
        types = headers.get("Content-Type", ())
        if len(types) != 1 or types[0].partition(";")[0].strip().lower() != "application/json":
            raise HttpProblem("NotJson", "send this header also if the request has no body")
        length = headers.get("Content-Length", [""])[0]
        size, chunks = int(length[:20]) if length.isdecimal() else 0, []
        if size <= self._limits.size:
            size = 0
            async for chunk in request.stream():
                if (size := size + len(chunk)) > self._limits.size:
                    break
                chunks.append(chunk)
        if size > self._limits.size:
            raise HttpProblem("TooLarge", f"a body may have at most {self._limits.size:,} bytes")
        request._body = b"".join(chunks)  # as request.body() does, so that authorize can read it again
        is_encoded = any(coding.lower() != "identity" for coding in headers.get("Content-Encoding", ()))
        # Middleware may have decompressed the body without removing the header. So accept any UTF-8 body.
        if is_encoded and not _is_utf8(request._body):
            raise HttpProblem("Compressed", "send the body without compression")
        return request._body

    def _arguments_from_body(self, body: bytes, /) -> dict[str, Any]:
        if len(body) > self._limits.values and _count_values(body) > self._limits.values:
            raise HttpProblem("TooLarge", f"a body may have at most {self._limits.values:,} values")
        if self._operation.takes_value:
            [name] = self._is_text_by_parameter
            return self._convert({name: _parse_json_field(body or b"null", name)})
        return self._convert(_parse_json_field(body, "") if body else {})

    def _arguments_from_query(self, text: bytes, /) -> dict[str, Any]:
        """Return the arguments in a query. Other parameters are ignored, because they may be meant for the web app."""
        query = _parse_query(text)
        texts = {
            name: value
            for name in self._is_text_by_parameter
            if (value := _single_value(query.get(name, ()), name)) is not None
        }
        return self._convert(
            {name: _parse_url_value(value, self._is_text_by_parameter[name], name) for name, value in texts.items()}
        )

    def _convert(self, values: Any) -> dict[str, Any]:
        try:
            arguments = dict(zip(self._is_text_by_parameter, read_arguments(self._operation, values), strict=True))
        except InvalidField as error:
            raise _problem_of_invalid_value(error.field, error) from None
        for name in values:
            _check_numbers(arguments[name], name)
        return arguments

    def _idempotency_key(self, headers: Fields) -> str | None:
        name, operation = "Idempotency-Key", self._operation
        if (text := _single_value(headers.get(name, ()), name)) is None:
            return None
        if not operation.takes_idempotency_key:
            if operation.action in ("call", "cast"):
                raise invalid(name, f"{operation.name} is not idempotent, so a repeated request would run it again")
            return None  # the other operations are safe to repeat without a key
        if (match := IDEMPOTENCY_KEY.fullmatch(text)) is None:
            raise invalid(name, f"invalid {name}: expected 1 to 255 printable ASCII characters")
        return match[2] or re.sub(r"\\(.)", r"\1", match[1])


def _parse_query(text: bytes) -> Fields:
    query: Fields = {}
    try:
        pairs = parse_qsl(text.decode(), True, errors="strict", max_num_fields=QUERY_FIELDS_MAX)
    except ValueError:
        raise invalid("", f"invalid query: expected at most {QUERY_FIELDS_MAX} parameters in UTF-8") from None
    for name, value in pairs:
        query.setdefault(name, []).append(value)
    return query


def _is_utf8(data: bytes) -> bool:
    return data.decode(errors="ignore").encode() == data


def _single_value(texts: Sequence[str], name: str) -> str | None:
    if len(texts) > 1:
        raise invalid(name, f"{name} is given {len(texts)} times: give it once")
    return texts[0] if texts else None


def _parse_number(texts: Sequence[str], name: str, highest: int) -> int | None:
    text = _single_value(texts, name)
    if text is not None and not (re.fullmatch(r"[0-9]{1,16}", text) and int(text) <= highest):
        raise invalid(name, f"invalid {name}: expected a whole number from 0 to {highest}")
    return None if text is None else int(text)


def _parse_url_value(text: str, is_text: bool, field: str) -> Any:
    return text if is_text else _parse_json_field(text.encode(), field)


def _parse_json_field(text: bytes, field: str) -> Any:
    if b"\0" in text:  # the parser would read it as UTF-16, for which _depth() is wrong
        raise invalid(field, "invalid JSON: expected UTF-8")
    if len(text) > DEPTH_MAX and text.count(b"[") + text.count(b"{") > DEPTH_MAX and _depth(text) > DEPTH_MAX:
        raise invalid(field, f"the JSON is nested too deeply: at most {DEPTH_MAX} levels are allowed")
    try:
        value = parse_json(text)
    except InvalidArgument as error:
        raise invalid(field, str(error)) from None
    if (b"$" in text or b"\\u" in text) and any(type(part) is dict and "$msgpack" in part for part in _parts(value)):
        # The data inside a $msgpack tag would bypass the limit on nesting depth.
        raise invalid(field, "$msgpack is only for the command line: write the value as JSON")
    return value


def _problem_of_invalid_value(field: str, error: BaseException) -> HttpProblem:
    """Return the HTTP error for an invalid value. If a validator has a bug, log its error, and do not show it."""
    link: BaseException | None = error
    while link is not None:
        # A ValueError caused by another kind of exception is the codec's wrapper for a bug in a validator.
        if type(link) is ValueError and not isinstance(link.__cause__, ValueError | None):
            _log.warning("a validator or converter has failed in an HTTP request", exc_info=link.__cause__)
            return invalid(field, f"{field}: the value is invalid")
        link = link.__context__
    return invalid(field, str(error))


def _check_numbers(argument: Any, field: str) -> None:
    """Refuse NaN, infinities and huge exponents. This checks decoded values, because they may come from strings too."""
    for part in _parts(argument):
        if isinstance(part, float) and not math.isfinite(part):
            raise invalid(field, f"{field}: {part} is not allowed: expected a finite number")
        if isinstance(part, Decimal) and not (part.is_finite() and abs(part.adjusted()) <= EXPONENT_MAX):
            raise invalid(field, f"{field}: expected a finite number with an exponent of at most {EXPONENT_MAX}")


def _parts(value: Any) -> list[Any]:
    """Return a value and all that it contains."""
    parts = [value]
    for part in parts:
        if type(part) in _SCALAR_TYPES:
            continue
        if isinstance(part, dict):
            parts += [*part, *part.values()]
        elif isinstance(part, (list, tuple, set, frozenset, deque)):
            parts += part
        elif hasattr(part, "__pydantic_extra__"):  # a model
            parts += [*vars(part).values(), *(part.__pydantic_extra__ or {}).values()]
        elif is_record(type(part)):
            parts += [getattr(part, field.name, None) for field in fields_of(type(part))]
    return parts


def _outside_strings(text: bytes) -> bytes:
    return b"".join(text.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"')[::2])


def _depth(text: bytes) -> int:
    """Return how deeply JSON is nested, without parsing it."""
    brackets = _outside_strings(text).translate(None, _NOT_BRACKETS)
    return max(itertools.accumulate(1 if bracket in b"[{" else -1 for bracket in brackets), default=0)


def _count_values(text: bytes) -> int:
    """Return about how many values JSON has, without parsing it."""
    return sum(map(_outside_strings(text).count, b",[{"))
