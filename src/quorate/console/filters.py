"""The filter of a list of runs as the parameters of a link. Cancel and resume take the same parameters."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

from quorate.app.admin.run_rows import RunFilter
from quorate.console.query import Query
from quorate.errors import InvalidArgument

__all__ = ["check_conditions", "conditions_in", "conditions_of", "read_filter", "time_in"]

TEXTS: Final = ("workflow", "queue", "status", "stage", "group", "reason", "failure", "line", "arguments")
"""These parameters have the names of the filter's fields."""
TIMES: Final = ("older", "since", "before")
"""``older`` is an age in minutes."""


def check_conditions(query: Query, *, others: tuple[str, ...]) -> None:
    """Raise InvalidArgument for an unknown, repeated or blank parameter. Ignoring it could select too many runs."""
    for name, text in query.items():
        if name not in (*TEXTS, *TIMES, *others):
            raise InvalidArgument(f"unknown condition {name!r}: expected one of {', '.join((*TEXTS, *TIMES))}")
        if name in query.repeated:
            raise InvalidArgument(f"this link has {name!r} more than once: keep one value")
        if text.isspace():
            raise InvalidArgument(f"a blank {name!r} would select every run: enter a text, or clear the field")


def conditions_in(query: Query) -> dict[str, str]:
    """Return the parameters that belong to the filter, without the empty fields that a form sends."""
    return {name: query[name] for name in (*TEXTS, *TIMES) if query.get(name)}


def conditions_of(filter: RunFilter) -> dict[str, str]:
    """Return the parameters for a filter that has no times."""
    return {name: getattr(filter, name) for name in TEXTS if getattr(filter, name)}


def read_filter(query: Query) -> RunFilter:
    """Return the filter that a request describes. Raises InvalidArgument."""
    conditions = conditions_in(query)
    before = query.moment("before")
    if "older" in conditions:
        try:
            limit = datetime.now(UTC) - timedelta(minutes=query.integer("older"))
        except OverflowError:
            raise InvalidArgument(f"invalid age of {query['older']} minutes: expected a smaller number") from None
        before = limit if before is None else min(before, limit)
    # Spaces at the ends of a typed name or error are a typing mistake. In the other texts they can narrow the filter.
    texts = {
        name: conditions.get(name, "").strip() if name in ("workflow", "reason", "line") else conditions.get(name, "")
        for name in TEXTS
    }
    return RunFilter(since=query.moment("since"), before=before, **texts)


def time_in(query: Query, name: str) -> str:
    """Return a time for a field of a form, in UTC. A browser would drop one that has an offset, or is invalid."""
    try:
        moment = query.moment(name)
    except InvalidArgument:
        return ""
    return "" if moment is None else moment.isoformat()[:19]
