"""Consul's own catalog of services: the requests of its agent and health APIs, and what their answers mean.

Each process registers a service of its own with its agent. A TTL check, ``ID:alive``, passes while the process renews
it. An instance that is failing or draining has a second check, which is critical and named after that status. So Consul
leaves it out of DNS, and readers can tell it from an instance whose process is gone.

`quorate.services` decides when to send these requests.
"""

from __future__ import annotations

import contextlib
import math
import re
import time
from collections.abc import Mapping
from typing import Any, Final, final
from urllib.parse import quote

from quorate.backends.consul.blocking import BlockingQuery
from quorate.backends.consul.service import Consul
from quorate.backends.consul.wire import AgentConnection, Answer
from quorate.client.flow import Flow, Pause
from quorate.errors import ConnectionLost, InvalidArgument, NoQuorum, QuorateError, Rejected

__all__ = ["Catalog", "Record", "check_metadata"]

type Record = dict[str, Any]
"""An instance: service, address, port, tags, metadata, weight, status and reason."""

WEIGHT: Final = "quorate-weight"
"""Key of the metadata with the exact weight. Consul's own weights are integers."""
WEIGHT_MAX: Final = 65_535
WAIT_SECONDS: Final = 10
"""How long a blocking query for one service stays open."""
WAIT_ALL_SECONDS: Final = 1
"""The wait of a blocking query for all services. No single query covers both their checks and their registrations."""
RETRY_SECONDS: Final = 0.1
GOODBYE_SECONDS: Final = 1.0
READS_AT_ONCE: Final = 8


def check_metadata(metadata: Mapping[str, str]) -> None:
    """Raise InvalidArgument for metadata that Consul would refuse."""
    if len(metadata) > 63:
        raise InvalidArgument(f"too much metadata for Consul: {len(metadata)} keys, at most 63 are allowed")
    for key, value in metadata.items():
        if not re.fullmatch(r"(?!consul-)[A-Za-z0-9_-]{1,128}", key) or len(value.encode(errors="replace")) > 512:
            raise InvalidArgument(
                f"invalid metadata {key!r} for Consul: a key has 1 to 128 letters, digits, '-' or '_' and does not "
                "begin with 'consul-', and a value has at most 512 bytes"
            )


def _definition(id: str, record: Record, ttl: float) -> dict[str, Any]:
    """Return the body of a registration."""
    checks = [
        {
            "CheckID": f"{id}:alive",
            "Name": "process is alive",
            "Status": "passing",
            "TTL": f"{ttl:.3f}s",
            "DeregisterCriticalServiceAfter": "1m",  # the minimum that Consul allows
        }
    ]
    if (status := record["status"]) != "passing":
        checks.append(
            {"CheckID": f"{id}:{status}", "Name": status, "Status": "critical", "TTL": "24h", "Notes": record["reason"]}
        )
    weight = min(max(round(record["weight"]), 1), WEIGHT_MAX)
    return {
        "ID": id,
        "Name": record["service"],
        "Address": record["address"],
        "Port": record["port"],
        "Tags": record["tags"],
        "Meta": {**record["metadata"], WEIGHT: repr(record["weight"])},
        "Weights": {"Passing": weight, "Warning": weight},
        "Checks": checks,
    }


def _record(entry: Mapping[str, Any]) -> Record | None:
    """Return the instance in an entry of the health API, or None if it is ours and its process is gone."""
    service, checks = entry["Service"], entry["Checks"] or []
    metadata = dict(service.get("Meta") or {})
    warnings = [check for check in checks if check["Status"] == "warning"]
    weight = (service.get("Weights") or {}).get("Warning" if warnings else "Passing", 1)
    failed = [check for check in checks if check["Status"] == "critical"] or ([] if weight else warnings)
    if is_ours := WEIGHT in metadata:
        if any(check["CheckID"] == f"{service['ID']}:alive" for check in failed):
            return None
        with contextlib.suppress(ValueError):
            weight = float(metadata.pop(WEIGHT))
    status, reason = "passing", ""
    for check in failed:
        if check["CheckID"].startswith(("_node_maintenance", "_service_maintenance:", f"{service['ID']}:draining")):
            status, reason = "draining", check["Notes"]
            break
        status, reason = "failing", (is_ours and check["Notes"]) or check["Output"].strip() or check["Name"]
    return {
        "service": service["Service"],
        "address": service["Address"] or entry["Node"]["Address"],
        "port": service.get("Port", 0),
        "tags": tuple(service.get("Tags") or ()),
        "metadata": metadata,
        "weight": float(weight) if 0 < weight < math.inf else 1.0,
        "status": status,
        "reason": reason,
    }


