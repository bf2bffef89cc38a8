"""Secrets and excluded fields stay on the server."""

import dataclasses
from collections import OrderedDict
from collections.abc import MutableMapping
from typing import Annotated, Any, TypedDict

import msgspec
import pydantic
import pytest
from fastapi import FastAPI
from pydantic import BaseModel, Field, SecretStr

import quorate.app as q
from app.support.apps.http_app import allow_all
from app.support.event_loop import in_event_loop
from app.support.web import serve
from quorate import ConfigError
from quorate.app.http import router
from quorate.testing import run_app


class User(BaseModel):
    name: str = "anna"
    password: SecretStr = SecretStr("hidden")
    note: str = Field("hidden", exclude=True)


@pydantic.dataclasses.dataclass
class Row:
    name: str = Field("anna")
    note: str = Field("hidden", exclude=True)


class Envelope(BaseModel):
    data: Any


class Table(msgspec.Struct):
    rows: list[Row]


def expose(annotation, value=None):
    app, api = q.App("accounts"), FastAPI()

    @app.error
    class Locked(Exception):
        def __init__(self, typed: annotation, untyped, count):
            super().__init__("locked")
            self.typed, self.untyped, self.count = typed, untyped, count

    @app.sharded(slots=1)
    class Account(q.Component[str]):
        @q.read
        async def show(self, is_locked: bool = False) -> annotation:
            if is_locked:
                raise Locked(value, value, 3)
            return value

    api.include_router(router(app, expose=[Account.show], authorize=allow_all))
    return app, api


@pytest.mark.parametrize(
    ("annotation", "value"), [(User, User()), (dict[str, User], {"a": User()}), (Row, Row()), (list[Row], [Row()])]
)
@in_event_loop
async def test_results_and_errors_show_no_secret_and_no_excluded_field(annotation, value):
    app, api = expose(annotation, value)
    async with run_app(app), serve(api, "") as web:
        result, error = await web.get("/Account/a/show"), await web.get("/Account/a/show?is_locked=true")
    assert "anna" in result.text
    assert "hidden" not in result.text + error.text
    assert error.json()["attributes"] == {"typed": result.json(), "count": 3}


@pytest.mark.parametrize("part", [User(), Row(), Table([Row()]), {"name": "anna", "key": SecretStr("hidden")}])
@pytest.mark.parametrize(
    ("annotation", "wrap"),
    [
        *((annotation, lambda part: part) for annotation in (Any, object)),
        *((annotation, lambda part: OrderedDict(a=part)) for annotation in (dict, MutableMapping, dict[str, Any])),
        (list, lambda part: [part]),
        (Envelope, lambda part: Envelope(data=part.rows if isinstance(part, Table) else part)),
    ],
)
@in_event_loop
async def test_result_whose_type_is_open_shows_no_secret(annotation, wrap, part):
    app, api = expose(annotation, wrap(part))
    async with run_app(app), serve(api, "") as web:
        result, error = await web.get("/Account/a/show"), await web.get("/Account/a/show?is_locked=true")
    assert "anna" in result.text
    assert "hidden" not in result.text + error.text


@dataclasses.dataclass
class Plain:
    name: str
    note: Annotated[str, Field(exclude=True)]


class Typed(TypedDict):
    name: str
    note: Annotated[str, Field(exclude=True)]


@pytest.mark.parametrize("cls", [Plain, Typed])
@in_event_loop
async def test_excluded_field_outside_a_model_is_in_no_response_and_in_no_schema(cls):
    app, api = expose(list[cls], [cls(name="anna", note="hidden")])
    async with run_app(app), serve(api, "") as web:
        assert (await web.get("/Account/a/show")).json() == [{"name": "anna"}]
    schema = api.openapi()["components"]["schemas"][f"Accounts_{cls.__name__}"]
    assert (list(schema["properties"]), schema["required"]) == (["name"], ["name"])


def test_pydantic_dataclass_that_pydantic_cannot_reach_is_not_exposed():
    with pytest.raises(ConfigError, match="Table"):
        expose(Table)
