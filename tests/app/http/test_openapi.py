"""The OpenAPI document, as tools of others see it."""

import asyncio
import json
import re
import subprocess
import sys
from dataclasses import make_dataclass

import pytest
from fastapi import FastAPI
from openapi_spec_validator import OpenAPIV31SpecValidator
from pydantic import BaseModel

import quorate.app as q
from app.support.apps.http_app import QUICK, Cart, Import, Till, allow_all, app, create_api
from app.support.web import shop
from quorate.app.http import router

SCHEMATHESIS = """
[parameters]
"query.wait" = 0

[[operations]]
include-path = "/shop/Import/{id}/outputs/progress"
parameters = { "path.id" = "done" }
"""


def checked(api):
    document = api.openapi()
    OpenAPIV31SpecValidator(document).validate()
    assert set(re.findall(r'"#/components/schemas/(.*?)"', json.dumps(document))) <= {
        *document["components"]["schemas"]
    }
    return document


def resolved(document, schema):
    return document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]


def test_document_is_valid_and_has_types_errors_events_and_docstrings():
    document = checked(create_api())
    add = document["paths"]["/shop/Cart/{key}/add"]["post"]
    assert add["description"] == "Add an item, and return the number of pieces."
    body = add["requestBody"]["content"]["application/json"]["schema"]
    assert body["required"] == ["item"]
    assert resolved(document, body["properties"]["item"])["description"] == "A line of a cart."
    assert add["responses"]["200"]["content"] == {"application/json": {"schema": {"type": "integer"}}}
    sold_out = resolved(document, add["responses"]["409"]["content"]["application/problem+json"]["schema"])
    assert sold_out["description"] == "The shelf is empty."
    assert sold_out["properties"]["attributes"]["properties"] == {"item": body["properties"]["item"]}
    assert add["responses"]["402"]["description"] == "Unpaid; Overdue"
    events = document["paths"]["/shop/Cart/{key}/count"]["get"]["responses"]["200"]["content"]
    message = events["text/event-stream"]["schema"]["anyOf"][0]
    assert message["properties"]["data"]["contentSchema"] == body["properties"]["item"]
    assert "Sells an item." in document["paths"]["/shop/Checkout/{id}"]["put"]["description"]
    assert not {"reason", "line"} & {*document["components"]["schemas"]["Shop_RunStatus"]["properties"]}
    assert not re.search("hidden|approved|fullName", json.dumps(document))


def test_classes_of_one_name_keep_their_own_schemas():
    notes, api = q.App("notes"), FastAPI()

    class Base(q.Component[None]):
        pass

    class Note(BaseModel):
        of_host: int

    @api.post("/notes")
    async def post(note: Note) -> None: ...

    for name in "first", "second":
        outer = make_dataclass("Outer", [("note", make_dataclass("Note", [(name, int)]))])

        async def show(self) -> outer: ...

        component = notes.singleton(type(name, (Base,), {"show": q.read(show)}))
        api.include_router(router(notes, expose=[component.show], authorize=allow_all))
    document = checked(api)
    for name in "first", "second":
        result = document["paths"][f"/{name}/show"]["get"]["responses"]["200"]["content"]["application/json"]["schema"]
        assert [*resolved(document, resolved(document, result)["properties"]["note"])["properties"]] == [name]
    assert [*document["components"]["schemas"]["Note"]["properties"]] == ["of_host"]


def test_document_has_no_types_of_another_router():
    router(app, expose=[Cart.register], authorize=allow_all)
    assert "Customer" not in json.dumps(checked(create_api([Till.total])))


@pytest.mark.parametrize("examples", [5, pytest.param(100, marks=pytest.mark.slow)])
def test_schemathesis_finds_no_server_error_and_no_response_that_breaks_the_schema(examples, tmp_path):
    checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_headers_conformance"
    options = f"--checks={checks},response_schema_conformance --max-examples={examples} --seed=1 --no-color"
    options += " --generation-database=none --suppress-health-check=all --request-timeout=60"
    options += " --phases=fuzzing" if examples < 100 else " --phases=coverage,fuzzing"

    async def main():
        async with shop(expose=[*QUICK, Import.progress]) as web:
            await Import.at("done").start("end")
            await Import.at("done").result()
            command = [sys.executable, "-c", "from schemathesis.cli import schemathesis; schemathesis()", "run"]
            command += [str(web.base_url.join("/openapi.json")), *options.split()]
            return await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, capture_output=True, text=True)

    (tmp_path / "schemathesis.toml").write_text(SCHEMATHESIS, encoding="utf-8")
    result = asyncio.run(main())
    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search(r"Tested: +2\d\b", result.stdout), result.stdout
