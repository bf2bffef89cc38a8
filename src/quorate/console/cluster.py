"""Watches the health of the cluster, and keeps a few minutes of history for the charts."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from typing import Final, final

from quorate._durations import format_duration
from quorate.aio import Client
from quorate.app.admin.state import Document
from quorate.console.display import HISTORY_SECONDS, chart
from quorate.errors import AccessDenied, QuorateError
from quorate.node.cluster.split_brain import WAITING, second_cluster_reports
from quorate.node.reports.lost_files import describe_loss
from quorate.node.reports.rollbacks import history_alarms
from quorate.node.reports.snapshots import describe_snapshots
from quorate.node.reports.standing import describe_role, describe_waits, needed_members
from quorate.store.views import Limit

__all__ = ["Monitor", "Survey"]

type Survey = Callable[[], list[Document]]
"""Asks each member for its status, as ``quorate status --json`` does. It blocks."""

SAMPLE_SECONDS: Final = 2.0
CONFIRM_SECONDS: Final = 1.0
SILENT_SECONDS: Final = 5.0
LAG_ENTRIES: Final = 10_000
SLOW_DISK_SECONDS: Final = 0.1
FULL_SHARE: Final = 0.8
_LIMITS: Final = {"keys": Limit.KEYS, "bytes": Limit.STORE_BYTES, "sessions": Limit.SESSIONS}

_log = logging.getLogger("quorate.console")


@final
class Monitor:
    """The latest view of the cluster. Other services have no ``survey``."""

    def __init__(self, client: Client, survey: Survey | None) -> None:
        self.alarms: list[str] = []
        self._client = client
        self._survey = survey
        self._members: dict[str, Document] = {}
        self._service: Document = {}
        self._surveyed_at = 0.0
        self._reading: asyncio.Task[None] | None = None
        self._read_error: str | None = None
        self._survey_error: str | None = None
        self._series: dict[str, deque[tuple[float, float]]] = defaultdict(lambda: deque(maxlen=HISTORY_SECONDS))

    @property
    def outage(self) -> str | None:
        """Why the cluster has no quorum, by the last survey or the last linearizable read."""
        return self._survey_error or self._read_error

    async def aclose(self) -> None:
        """End the read that is under way."""
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait([self._reading])

    async def run(self) -> None:
        """Sample the cluster. Never returns."""
        while True:
            await asyncio.sleep(SAMPLE_SECONDS)
            try:
                await self.sample()
            except Exception:  # the last view must not pass for a current one
                _log.exception("cannot read the status of the cluster")
                self.alarms = ["The console cannot read the status of the members, so it is stale. See the log."]

    async def sample(self) -> None:
        """Check for a quorum, and ask the members. Neither waits for the other, because both are slow in an outage."""
        await self.confirm()
        error = None
        try:
            if self._survey is None:
                self._service = await self._client.status()
            else:
                self._update(await asyncio.to_thread(self._survey))
        except QuorateError as raised:
            error = str(raised)
        if self._survey is not None and not any(member.get("leader") for member in self._answering()):
            error = "There is no leader. A majority of the members must run and reach each other."
        self._survey_error, self.alarms = error, list(self._find_alarms())

    async def confirm(self) -> bool:
        """Make a linearizable read, and return whether it has ended within a moment. Until then, nothing is known."""
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._read())
        done, _ = await asyncio.wait([self._reading], timeout=CONFIRM_SECONDS)
        return bool(done)

    async def _read(self) -> None:
        start, error = time.monotonic(), None
        try:
            with contextlib.suppress(AccessDenied):  # a narrow grant leaves only the members' word for it
                await self._client.get(".quorate/console")
                reads = self._series["read"]
                if not reads or reads[-1][0] <= start - 1.0:  # pages read too, and the series has a fixed length
                    reads.append((start, time.monotonic() - start))
        except QuorateError as raised:
            error = str(raised)
        self._read_error = error

    def _update(self, members: list[Document]) -> None:
        now, writes, syncs = time.monotonic(), [], []
        lags: dict[str, int] = {}
        newest = max(member.get("commit", 0) for member in members)
        for member in members:
            if member.get("role") == "leader":  # its figures are from one moment, unlike the answers of all members
                lags |= {name: peer["lag"] for name, peer in member["followers"].items()} | {member["name"]: 0}
        for member in members:
            before = self._members.get(member["address"], {})
            member.setdefault("name", before.get("name", member["address"]))
            member["label"] = describe_role(member)
            if "term" not in member:
                continue
            member["lag"] = lags.get(member["name"], max(newest - member["applied"], 0))
            if "term" in before and member["uptime"] > before["uptime"]:
                if member["role"] == "leader":
                    writes.append(max(member["commit"] - before["commit"], 0) / (now - self._surveyed_at))
                if (count := member["disk"].get("syncs", 0) - before["disk"].get("syncs", 0)) > 0:
                    member["sync"] = (member["disk"]["sync_sum_us"] - before["disk"]["sync_sum_us"]) / count / 1e6
                    syncs.append(member["sync"])
        for name, values in (("writes", writes), ("disk", syncs)):
            if values:
                self._series[name].append((now, max(values)))
        self._members, self._surveyed_at = {member["address"]: member for member in members}, now

    def _answering(self) -> list[Document]:
        return [member for member in self._members.values() if "term" in member]

    def _usage(self) -> list[Document]:
        member = max(self._answering(), key=lambda member: member["applied"], default={})
        return [
            {"name": limit.name.lower(), "used": member["store"][field], "limit": member["limits"][str(limit.value)]}
            for field, limit in _LIMITS.items()
            if "store" in member
        ]

    def _find_alarms(self) -> Iterator[str]:
        for member in needed_members(list(self._members.values())):
            name = member["name"]
            yield from (f"Node {wait}." for wait in describe_waits(member))
            if "term" not in member:
                if WAITING not in member:
                    yield f"Member {name} does not answer: {member['error']}"
                continue
            if member.get("trouble"):
                yield f"Member {name}: {member['trouble']}"
            if member["disk"].get("lost"):
                yield f"Member {name}: {describe_loss(member['disk']['loss'], member['address'])}."
                continue
            if member["disk"].get("full"):
                yield f"The disk of {name} is full. It cannot write until you free some space."
            if trouble := describe_snapshots(member):
                yield f"Member {name}: {trouble}."
            if member.get("sync", 0) > SLOW_DISK_SECONDS:
                yield f"The disk of {name} takes {format_duration(member['sync'])} for a sync. Check what else uses it."
            if member["lag"] > LAG_ENTRIES:
                yield f"Member {name} is {member['lag']:,} entries behind. Check its disk and network."
            if not member["leader"] and member["uptime"] > SILENT_SECONDS:
                yield f"Member {name} is running, but has no contact with a leader."
        for report in second_cluster_reports(self._members.values()):
            yield f"{report[0].upper()}{report[1:]}."
        for alarm in history_alarms(list(self._members.values())):
            yield f"Member {alarm}."
        for usage in self._usage():
            if usage["used"] >= FULL_SHARE * usage["limit"] > 0:
                share = usage["used"] / usage["limit"]
                yield f"The store is at {share:.0%} of its limit {usage['name']}. Raise it with `quorate limits`."

    def page(self) -> Document:
        """Return what the cluster page shows."""
        leaders = [member for member in self._answering() if member["role"] == "leader"]
        return {
            "members": sorted(self._members.values(), key=lambda member: member["name"]),
            "answering": len(self._answering()),
            "leader": max(leaders, key=lambda member: member["term"], default=None),
            "server": self._service,
            "usage": self._usage(),
            "charts": {name: chart(self._series[name]) for name in ("writes", "disk", "read")},
        }
