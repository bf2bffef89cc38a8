"""JSON schemas of an app's types, and the code that adds them to the web app's OpenAPI document.

msgspec and pydantic each describe the types that they decode. The names of records get the app's name as a prefix, to
avoid clashes with the web app's own models. FastAPI cannot resolve such a clash, because our routes refer to the names
before it has seen those models.
"""

from __future__ import annotations

import copy
import itertools
import json
import re
import weakref
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Final, Literal, TypeAlias, final, get_args

import msgspec
import pydantic
from pydantic_core import core_schema

from quorate.app.application import App
from quorate.app.http.results import adapter_for, remove_excluded
from quorate.errors import ConfigError
from quorate.values import models
from quorate.values.annotations import class_of, is_record, members, name_of, parts

__all__ = ["Schema", "Schemas"]

Schema: TypeAlias = dict[str, Any]
Mode: TypeAlias = Literal["validation", "serialization"]

_OPENAPI_PREFIX: Final = "#/components/schemas/"
_DEFS_PREFIX: Final = "#/$defs/"
_JSON_TYPES: Final = {str: "string", int: "integer", float: "number", bool: "boolean", type(None): "null"}
_NULL: Final = {"type": "null"}
_schema_contents_by_app: Final[weakref.WeakKeyDictionary[App, dict[str, str]]] = weakref.WeakKeyDictionary()
"""For each app, a map from each schema's name to its content.

The map belongs to the app and not to a router, because several routers may share one OpenAPI document.
"""


@final
class Schemas:
    """The named schemas of one router."""

    def __init__(self, app: App) -> None:
        self._codec = app.extensions.codec
        self._prefix = re.sub(r"[^A-Za-z0-9]", "", app.name.title()) + "_"
        self._contents = _schema_contents_by_app.setdefault(app, {})
        self._named_schemas: dict[str, Schema] = {}
        self._known: dict[tuple[int, Mode], tuple[Any, Schema]] = {}
        """The results of :meth:`of`, by the ``id()`` of the annotation. Holding the annotation keeps that id unique."""
        self._informed_generators: weakref.WeakSet[object] = weakref.WeakSet()
        """The schema generators of pydantic that have visited the named schemas. Each document has its own."""

    def of(self, annotation: Any, mode: Mode) -> Schema:
        """Return the schema of a type in requests ("validation") or in responses. Raises ConfigError."""
        if (key := (id(annotation), mode)) not in self._known:
            self._known[key] = annotation, self._generate(annotation, mode)
        return copy.deepcopy(self._known[key][1])

    def _generate(self, annotation: Any, mode: Mode) -> Schema:
        try:
            if (adapter := adapter_for(annotation, self._codec, is_response=mode == "serialization")) is not None:
                top_schemas, rest = adapter.json_schemas([(0, mode, adapter)], by_alias=False)
                schema, local = top_schemas[0, mode], rest.get("$defs", {})
            else:
                if mode == "serialization":
                    _check_keys(annotation)
                schema = msgspec.json.schema(annotation, schema_hook=lambda cls: self._schema_of_custom_type(cls, mode))
                local = schema.pop("$defs", {})
                if mode == "serialization":
                    remove_excluded(annotation, local)
        except (TypeError, pydantic.PydanticUserError) as error:
            raise ConfigError(f"{name_of(annotation)} has no JSON schema, so it cannot be exposed: {error}") from error
        if mode == "serialization":
            for part in schema, *local.values():
                _allow_null_floats(part)
        names = {
            _DEFS_PREFIX + name: _OPENAPI_PREFIX + self._choose_name(name, _content_of(name, local)) for name in local
        }
        for name, definition in local.items():
            shared = names[_DEFS_PREFIX + name].removeprefix(_OPENAPI_PREFIX)
            # Client generators use the title as the class name.
            self._named_schemas[shared] = _renamed(definition, names) | {"title": shared}
        renamed: Schema = _renamed(schema, names)
        return renamed

    def _schema_of_custom_type(self, cls: Any, mode: Mode) -> Schema:
        if models.is_pydantic(class_of(cls)) and not models.is_bare_secret(cls):
            return self.of(cls, mode)
        is_dict = isinstance(class_of(cls), type) and issubclass(class_of(cls), dict)
        # A converter may return anything, so allow any type.
        return {"type": "object"} if is_dict else {"title": name_of(cls)}

    def add(self, name: str, schema: Schema) -> Schema:
        """Give a schema a name, and return a reference to it."""
        name = self._choose_name(name, json.dumps(schema, default=repr))
        self._named_schemas[name] = schema | {"title": name}
        return {"$ref": _OPENAPI_PREFIX + name}

    def _choose_name(self, name: str, content: str) -> str:
        base = self._prefix + re.sub(r"[^A-Za-z0-9_]", "_", name)
        candidates = itertools.chain([base], (f"{base}{number}" for number in itertools.count(2)))
        return next(candidate for candidate in candidates if self._contents.setdefault(candidate, content) == content)

    def json_types(self, schema: Schema) -> set[str]:
        """Return the JSON types that a schema allows, with "object" for one that allows anything."""
        if "$ref" in schema:
            return self.json_types(self._named_schemas[schema["$ref"].removeprefix(_OPENAPI_PREFIX)])
        if options := schema.get("anyOf") or schema.get("oneOf"):
            return {name for option in options for name in self.json_types(option)}
        if "enum" in schema:
            return {_JSON_TYPES.get(type(value), "object") for value in schema["enum"]}
        return {schema.get("type", "object")}

    def type_with_definitions(self, schema: Schema) -> Any:
        """Return a type for FastAPI that has this schema, and adds all named schemas to the document.

        A router cannot change the document itself. FastAPI collects only the definitions that pydantic visits, so this
        type makes pydantic visit them all.
        """

        def describe(_: object, handler: pydantic.GetJsonSchemaHandler) -> Schema:
            generator = getattr(handler, "generate_json_schema", handler)
            if generator in self._informed_generators:  # every route has this type, and one visit is enough
                return dict(schema)
            self._informed_generators.add(generator)
            for name, named in self._named_schemas.items():
                metadata = {"pydantic_js_functions": [lambda *_, named=named: copy.deepcopy(named)]}
                handler(core_schema.list_schema(core_schema.any_schema(ref=name, metadata=metadata)))
            return dict(schema)

        return Annotated[Any, pydantic.GetPydanticSchema(get_pydantic_json_schema=describe)]


