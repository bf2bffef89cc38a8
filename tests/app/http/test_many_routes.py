"""The work of a router and of its OpenAPI document grows no faster than the number of routes."""

from unittest import mock

import fastapi
import pydantic

import quorate.app as q
from quorate.app.http import operations, router, schemas

TASKS = 6


def declare(app, number):
    async def take(order) -> int:
        return 0

    take.__annotations__["order"] = pydantic.create_model(f"Order{number}", cents=(int, ...))
    return app.task(take, name=f"take{number}")


def test_each_task_and_each_type_is_visited_once():
    app, generate = q.App("shop"), schemas.Schemas._generate
    tasks = [declare(app, number) for number in range(TASKS)]
    with (
        mock.patch.object(operations, "_operations_of", wraps=operations._operations_of) as searches,
        mock.patch.object(schemas.Schemas, "_generate", autospec=True, side_effect=generate) as generations,
    ):
        routes = router(app, expose=tasks, authorize=lambda request, call: None)
    assert searches.call_count == TASKS
    assert generations.call_count == TASKS + 3  # the id, the result and the status
    for api in fastapi.FastAPI(), fastapi.FastAPI():  # each document needs all schemas
        api.include_router(routes)
        with mock.patch.object(schemas, "core_schema", wraps=schemas.core_schema) as visits:
            named = api.openapi()["components"]["schemas"]
        assert visits.any_schema.call_count == len(named) == TASKS + 2  # the status and the problem
