"""Describes a route in OpenAPI 3.1. Pure."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any, Final

from quorate.app.http.operations import Operation, RunStatus
from quorate.app.http.parsing import IDEMPOTENCY_KEY, WAIT_SECONDS_MAX, is_text
from quorate.app.http.problems import MEDIA_TYPE, TYPES
from quorate.app.http.schemas import Schema, Schemas
from quorate.app.workflows.outputs import Retried
from quorate.errors import ConfigError
from quorate.values.annotations import NO_DEFAULT

__all__ = ["describe_route"]

_JSON: Final = "application/json"
_TEXT: Final = {"type": "string"}
_COMMON_PROBLEMS: Final = ("Forbidden", "InvalidArgument", "Overloaded", "Failed", "NotHappened", "Indeterminate")
_BODY_PROBLEMS: Final = ("TooLarge", "NotJson", "Compressed")
_RUN_PROBLEMS: Final = {
    "start": ("AnotherInput",),
    "status": ("NoSuchRun",),
    "result": ("NoSuchRun", "Canceled", "WaitTimeout"),
    "cancel": ("NoSuchRun",),
    "resume": ("NoSuchRun", "RunEnded", "NotResumable"),
    "signal": ("NoSuchRun", "RunEnded"),
    "output": ("NoSuchRun", "Compacted"),
}
_WEB_APP_ERROR: Final = {"type": "object", "properties": {"detail": {}}}


def describe_route(operation: Operation, verb: str, schemas: Schemas) -> dict[str, Any]:
    """Return the options of ``add_api_route`` that document a route. Raises ConfigError."""
    component, successes = operation.definition.name, _successes(operation, schemas)
    extra: Schema = {"parameters": list(_parameters(operation, verb, schemas))}
    if verb != "GET":  # require a body even without arguments, so that generated clients send Content-Type
        extra["requestBody"] = {"required": True, "content": {_JSON: {"schema": _body(operation, schemas)}}}
    others = {
        "description": "An error of the web app, such as a missing login",
        "model": schemas.type_with_definitions(_WEB_APP_ERROR),
    }
    return {
        "name": f"{component}.{operation.name}",
        "summary": operation.name,
        "description": operation.description or f"Call `{component}.{operation.name}`.",
        "tags": [component],
        "status_code": min(successes),
        "responses": {**successes, **_failures(operation, verb, schemas), "default": others},
        "openapi_extra": extra,
    }


def _parameters(operation: Operation, verb: str, schemas: Schemas) -> Iterator[Schema]:
    def parameter(place: str, name: str, schema: Schema, description: str = "", required: bool = False) -> Schema:
        return {"in": place, "name": name, "schema": schema, "description": description or None, "required": required}

    if operation.key_name:
        key = _url_schema(operation.definition.key_type, schemas)
        yield parameter("path", operation.key_name, key, "Write `-` here to pass it as `?key=` instead.", True)
        yield parameter("query", "key", key, "Only for one that is empty, is `-`, has a slash or has only dots.")
    for field in operation.parameters if verb == "GET" else ():
        yield parameter(
            "query", field.name, _url_schema(field.annotation, schemas), required=field.default is NO_DEFAULT
        )
    if operation.takes_idempotency_key:
        description = "A repeated request with the same key takes effect once, and gets the first result."
        yield parameter("header", "Idempotency-Key", {**_TEXT, "pattern": IDEMPOTENCY_KEY.pattern}, description)
    number = {"type": "integer", "minimum": 0}
    if operation.action == "result":
        yield parameter("query", "wait", {**number, "maximum": WAIT_SECONDS_MAX}, "Seconds to wait for the end.")
    if operation.action == "output":
        yield parameter("header", "Last-Event-ID", number, "The id of the last event that the client has.")
        yield parameter("query", "after", number, "The same, if the header is missing.")


def _url_schema(annotation: Any, schemas: Schemas) -> Schema:
    schema = schemas.of(annotation, "validation")
    if not schemas.json_types(schema).isdisjoint(("object", "array")):
        return {**_TEXT, "contentMediaType": _JSON, "contentSchema": schema}
    if is_text(annotation, schemas) and "anyOf" in schema:  # a URL has no way to write null as text
        return {"anyOf": [option for option in schema["anyOf"] if option.get("type") != "null"]}
    return schema


def _body(operation: Operation, schemas: Schemas) -> Schema:
    properties = {field.name: schemas.of(field.annotation, "validation") for field in operation.parameters}
    if operation.takes_value:
        return next(iter(properties.values()))
    required = [field.name for field in operation.parameters if field.default is NO_DEFAULT]
    return {"type": "object", "properties": properties, "required": required, "additionalProperties": False}


def _successes(operation: Operation, schemas: Schemas) -> dict[int, Schema]:
    if operation.action in ("cast", "start", "signal", "cancel", "resume"):
        return {202: {"description": "Sent" if operation.action == "cast" else "Stored"}}
    result = schemas.of(operation.result, "serialization")
    if operation.action in ("stream", "output"):
        return _event_stream_responses(operation, result, schemas)
    responses = {200: {"description": "The result", "content": {_JSON: {"schema": result}}}}
    if operation.action == "result":
        status = schemas.of(RunStatus, "serialization")
        responses[202] = {"description": "The run goes on", "content": {_JSON: {"schema": status}}}
    return responses


def _event_stream_responses(operation: Operation, value: Schema, schemas: Schemas) -> dict[int, Schema]:
    """Describe a stream of server-sent events.

    OpenAPI 3.1 has no ``itemSchema`` for the items of a stream, so ``schema`` describes a single event.
    """

    def event(name: str, data: Schema, description: str) -> Schema:
        properties = {
            "event": {**_TEXT, "const": name},
            "id": _TEXT,
            "retry": {"type": "integer"},
            "data": {**_TEXT, "contentMediaType": _JSON, "contentSchema": data},
        }
        required = ["data"] if name == "message" else ["event", "data"]
        return {"type": "object", "description": description, "properties": properties, "required": required}

    events = [event("message", value, "A value"), event("problem", {"type": "object"}, "An error ends the stream")]
    responses: dict[int, Schema] = {}
    if operation.action == "stream":
        events.append(event("end", {"type": "null"}, "The stream has ended"))
    else:
        events.append(event("retried", schemas.of(Retried, "serialization"), "A step has started again"))
        responses[204] = {"description": "The run has ended, and has no further events"}
    content = {"text/event-stream": {"schema": {"anyOf": events}}}
    return {200: {"description": "Server-sent events", "content": content}, **responses}


def _failures(operation: Operation, verb: str, schemas: Schemas) -> dict[int, Schema]:
    """Describe the errors. Any method, middleware or ``authorize`` may raise any declared error."""
    types = [*_COMMON_PROBLEMS, *_RUN_PROBLEMS.get(operation.action, ()), *(() if verb == "GET" else _BODY_PROBLEMS)]
    problem = schemas.add("Problem", _problem({**_TEXT, "enum": list(TYPES)}, field=_TEXT, after={"type": "integer"}))
    cases = [(*TYPES[name], problem) for name in types]
    exceptions = operation.definition.extensions.exceptions
    for cls, status in exceptions.statuses.items():
        hints = {name: hint for name, hint in exceptions.types_of(cls).items() if name != "return" and name[0] != "_"}
        attributes = {"type": "object", "properties": {name: _attribute(hint, schemas) for name, hint in hints.items()}}
        schema = _problem({**_TEXT, "const": cls.__name__}, attributes=attributes)
        schema["required"].append("attributes")
        if cls.__doc__:
            schema["description"] = inspect.cleandoc(cls.__doc__)
        cases.append((status, cls.__name__, schemas.add(cls.__name__, schema)))
    responses: dict[int, Schema] = {}
    for status in sorted({case[0] for case in cases}):
        options = list({schema["$ref"]: schema for code, _, schema in cases if code == status}.values())
        responses[status] = {
            "description": "; ".join(title for code, title, _ in cases if code == status),
            "content": {MEDIA_TYPE: {"schema": options[0] if len(options) == 1 else {"anyOf": options}}},
        }
        if status in (429, 503):
            responses[status]["headers"] = {"Retry-After": {"description": "Seconds", "schema": {"type": "integer"}}}
    return responses


def _problem(type: Schema, **more: Schema) -> Schema:
    properties = {"type": type, "title": _TEXT, "status": {"type": "integer"}, "detail": _TEXT}
    return {"type": "object", "properties": properties | more, "required": list(properties)}


def _attribute(annotation: Any, schemas: Schemas) -> Schema:
    try:
        return schemas.of(annotation, "serialization")
    except ConfigError:
        # The type has no JSON schema. It may belong to a constructor parameter that never becomes an attribute, so
        # allow any value instead of failing.
        return {}