def _check_keys(annotation: Any) -> None:
    """Raise TypeError for a dict that msgspec describes, but cannot write as JSON."""
    for kinds, is_pydantic in parts(annotation):
        for kind in () if is_pydantic else kinds:
            if get_args(kind) and isinstance(cls := class_of(kind), type) and issubclass(cls, Mapping):
                for key in map(class_of, members(get_args(kind)[0])):
                    if key in (bool, tuple, frozenset, type(None)) or is_record(key):
                        raise TypeError(f"{name_of(key)} cannot be a key in JSON; use text or numbers, or a list")


def _allow_null_floats(schema: Any) -> None:
    """Allow null for each float in a schema that may be NaN or infinite, because responses write those as null."""

    def may_be_null(part: Schema) -> bool:
        is_bounded = part.keys() & {"minimum", "exclusiveMinimum"} and part.keys() & {"maximum", "exclusiveMaximum"}
        return part.get("type") == "number" and not (is_bounded or part.keys() & {"enum", "const"})

    if not isinstance(schema, dict):
        return
    if may_be_null(schema):
        notes = {key: schema.pop(key) for key in ("title", "description", "default") if key in schema}
        options = [dict(schema)]
        schema.clear()
        schema.update(notes, anyOf=options)
    options = schema.get("anyOf", [])
    if any(map(may_be_null, options)) and _NULL not in options:
        options.append(dict(_NULL))
    inner = [schema.get("items"), schema.get("additionalProperties"), *schema.get("prefixItems", ())]
    inner += [*schema.get("properties", {}).values(), *schema.get("patternProperties", {}).values()]
    for part in inner + [option for option in options if not may_be_null(option)]:
        _allow_null_floats(part)


def _references(part: Any) -> Iterator[str]:
    if isinstance(part, str) and part.startswith(_DEFS_PREFIX):
        yield part.removeprefix(_DEFS_PREFIX)
    elif isinstance(part, (dict, list)):
        for item in part.values() if isinstance(part, dict) else part:
            yield from _references(item)


def _content_of(name: str, local: dict[str, Schema]) -> str:
    """Return a definition and all those that it refers to as one string, by which schemas are compared."""
    reached = [name]
    for current in reached:
        reached += [other for other in dict.fromkeys(_references(local.get(current))) if other not in reached]
    return json.dumps([local.get(current) for current in reached], default=repr)


def _renamed(part: Any, names: dict[str, str]) -> Any:
    if isinstance(part, dict):
        # pydantic marks a secret as "writeOnly". Drop that, because responses do include the field, masked.
        return {key: _renamed(item, names) for key, item in part.items() if (key, item) != ("writeOnly", True)}
    if isinstance(part, list):
        return [_renamed(item, names) for item in part]
    return names.get(part, part) if isinstance(part, str) else part
