"""Routes and rendering. A page that cannot be read any more is shown from its last good copy, marked as stale."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import secrets
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final, final

import jinja2
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from quorate.aio import Client
from quorate.app.admin.connection import app_names
from quorate.app.admin.limits import describe_limit
from quorate.app.admin.run_rows import describe_status
from quorate.app.admin.state import Document
from quorate.app.stores.binding import CLUSTER
from quorate.console.actions import Action, plan_action
from quorate.console.apps import Apps
from quorate.console.bulk import BULK_ACTIONS, BulkActions
from quorate.console.cluster import Monitor, Survey
from quorate.console.connections import BACKLOG, bounded_protocol
from quorate.console.coordination import read_coordination
from quorate.console.display import FILTERS, link, text
from quorate.console.filters import conditions_of
from quorate.console.folding import is_troubled, tally
from quorate.console.guard import FIRST_VISIT, Guard
from quorate.console.query import Query
from quorate.errors import AccessDenied, InvalidArgument, NoQuorum, QuorateError

__all__ = ["open_server"]


PAGES: Final = ("app", "tasks", "runs", "component", "limits", "jobs", "slots", "coordination")
REMEMBERED_MAX: Final = 32
"""How many good copies of pages are kept, and how many previews and notices of actions."""

_USED: Final = "this confirmation was already used or is too old: open the action again"
_HERE: Final = Path(__file__).parent
_log = logging.getLogger("quorate.console")


@contextlib.asynccontextmanager
async def open_server(
    client: Client, survey: Survey | None, *, token: str, allow_actions: bool, store: str = CLUSTER
) -> AsyncIterator[uvicorn.Server]:
    """Start watching a cluster, and yield a server that is ready to serve its console."""
    monitor = Monitor(client, survey)
    await monitor.sample()
    sampling = asyncio.create_task(monitor.run())
    try:
        async with contextlib.aclosing(Apps(client, store)) as apps, contextlib.aclosing(BulkActions()) as bulks:
            app = Guard(Console(client, monitor, apps, bulks, allow_actions).application(), token)
            yield uvicorn.Server(
                uvicorn.Config(
                    app, lifespan="off", ws="none", log_config=None, access_log=False, proxy_headers=False,
                    server_header=False, timeout_graceful_shutdown=5, http=bounded_protocol(), backlog=BACKLOG,
                )
            )  # fmt: skip
    finally:
        sampling.cancel()
        await asyncio.wait([sampling])
        await monitor.aclose()


@final
class Console:
    """The endpoints."""

    def __init__(self, client: Client, monitor: Monitor, apps: Apps, bulks: BulkActions, allow_actions: bool) -> None:
        self._client = client
        self._monitor = monitor
        self._apps = apps
        self._bulks = bulks
        self._allow_actions = allow_actions
        self._copies: dict[str, Document] = {}
        self._notices: dict[str, str] = {}
        self._previewed: dict[str, Action] = {}
        self._templates = jinja2.Environment(
            loader=jinja2.FileSystemLoader(_HERE / "templates"), autoescape=True, undefined=jinja2.StrictUndefined,
            trim_blocks=True, lstrip_blocks=True, auto_reload=False,
        )  # fmt: skip
        self._templates.filters.update(FILTERS, describe_status=describe_status, printable=_printable, tally=tally)
        self._templates.filters.update(describe_limit=describe_limit, conditions_of=conditions_of)
        self._templates.tests.update(troubled=is_troubled)

    def application(self) -> Starlette:
        """Return the ASGI application, which still needs its guard."""
        return Starlette(
            routes=[
                Route("/", self._cluster),
                *(Route(f"/{page}", functools.partial(self._page, page)) for page in PAGES),
                Route("/action", self._action, methods=["GET", "POST"]),
                Route("/result", self._result),
                Mount("/static", StaticFiles(directory=_HERE / "static")),
            ]
        )

    def _render(self, template: str, page: str, query: Query, code: int = 200, **content: Any) -> Response:
        notice = self._notices.get(query.pop("done", ""))
        shared = {
            "page": page, "query": query, "app": query.get("app"), "apps": [], "stale": None, "notice": notice,
            "outage": self._monitor.outage, "alarms": self._monitor.alarms, "allow_actions": self._allow_actions,
            "service": self._client.capabilities.service, "link": link, "changing": self._bulks.changing,
            "here": lambda **changes: link(page, **{**query, **changes}),
        }  # fmt: skip
        return HTMLResponse(self._templates.get_template(f"{template}.jinja").render(shared | content), code)

    def _render_error(self, page: str, query: Query, error: QuorateError, **content: Any) -> Response:
        code = 403 if isinstance(error, AccessDenied) else 400 if isinstance(error, InvalidArgument) else 503
        return self._render("error", page, query, code, error=str(error), **content)

    async def _choose_first_page(self) -> str:
        """Return the link to the app's page if there is exactly one app, or else to the cluster's page."""
        if self._monitor.outage is None:
            with contextlib.suppress(QuorateError):  # the cluster's page says what is wrong
                if len(names := await app_names(self._client)) == 1:
                    return link("app", app=names[0])
        return link("")

    async def _cluster(self, request: Request) -> Response:
        if FIRST_VISIT in request.query_params:
            return RedirectResponse(await self._choose_first_page(), 303)
        verdicts: list[Document] | str = []
        is_confirmed = True
        if self._monitor.outage is None:
            is_confirmed, verdicts = await asyncio.gather(self._monitor.confirm(), self._apps.verdicts())
        if self._monitor.outage is not None:  # also if that read has only just found it
            verdicts = "the cluster does not answer"
        content: Document = self._monitor.page() | {"is_confirmed": is_confirmed, "verdicts": verdicts}
        return self._render("cluster", "", Query(request.query_params), **content)

    async def _page(self, page: str, request: Request) -> Response:
        query = Query(request.query_params)
        id = link(page, **{**query, "done": None})
        try:
            content = await self._read(page, query)
        except QuorateError as error:
            if id not in self._copies or isinstance(error, (AccessDenied, InvalidArgument)):
                return self._render_error(page, query, error)
            return self._render(page, page, query, stale=str(error), **self._copies[id])
        if content is None:
            return self._render("no_app", page, query)
        _remember(self._copies, id, content | {"read_at": time.time()})
        return self._render(page, page, query, **content)

    async def _read(self, page: str, query: Query) -> Document | None:
        """Return the content of a page, or None if it needs an app and there is none."""
        if self._monitor.outage is not None:
            raise NoQuorum("the cluster does not answer")
        if page == "coordination":
            return await read_coordination(self._client, query)
        names: list[str] = []
        with contextlib.suppress(AccessDenied):  # a grant may cover one app alone
            names = await app_names(self._client)
        name = query.get("app", "").strip() or next(iter(names), None)
        if name is None:
            return None
        return {"app": name, "apps": names, **await (await self._apps.get(name)).read(page, query)}

    async def _action(self, request: Request) -> Response:
        query = Query.from_pairs(request.query_params.multi_items())
        try:
            if not self._allow_actions:
                raise AccessDenied("this console is read-only: start it with `quorate console --allow-actions`")
            if query.get("action") in (*BULK_ACTIONS, "interrupt"):
                return await self._steer_bulk(query, is_confirmed=request.method == "POST")
            action = await self._plan(query, is_confirmed=request.method == "POST")
        except QuorateError as error:
            return self._render_error("action", query, error)
        id = secrets.token_hex(8)
        if request.method != "POST":
            if action.preview is not None:
                _remember(self._previewed, id, action)
            return self._render("confirm", "action", query, action=action, preview_id=id)
        _log.warning("confirmed: %r", action.title)
        try:
            await action.run()
        except QuorateError as error:
            _log.warning("failed: %r: %r", action.title, str(error))
            return self._render_error("action", query, error, back=action.back)
        finally:
            self._apps.forget_runs()
        _log.warning("done: %r", action.title)
        _remember(self._notices, id, action.title)
        return RedirectResponse(f"{action.back}{'&' if '?' in action.back else '?'}done={id}", 303)

    async def _plan(self, query: Query, *, is_confirmed: bool) -> Action:
        """Return the action of a request. One with a preview runs as it was shown, and only once."""
        if is_confirmed and (action := self._previewed.pop(query.get("preview", ""), None)) is not None:
            return action
        if not (is_confirmed and "preview" in query):
            action = await plan_action(self._client, self._apps, query)
            if not is_confirmed or action.preview is None:
                return action
        raise InvalidArgument(_USED)

    async def _steer_bulk(self, query: Query, *, is_confirmed: bool) -> Response:
        """Count the runs of a filter, confirm their change, or interrupt it. Then lead to the page of its progress."""
        bulk = self._bulks.get(query.get("preview", "")) if is_confirmed else None
        if not is_confirmed and query["action"] in BULK_ACTIONS:
            bulk = await self._bulks.begin((await self._apps.get(query["app"])).source, query)
        elif bulk is not None and query["action"] == "interrupt":
            await bulk.interrupt()
        elif bulk is not None and bulk.state == "asking":
            bulk.confirm(on_end=self._apps.forget_runs)
        else:
            raise InvalidArgument(_USED)
        await bulk.wait()
        return RedirectResponse(link("result", app=bulk.app, id=bulk.id), 303)

    async def _result(self, request: Request) -> Response:
        query = Query(request.query_params)
        if (bulk := self._bulks.get(query.get("id", ""))) is None:
            return self._render_error("result", query, InvalidArgument("this result is no longer kept: see the log"))
        if bulk.error is not None:
            return self._render_error("result", query, bulk.error, back=link("runs", app=bulk.app, **bulk.conditions))
        return self._render("result", "result", query, bulk=bulk)


def _printable(value: str) -> str:
    return "\n".join(text(line.encode(errors="backslashreplace")) for line in value.split("\n"))


def _remember[T](recent: dict[str, T], id: str, value: T) -> None:
    recent.pop(id, None)
    recent[id] = value
    if len(recent) > REMEMBERED_MAX:
        del recent[next(iter(recent))]
