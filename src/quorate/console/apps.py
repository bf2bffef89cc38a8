"""What the pages about apps show. All reads are bounded, whatever the number of keys."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import shlex
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Mapping
from typing import Final, final

import msgspec

from quorate.aio import Client
from quorate.app.admin.connection import app_names, open_admin
from quorate.app.admin.indexes import Search, find_matches, list_indexes
from quorate.app.admin.limits import read_limits
from quorate.app.admin.offline import known_programs
from quorate.app.admin.readers import open_reader
from quorate.app.admin.run_rows import DJANGO_PREFIX
from quorate.app.admin.schedules import list_schedules
from quorate.app.admin.state import Document, Inspector, address_of, find_address
from quorate.app.admin.status import read_health, read_status, read_traffic, slots_of
from quorate.app.health.status import STATUSES, Reason
from quorate.app.jobs import Record
from quorate.app.limits.records import PREFIX
from quorate.app.placement.history import History
from quorate.app.placement.table import advise_worker
from quorate.app.state.store import Address
from quorate.app.stats.problems import KEPT_MAX
from quorate.app.values.json import key_of
from quorate.console.display import HISTORY_SECONDS, chart, without_django_step
from quorate.console.query import Query
from quorate.console.queues import QueuePages
from quorate.console.readings import Reading
from quorate.console.runs import RunPages
from quorate.console.source import Source
from quorate.errors import AccessDenied, InvalidArgument, NotHappened

__all__ = ["AppView", "Apps", "group_failures"]

PAGE_ROWS: Final = 20
COLORS: Final = 10
CELLS_MAX: Final = 1024
"""A grid with more slots shows an even sample of them."""
RETIRED_JOBS_MAX: Final = 200
REPORT_SECONDS: Final = 1.5
EVENTS_SHOWN: Final = 8
VERDICT_SECONDS: Final = 1.0
"""How long the first page waits for the health of an app."""
RECENT_SECONDS: Final = 10.0
"""How long the first page repeats a verdict other than "healthy" while it waits for the next one."""


@final
class Apps:
    """The apps that have been looked at. Their connections stay open."""

    def __init__(self, client: Client, store: str) -> None:
        self._client = client
        self._store = store
        self._views: dict[str, tuple[AppView, contextlib.AsyncExitStack]] = {}
        self._opening = asyncio.Lock()
        self._names = Reading[list[str]]()
        self._verdicts: dict[str, Reading[Document]] = {}

    async def get(self, name: str) -> AppView:
        """Return an app. Raises if the cluster does not answer, so its watched table is never taken for current."""
        known = self._views.get(name)
        if known is not None and await known[0].admin.is_current():
            return known[0]
        async with self._opening:
            if known is not None and self._views.get(name) is known:
                await self._views.pop(name)[1].aclose()
            if name not in self._views:
                stack = contextlib.AsyncExitStack()
                admin = await stack.enter_async_context(open_admin(self._client, name))
                view = AppView(Source(admin, self._store))
                stack.push_async_callback(view.runs.aclose)
                stack.push_async_callback(view.queues.aclose)
                self._views[name] = view, stack
            return self._views[name][0]

    async def verdicts(self) -> list[Document] | str:
        """Return the health of all apps with the worst first, or why the apps are not known."""
        self._names.refresh(lambda: app_names(self._client), rest=0)
        if not await self._names.wait(VERDICT_SECONDS):
            return "the cluster has not listed them yet"
        names = self._names.value
        if isinstance(self._names.error, AccessDenied):  # a grant may cover one app alone
            names = sorted(self._views) or None
        if names is None:
            return str(self._names.error)
        self._verdicts = {name: self._verdicts.get(name) or Reading() for name in names}
        verdicts = await asyncio.gather(*(self._verdict(*item) for item in self._verdicts.items()))
        return sorted(verdicts, key=lambda verdict: STATUSES.index(verdict["status"]))

    async def _verdict(self, name: str, reading: Reading[Document]) -> Document:
        """Only a read that ends during this request can say "healthy". Recent bad news needs no wait."""

        async def read() -> Document:
            source = (await self.get(name)).source
            health: Document = (await read_health(source.admin, REPORT_SECONDS, store=source.store))["health"]
            return health | {"reasons": _order_reasons(health["reasons"])}

        def has_bad_news() -> bool:
            return reading.age < RECENT_SECONDS and (reading.value is None or reading.value["status"] != "healthy")

        reading.refresh(read, rest=0)
        if not (has_bad_news() or await reading.wait(VERDICT_SECONDS)):
            return {"name": name, "status": "unknown", "reasons": [{"text": "its workers have not answered yet"}]}
        return {"name": name} | (reading.value or {"status": "unknown", "reasons": [{"text": str(reading.error)}]})

    def forget_runs(self) -> None:
        """Drop the counts and reports of runs, which an action may have changed."""
        for view, _ in self._views.values():
            view.runs.forget()
            view.queues.forget()

    async def aclose(self) -> None:
        """Close all connections."""
        await asyncio.gather(self._names.aclose(), *(reading.aclose() for reading in self._verdicts.values()))
        for _, stack in self._views.values():
            await stack.aclose()


@final
class AppView:
    """The pages of one app."""

    def __init__(self, source: Source) -> None:
        self.source: Final = source
        self.admin: Final = source.admin
        self.queues: Final = QueuePages(source)
        self.runs: Final = RunPages(source, self.queues)
        self._history = History(source.admin.watcher)
        self._colors: dict[str, int] = {}
        self._traffic: deque[tuple[float, Document]] = deque(maxlen=HISTORY_SECONDS)

    @contextlib.asynccontextmanager
    async def inspect(self) -> AsyncIterator[Inspector]:
        """Open the store, which may have changed since the last request."""
        async with open_reader(self.admin, self.source.store) as reader:
            yield Inspector(self.admin, reader)

    def _assign_colors(self) -> Mapping[str, int]:
        """A worker keeps its color, so only the slots that move change theirs."""
        workers = self.admin.table.workers
        colors = self._colors = {name: color for name, color in self._colors.items() if name in workers}
        for name in sorted(workers.keys() - colors.keys()):
            colors[name] = min(range(COLORS), key=Counter(colors.values()).__getitem__)
        return colors

    async def read(self, page: str, query: Query) -> Document:
        """Return the content of a page. If no worker runs, ``worker_advice`` says how to start one."""
        worker_advice = None
        if not self.admin.table.workers:
            worker_advice = advise_worker(is_django=(await known_programs(self.admin)).is_django)
        return await self._read(page, query) | {"worker_advice": worker_advice}

    async def _read(self, page: str, query: Query) -> Document:
        match page:
            case "app":
                return await self.overview()
            case "tasks":
                return await self.queues.tasks(query)
            case "runs":
                return await self.runs.read(query)
            case "limits":
                return await self.limits(query)
            case "jobs":
                return await self.jobs(query) | await self.schedules(query)
            case "slots":
                return await self.slots()
        return await self.component(query)

    async def overview(self) -> Document:
        """Return health, queues, workers, traffic and failures."""
        traffic, health, queues = await asyncio.gather(
            read_traffic(self.admin),
            read_health(self.admin, REPORT_SECONDS, self._history, self.source.store),
            self.queues.overview(),
        )
        del health["events"][EVENTS_SHOWN:]
        now = time.monotonic()
        if traffic["workers"] and (not self._traffic or self._traffic[-1][0] <= now - 1.0):
            self._traffic.append((now, traffic["total"]))
        status = await read_status(self.admin) | health
        tasks = {task["name"] for queue in queues["figures"]["queues"] for task in queue["tasks"]}
        failing = [row for row in status["failing"] if row["component"] not in tasks]  # tasks have their own groups
        charts = {name: chart((at, total[name]) for at, total in self._traffic) for name in ("calls", "p99", "errors")}
        return queues | {
            "status": status, "failures": group_failures(failing), "traffic": traffic, "charts": charts,
            "colors": self._assign_colors(), "reasons": select_reasons(status, has_tasks=bool(tasks)),
            "methods": order_methods(traffic["methods"]),
        }  # fmt: skip

    async def slots(self) -> Document:
        """Return the slots of each component with their owners."""
        components = (await read_status(self.admin))["components"]
        for component in components:
            slots = slots_of(self.admin, component["name"])
            component["cells"] = slots[:: math.ceil(len(slots) / CELLS_MAX) or 1]
            component["shares"] = Counter(slot["owner"] or "no owner" for slot in slots)
        return {"components": components, "colors": self._assign_colors()}

    async def component(self, query: Query) -> Document:
        """Return a page of keys, and either the details of one key or the reminders and messages of all."""
        declarations = self.admin.table.declarations
        tasks = (await known_programs(self.admin)).tasks_by_queue().values()
        others = {"jobs"}.union(*tasks) - {query.get("component")}  # they have pages of their own
        shown = [name for name in declarations if name not in others and not name.startswith(PREFIX)]
        names = sorted(shown, key=lambda name: (not declarations[name].kind.startswith("sharded"), name))
        name = query.get("component") or next(iter(names), None)
        if name is None:
            return {"components": []}
        declaration, search = self.admin.declaration(name), query.get("search", "").encode()
        async with self.inspect() as inspector:
            keys = await inspector.keys(name, search, query.get("after"), PAGE_ROWS)
            if search and not keys["keys"]:  # keys such as UUIDs are stored in quotes
                keys = await inspector.keys(name, b'"' + search.strip(), query.get("after"), PAGE_ROWS)
            address: Address | None = None
            if "key" in query or declaration.kind.startswith("singleton"):
                address = address_of(self.admin, name, query.binary("key") if "key" in query else None)
            elif search and len(keys["keys"]) == 1:
                address = address_of(self.admin, name, key_of(keys["keys"][0]))
            elif search and not keys["keys"]:  # a key without state still has an owner, and may have reminders
                with contextlib.suppress(InvalidArgument):
                    address = await find_address(self.admin, name, search)
            state = items = map_name = None
            if address is not None:
                state = await inspector.state(address)
                if state["maps"]:
                    map_name = query.get("map", state["maps"][0])
                    items = await inspector.items(address, map_name, "", query.get("items_after"), PAGE_ROWS)
            return await self._indexes(name, query) | {
                "components": names, "component": name, "declaration": declaration, "listing": keys, "state": state,
                "map_name": map_name, "map": items, "colors": self._assign_colors(),
                "reminders": await inspector.reminders(address or name, query.get("reminders_after"), PAGE_ROWS),
                "messages": await inspector.messages(address or name, query.get("messages_after"), PAGE_ROWS),
            }  # fmt: skip

    async def _indexes(self, component: str, query: Query) -> Document:
        """Return the indexes of a component, and the matches of a search or the reason why there are none."""
        matches = refusal = None
        if query.get("index"):
            try:
                since, before = query.get("since") or None, query.get("before") or None
                search = Search(component, query["index"], _parts(query), since, before, "reverse" in query)
                matches = await find_matches(self.admin, search, query.get("matches_after"), PAGE_ROWS)
            except (InvalidArgument, NotHappened) as error:  # the form stays, so that the search can be corrected
                refusal = str(error)
        return {"indexes": await list_indexes(self.admin, component), "matches": matches, "no_search": refusal}

    async def limits(self, query: Query) -> Document:
        """Return the limits, and the one whose holders and waiters are shown."""
        limits = await read_limits(self.admin)
        chosen = [limit for limit in limits if limit.name == query.get("limit")] or limits
        return {"limits": limits, "chosen": next(iter(chosen), None)}

    async def schedules(self, query: Query) -> Document:
        """Return a page of the schedules that the app has made at run time."""
        async with open_reader(self.admin, self.source.store) as reader:
            prefix, after = query.get("search", ""), query.get("after")
            return await list_schedules(self.admin, reader, prefix=prefix, after=after, limit=PAGE_ROWS)

    async def jobs(self, query: Query) -> Document:
        """Return the jobs with their stored records, also those that no running worker declares."""
        if "jobs" not in self.admin.table.declarations:
            return {"jobs": []}
        schedules, jobs = self.admin.jobs().schedules(), []
        async with self.inspect() as inspector:
            stored = (await inspector.keys("jobs", b"", None, len(schedules) + RETIRED_JOBS_MAX))["keys"]
            names = sorted({*schedules, *(row["key"] for row in stored)})
            heads = await asyncio.gather(
                *(inspector.head(address_of(self.admin, "jobs", name.encode())) for name in names)
            )
        for name, head in zip(names, heads, strict=True):
            schedule = schedules.get(name)
            if schedule is not None or head.value:
                record = msgspec.msgpack.decode(head.value[0], type=Record) if head.value else Record(0.0)
                times = [] if schedule is None or record.paused else itertools.islice(schedule.after(time.time()), 3)
                jobs.append(
                    {"name": name, "schedule": schedule and schedule.describe(), "times": list(times), "record": record}
                )
        chosen = [job for job in jobs if job["name"] == query.get("job")] or jobs
        return {"jobs": jobs, "chosen": next(iter(chosen), None)}


def select_reasons(status: Document, *, has_tasks: bool) -> list[Document]:
    """Return the reasons that the app's page shows, the most telling first. It has room for only a few."""
    reasons: list[Document] = status["health"]["reasons"]
    if not has_tasks:
        return _order_reasons(reasons)
    if not status["workers"]:  # one banner reports that, in place of a reason for each task and queue
        reasons = [reason for reason in reasons if reason["kind"] not in ("no_owner", "no_worker", "queue_no_worker")]
    repeated = {("steps_failing", reason["component"]) for reason in reasons if reason["kind"] == "runs_failing"}
    return _order_reasons(
        [_reword(reason) for reason in reasons if (reason["kind"], reason["component"]) not in repeated]
    )


