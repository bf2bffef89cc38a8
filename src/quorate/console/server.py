"""Routes and rendering. A page that cannot be read any more is shown from its last good copy, marked as stale."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections.abc import AsyncIterator, Awaitable, Callable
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
from quorate.console.actions import plan_action
from quorate.console.apps import Apps
from quorate.console.bulk import BULK_ACTIONS, BulkActions
from quorate.console.cluster import Monitor, Survey
from quorate.console.confirmations import UNKNOWN, Confirmation, Confirmations
from quorate.console.connections import BACKLOG, bounded_protocol
from quorate.console.coordination import read_coordination
from quorate.console.display import FILTERS, link
from quorate.console.filters import conditions_in, conditions_of, time_in
from quorate.console.folding import is_troubled, tally
from quorate.console.guard import FIRST_VISIT, Guard
from quorate.console.query import Query
from quorate.console.run_actions import RUN_ACTIONS, plan_run_action
from quorate.errors import AccessDenied, Indeterminate, InvalidArgument, NoQuorum, NotHappened, QuorateError, Rejected

__all__ = ["open_server"]


PAGES: Final = ("app", "tasks", "runs", "component", "limits", "jobs", "slots", "coordination")
COPIES_MAX: Final = 32
"""How many good copies of pages are kept."""
SEARCH_FIELDS: Final = ("search", "prefix", "namespace")
RUN_FIELDS: Final = ("app", "workflow", "id", "signal", "value", "deadline", "step")
"""The fields of the forms on the page of a run."""

_HERE: Final = Path(__file__).parent


@contextlib.asynccontextmanager
async def open_server(
    client: Client, survey: Survey | None, *, token: str, allow_actions: bool, store: str = CLUSTER
) -> AsyncIterator[uvicorn.Server]:
    """Start watching a cluster, and yield a server that is ready to serve its console."""
    monitor = Monitor(client, survey)
    await monitor.sample()
    sampling = asyncio.create_task(monitor.run())
    try:
        async with contextlib.aclosing(Console(client, monitor, Apps(client, store), allow_actions)) as console:
            app = Guard(console.application(), token)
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

    def __init__(self, client: Client, monitor: Monitor, apps: Apps, allow_actions: bool) -> None:
        self._client = client
        self._monitor = monitor
        self._apps = apps
        self._bulks = BulkActions()
        self._confirmations = Confirmations()
        self._allow_actions = allow_actions
        self._copies: dict[str, Document] = {}
        self._templates = jinja2.Environment(
            loader=jinja2.FileSystemLoader(_HERE / "templates"), autoescape=True, undefined=jinja2.StrictUndefined,
            trim_blocks=True, lstrip_blocks=True, auto_reload=False,
        )  # fmt: skip
        self._templates.filters.update(FILTERS, describe_status=describe_status, tally=tally, time_in=time_in)
        self._templates.filters.update(describe_limit=describe_limit, conditions_of=conditions_of)
        self._templates.tests.update(troubled=is_troubled)

    async def aclose(self) -> None:
        """End the actions that are under way, and close the connections to apps."""
        await asyncio.gather(self._bulks.aclose(), self._confirmations.aclose())
        await self._apps.aclose()

    def application(self) -> Starlette:
        """Return the ASGI application, which still needs its guard."""
        return Starlette(
            routes=[
                Route("/", self._cluster),
                *(Route(f"/{page}", functools.partial(self._page, page)) for page in PAGES),
                Route("/action", self._action),
                Route("/confirm", self._confirm, methods=["GET", "POST"]),
                Route("/result", self._result, methods=["GET", "POST"]),
                Mount("/static", StaticFiles(directory=_HERE / "static")),
            ]
        )

    def _render(self, template: str, page: str, query: Query, code: int = 200, **content: Any) -> Response:
        shared = {
            "page": page, "query": query, "app": query.get("app"), "apps": [], "stale": None, "notice": None,
            "refusal": None, "outage": self._monitor.outage, "alarms": self._monitor.alarms, "link": link,
            "allow_actions": self._allow_actions, "service": self._client.capabilities.service,
            "changing": self._bulks.changing, "here": lambda **changes: link(page, **{**query, **changes}),
        }  # fmt: skip
        return HTMLResponse(self._templates.get_template(f"{template}.jinja").render(shared | content), code)

    def _render_error(self, page: str, query: Query, error: QuorateError, **content: Any) -> Response:
        return self._render("error", page, query, _code_of(error), error=str(error), **content)

    async def _take_notice(self, query: Query) -> str | None:
        """Remove the action that has led to a page from its query, so that no link repeats it. Return its notice."""
        confirmation = self._confirmations.get(query.pop("done", ""))
        return None if confirmation is None or self._monitor.outage else await confirmation.announce()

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
        query = Query(request.query_params)
        return self._render("cluster", "", query, notice=await self._take_notice(query), **content)

    async def _page(self, page: str, request: Request) -> Response:
        query = Query(request.query_params)
        notice = await self._take_notice(query)
        id = link(page, **query)
        try:
            template, content = await self._read(page, query)
        except QuorateError as error:
            if id not in self._copies or isinstance(error, (AccessDenied, InvalidArgument)):
                return self._render_error(page, query, error, notice=notice)
            return self._render(page, page, query, stale=str(error), notice=notice, **self._copies[id])
        if template == page:
            self._copies.pop(id, None)
            self._copies[id] = content | {"read_at": time.time()}
            if len(self._copies) > COPIES_MAX:
                del self._copies[next(iter(self._copies))]
        return self._render(template, page, query, notice=notice, **content)

    async def _read(self, page: str, query: Query) -> tuple[str, Document]:
        """Return the template and the content of a page. If a typed name is refused, its form stays."""
        if self._monitor.outage is not None:
            raise NoQuorum("the cluster does not answer")
        if page == "coordination":
            return page, await _read_despite_search(functools.partial(read_coordination, self._client), query)
        names: list[str] = []
        with contextlib.suppress(AccessDenied):  # a grant may cover one app alone
            names = await app_names(self._client)
        name = query.get("app", "").strip() or next(iter(names), None)
        if name is None:
            return "no_app", {}
        try:
            view = await self._apps.get(name)
        except (AccessDenied, InvalidArgument) as error:
            return "no_app", {"app": None, "refusal": str(error), "code": _code_of(error)}
        content = await _read_despite_search(functools.partial(view.read, page), query)
        return page, {"app": name, "apps": names, **content}

    def _check_may_act(self) -> None:
        if not self._allow_actions:
            raise AccessDenied("this console is read-only: start it with `quorate console --allow-actions`")

    async def _action(self, request: Request) -> Response:
        """Plan the action of a link or a form, and lead to its question. This changes nothing."""
        query = Query.from_pairs(request.query_params.multi_items())
        origin = _find_origin(query)
        try:
            self._check_may_act()
            if query["action"] in BULK_ACTIONS:
                bulk = await self._bulks.begin((await self._apps.get(query["app"])).source, query)
                await bulk.wait()
                return RedirectResponse(link("result", app=bulk.app, id=bulk.id), 303)
            if query["action"] in RUN_ACTIONS:
                action = await plan_run_action(self._apps, query)
            else:
                action = await plan_action(self._client, self._apps, query)
            confirmation = Confirmation(action, query.get("app"), origin or action.back)
            self._confirmations.add(confirmation)
        except QuorateError as error:
            back = origin or link("app" if "app" in query else "", app=query.get("app"))
            return self._render_error("action", query, error, back=back)
        return RedirectResponse(link("confirm", id=confirmation.id), 303)

    async def _confirm(self, request: Request) -> Response:
        """Show the question of an action, or its outcome. A POST confirms it."""
        query = Query(request.query_params)
        if (confirmation := self._confirmations.get(query.get("id", ""))) is None:
            return self._render_error("confirm", query, InvalidArgument(UNKNOWN), back=link(""))
        if request.method == "POST":
            await confirmation.confirm(on_end=self._apps.forget_runs)
            back, id = confirmation.action.back, confirmation.id
            done = f"{back}{'&' if '?' in back else '?'}done={id}"
            return RedirectResponse(done if confirmation.is_news else link("confirm", id=id), 303)
        if (error := confirmation.error) is not None:
            is_unknown = isinstance(error, Indeterminate) and not isinstance(error, NotHappened)
            content: Document = {"app": confirmation.app, "back": confirmation.origin, "is_unknown": is_unknown}
            return self._render_error("confirm", query, error, **content)
        return self._render("confirm", "confirm", query, app=confirmation.app, confirmation=confirmation)

    async def _result(self, request: Request) -> Response:
        """Show the count, the question or the progress of a bulk action. A POST confirms or interrupts it."""
        query = Query(request.query_params)
        if (bulk := self._bulks.get(query.get("id", ""))) is None:
            problem = UNKNOWN if request.method == "POST" else "this result is no longer kept: see the log"
            return self._render_error("result", query, InvalidArgument(problem))
        if request.method == "POST":
            if "interrupt" in query:
                await bulk.interrupt()
            elif bulk.state == "asking":
                bulk.confirm(on_end=self._apps.forget_runs)
            await bulk.wait()
            return RedirectResponse(link("result", app=bulk.app, id=bulk.id), 303)
        if bulk.error is not None:
            return self._render_error("result", query, bulk.error, back=link("runs", app=bulk.app, **bulk.conditions))
        return self._render("result", "result", query, bulk=bulk)


def _code_of(error: QuorateError) -> int:
    if isinstance(error, AccessDenied):
        return 403
    return 400 if isinstance(error, InvalidArgument) else 409 if isinstance(error, Rejected) else 503


async def _read_despite_search(read: Callable[[Query], Awaitable[Document]], query: Query) -> Document:
    """Read a page. If its search is invalid, read it without that search, and add the ``refusal``."""
    try:
        return await read(query)
    except InvalidArgument as error:
        if not any(map(query.get, SEARCH_FIELDS)):
            raise
        rest = Query({name: text for name, text in query.items() if name not in SEARCH_FIELDS})
        return await read(rest) | {"refusal": str(error), "code": 400}


def _find_origin(query: Query) -> str | None:
    """Return the page whose form has sent an action, with what was typed there. None if the action has no form."""
    if query.get("action") in BULK_ACTIONS:
        return link("runs", app=query.get("app"), deadline=query.get("deadline") or None, **conditions_in(query))
    if query.get("action") in RUN_ACTIONS:
        return link("runs", **{name: query.get(name) for name in RUN_FIELDS})
    return None
