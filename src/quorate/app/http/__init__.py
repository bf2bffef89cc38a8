"""Components and workflows as the routes of a FastAPI app.

``operations`` says what is exposed, and ``endpoint`` serves one operation. It reads a request with ``parsing``, and
answers with ``results``, ``events`` or ``problems``. ``openapi`` describes the routes, with the types from ``schemas``.
"""

from __future__ import annotations

try:
    from fastapi import APIRouter, Response
except ImportError as error:
    raise ImportError("quorate.app.http needs FastAPI: pip install fastapi") from error

from collections.abc import Iterable
from typing import Any

from quorate.app.application import App
from quorate.app.common.durations import DefaultTimeout, Duration, to_seconds
from quorate.app.http.endpoint import Authorize, RouteHandler, serve_by_verb
from quorate.app.http.events import RequestCounter
from quorate.app.http.openapi import describe_route
from quorate.app.http.operations import find_operations
from quorate.app.http.parsing import BodyLimits, RequestParser
from quorate.app.http.schemas import Schemas
from quorate.errors import ConfigError

__all__ = ["router"]

_TIMEOUT = DefaultTimeout(15.0)


def router(
    app: App,
    *,
    expose: Iterable[object],
    authorize: Authorize,
    timeout: Duration = _TIMEOUT,
    max_body_bytes: int = 1024 * 1024,
    max_streams: int = 1000,
) -> APIRouter:
    """Return routes for parts of an app: ``api.include_router(router(app, expose=[Cart.add], authorize=may_use))``.

    The process serves them while it is inside ``app.run()`` or ``app.connect()``.

    * ``app``: the app whose parts are served.
    * ``expose``: methods of components, workflows, signals and outputs of workflows, and single requests such as
      ``q.request(Review, "status")``. For a member that several classes inherit, write a pair: ``(Cart, Cart.add)``.
    * ``authorize``: is called with the request and its :class:`~quorate.app.HttpCall`, and returns
      :class:`~quorate.app.Allow`. Any other result, and any exception, refuses the request.
    * ``timeout``: how long a call may take. The default of 15 seconds restarts while the call waits for a dead
      worker to be replaced.
    * ``max_body_bytes``: larger bodies are refused with 413.
    * ``max_streams``: how many streams and waits for a result may be open. Further ones are refused with 429.

    Raises ConfigError if an option is invalid, or if something in ``expose`` cannot be exposed.
    """
    if not isinstance(app, App):
        raise ConfigError(f"invalid app {app!r}: expected a quorate.app.App")
    if not callable(authorize):
        raise ConfigError(f"invalid authorize={authorize!r}: expected `async def authorize(request, call) -> q.Allow`")
    for name, bound in ("max_body_bytes", max_body_bytes), ("max_streams", max_streams):
        if type(bound) is not int or bound < 1:
            raise ConfigError(f"invalid {name}={bound!r}: expected a whole number of at least 1")
    seconds = _TIMEOUT if timeout is _TIMEOUT else to_seconds(timeout, "timeout")
    streams = RequestCounter(max_streams, "streams")
    routes, schemas, limits = APIRouter(), Schemas(app), BodyLimits(max_body_bytes, seconds)
    paths: dict[str, dict[str, tuple[RouteHandler, dict[str, Any]]]] = {}
    for operation in find_operations(app, expose):
        parser = RequestParser(operation, schemas, limits)
        descriptions = {verb: describe_route(operation, verb, schemas) for verb in operation.verbs}
        endpoint = RouteHandler(operation, parser, authorize, seconds, streams)
        paths.setdefault(operation.path, {}).update(
            {verb: (endpoint, description) for verb, description in descriptions.items()}
        )
    _add_routes(routes, paths)
    return routes


def _add_routes(routes: APIRouter, paths: dict[str, dict[str, tuple[RouteHandler, dict[str, Any]]]]) -> None:
    """Add the handler and the description of each path and verb.

    FastAPI can document only one verb for each route, so each verb gets its own route. But the ``Allow`` header of a
    405 response lists only the verbs of the path's first route. A path with ``GET`` has several verbs, because it also
    serves ``HEAD``. So such a path first gets an undocumented route with all its verbs.
    """
    for path, verbs in paths.items():
        if "GET" in verbs:
            endpoint, description = verbs["GET"]
            handlers = {"HEAD": endpoint} | {verb: handler for verb, (handler, _) in verbs.items()}
            routes.add_api_route(
                path, serve_by_verb(handlers), methods=list(handlers), response_class=Response,
                name=description["name"], tags=description["tags"], include_in_schema=False,
            )  # fmt: skip
    for path, verbs in paths.items():
        for verb, (endpoint, description) in verbs.items():
            routes.add_api_route(path, endpoint.serve, methods=[verb], response_class=Response, **description)