def _health_path(service: str) -> str:
    return f"/v1/health/service/{quote(service, safe='')}"


@final
class Catalog:
    """The catalog behind one client in one process."""

    def __init__(self, consul: Consul) -> None:
        self._consul = consul

    @property
    def agent(self) -> int:
        """The number of the agent in use. A registration belongs to the agent that accepted it."""
        return self._consul.agents.current

    def _check_open(self) -> None:
        if self._consul.over:
            raise Rejected("the client is closed")

    def _ask_all(self, method: str, paths: list[str], deadline: float, body: Any = None) -> Flow[list[Answer]]:
        """Send requests that are safe to repeat, until agents answer them."""
        while True:
            self._check_open()
            replies = [self._consul.agents.ask(method, path, body) for path in paths]
            try:
                for reply in replies:
                    yield reply.within(max(deadline - time.monotonic(), 0.0))
                return [reply.wait() for reply in replies]
            except NoQuorum, ConnectionLost:
                if deadline - time.monotonic() <= 2 * RETRY_SECONDS:
                    raise
            yield Pause(RETRY_SECONDS)

    def register(self, id: str, record: Record, ttl: float, timeout: float) -> Flow[None]:
        """Register an instance, or replace what is registered under its id."""
        deadline = time.monotonic() + timeout
        path = "/v1/agent/service/register?replace-existing-checks=true"
        yield from self._ask_all("PUT", [path], deadline, _definition(id, record, ttl))
        yield from self.renew(id, max(deadline - time.monotonic(), 0.0))  # a check that had expired stays critical

    def renew(self, id: str, timeout: float) -> Flow[bool]:
        """Report that the process is alive. Return False if the instance has to be registered again."""
        self._check_open()
        try:
            answer: Answer = yield self._consul.agents.ask("PUT", f"/v1/agent/check/pass/{id}:alive").within(timeout)
        except ConnectionLost:  # older agents answer 500 for an unknown check
            return False
        return answer.status == 200

    def deregister(self, id: str, timeout: float) -> Flow[None]:
        """Remove an instance."""
        self._check_open()
        yield self._consul.agents.ask("PUT", f"/v1/agent/service/deregister/{id}").within(timeout)

    def abandon(self, id: str) -> None:
        """Try once to remove an instance, even if the client is closed. Blocks."""
        connection = AgentConnection(self._consul.agents, leaves=False)
        with contextlib.closing(connection), contextlib.suppress(QuorateError):
            connection.ask("PUT", f"/v1/agent/service/deregister/{id}", timeout=GOODBYE_SECONDS)

    def read(self, service: str | None, timeout: float) -> Flow[list[Record]]:
        """Return the instances of a service, or of all, in the order of their last registration."""
        deadline = time.monotonic() + timeout
        if service is None:
            [listed] = yield from self._ask_all("GET", ["/v1/catalog/services"], deadline)
            paths = [_health_path(name) for name in listed.body or ()]
        else:
            paths = [_health_path(service)]
        entries: list[Any] = []
        for start in range(0, len(paths), READS_AT_ONCE):
            for answer in (yield from self._ask_all("GET", paths[start : start + READS_AT_ONCE], deadline)):
                entries += answer.body or ()
        entries.sort(key=lambda entry: entry["Service"]["ModifyIndex"])
        return [record for entry in entries if (record := _record(entry)) is not None]

    def connection(self) -> BlockingQuery:
        """Return a connection for :meth:`wait`, which another thread can interrupt."""
        return BlockingQuery(self._consul.agents)

    def wait(self, connection: BlockingQuery, service: str | None, seen: tuple[int, ...]) -> tuple[int, ...]:
        """Block for a while, until the version of a service, or of all, differs from ``seen``. Return the version."""
        self._check_open()
        path = "/v1/health/state/critical" if service is None else _health_path(service)
        seconds = WAIT_ALL_SECONDS if service is None else WAIT_SECONDS
        index = max(seen[0], 1) if seen else 0  # 0 does not block
        revision = connection.ask(f"{path}?", index, seconds).revision
        if service is not None:
            return (revision,)
        return revision, connection.ask("/v1/catalog/services?", 0, seconds).revision