def _order_reasons(reasons: list[Document]) -> list[Document]:
    """Interleave the kinds of reasons, the worst first, so that many reasons of one kind hide no other kind."""

    def rank(reason: Document) -> tuple[int, bool, bool]:
        kind = reason["kind"]
        return STATUSES.index(Reason(**reason).status), kind != "store_down", not kind.startswith("queue_")

    by_kind: dict[str, list[Document]] = {}
    for reason in sorted(reasons, key=rank):
        by_kind.setdefault(reason["kind"], []).append(reason)
    return [reason for turn in itertools.zip_longest(*by_kind.values()) for reason in turn if reason is not None]


def order_methods(methods: Mapping[str, Document]) -> list[str]:
    """Return the names of methods: the failing ones first, and then the busiest."""
    return sorted(methods, key=lambda name: (-methods[name]["errors"], -methods[name]["calls"]))


def _reword(reason: Document) -> Document:
    is_of_django = reason["component"].startswith(DJANGO_PREFIX)
    return reason | {"text": without_django_step(reason["text"])} if is_of_django else reason


def group_failures(failing: list[Document]) -> list[Document]:
    """Return a row for each error, with the most widespread first.

    A worker reports only its latest failures of a component. If it may have left some out, the row ``is_partial``.
    """
    reported = Counter((row["worker"], row["component"]) for row in failing)
    by_error: dict[str, list[Document]] = {}
    for row in failing:
        by_error.setdefault(row["error"], []).append(row)
    groups: list[Document] = [
        {
            "error": error,
            "subjects": list({row["subject"]: row for row in rows}.values()),
            "actions": sorted({row["action"] for row in rows}),
            "workers": sorted({row["worker"] for row in rows}),
            "failures": sum(row["failures"] for row in rows),
            "failed_at": max(row["failed_at"] for row in rows),
            "retry_at": min(filter(None, (row["retry_at"] for row in rows)), default=None),
            "is_partial": any(reported[row["worker"], row["component"]] >= KEPT_MAX for row in rows),
        }
        for error, rows in by_error.items()
    ]
    return sorted(groups, key=lambda group: -len(group["subjects"]))


def _parts(query: Query) -> list[str]:
    """Return the words of a search by index. Only double quotes are special, so that O'Brien is a word."""
    words = shlex.shlex(query.get("parts", ""), posix=True)
    words.whitespace_split, words.quotes, words.commenters, words.escape = True, '"', "", ""
    try:
        return list(words)
    except ValueError:
        raise InvalidArgument(f"invalid parts {query['parts']!r}: close the double quote") from None
