"""Errors as ``application/problem+json`` (RFC 9457). The status says whether the call happened.

A client sees the text of an error only if the error is declared, or is about its own request. Other texts may name
workers, addresses and data.
"""

from __future__ import annotations

import logging
import time
from typing import Any, Final, final

from fastapi import Response
from pydantic import PydanticUserError

from quorate.app.core.records.failures import ActivationFailed, FailedInOutage
from quorate.app.http.results import json_encoder, shown_attributes
from quorate.app.model.extensions import Extensions
from quorate.app.workflows.journal.records import shorten
from quorate.errors import (
    CallFailed,
    Canceled,
    Compacted,
    ConfigError,
    Indeterminate,
    InvalidArgument,
    NoSuchRun,
    NotHappened,
    Overloaded,
    RunEnded,
    WaitTimeout,
)

__all__ = ["MEDIA_TYPE", "TYPES", "HttpProblem", "invalid", "problem_of", "unavailable"]

MEDIA_TYPE: Final = "application/problem+json"
DETAIL_CHARACTERS_MAX: Final = 1000
TYPES: Final = {
    "Forbidden": (403, "The request is not allowed"),
    "NoSuchRun": (404, "There is no such run"),
    "AnotherInput": (409, "The run was started with another input"),
    "RunEnded": (409, "The run has ended"),
    "NotResumable": (409, "The run cannot be resumed in this way"),
    "Canceled": (409, "The run was canceled"),
    "WaitTimeout": (409, "A wait of the run has timed out"),
    "Compacted": (410, "These events no longer exist"),
    "TooLarge": (413, "The request is too large"),
    "NotJson": (415, "The request needs Content-Type: application/json"),
    "Compressed": (415, "The body must not have a Content-Encoding"),
    "InvalidArgument": (422, "The request is invalid"),
    "Overloaded": (429, "The service is overloaded, and nothing has happened"),
    "Failed": (500, "The request has failed"),
    "NotHappened": (503, "The service is not available, and nothing has happened"),
    "Indeterminate": (504, "The request may or may not have taken effect"),
}
"""The status and the title of each type of problem that is not a declared error."""
_ERRORS_WITH_SHOWN_TEXT: Final = (RunEnded, InvalidArgument)
_ERRORS_WITH_HIDDEN_TEXT: Final = (NoSuchRun, Canceled, WaitTimeout)
"""The client does not get the text of these errors. It may name other runs, or the hosts of an outage."""
_TEMPORARY_ERRORS: Final = (Overloaded, NotHappened, Indeterminate)
LOG_PAUSE_SECONDS: Final = 1.0
"""The shortest time between two log lines about an overload or outage with the same class of error."""

_log = logging.getLogger("quorate.app")
_quiet_until: Final[dict[type, float]] = {}
"""For each class of error, the time at which it may be logged again. Otherwise every request would log an outage."""


@final
class HttpProblem(Exception):
    """The answer to a request that has failed. ``members`` are added to its JSON object."""

    def __init__(self, type: str, detail: str = "", **members: Any) -> None:
        status, title = TYPES.get(type, (500, type))
        detail = shorten(detail, DETAIL_CHARACTERS_MAX)  # it may quote the request
        self.members: Final = {"type": type, "title": title, "status": status, "detail": detail, **members}

    @property
    def is_temporary(self) -> bool:
        """Whether the status stands for overload or an outage."""
        return self.members["status"] in (429, 503, 504)

    def encode(self, extensions: Extensions) -> bytes:
        """Return the problem as one line of JSON."""
        return json_encoder(Any, extensions.codec)(self.members)

    def response(self, extensions: Extensions) -> Response:
        """Return the problem as a whole response."""
        status = self.members["status"]
        headers = {"Retry-After": "1"} if status in (429, 503) else None
        if self.members["type"] == "Compressed":
            headers = {"Accept-Encoding": "identity"}  # RFC 9110 §12.5.3
        return Response(self.encode(extensions), status, headers, MEDIA_TYPE)


def invalid(field: str, detail: str) -> HttpProblem:
    """Return the HTTP error for an invalid argument, parameter or header."""
    return HttpProblem("InvalidArgument", detail, field=shorten(field, DETAIL_CHARACTERS_MAX))


def unavailable(name: str, cause: Exception) -> HttpProblem:
    """Return the HTTP error for an overload or an outage. ``cause`` is only logged: the client must not see it."""
    if (now := time.monotonic()) >= _quiet_until.get(type(cause), now):
        _quiet_until[type(cause)] = now + LOG_PAUSE_SECONDS
        _log.warning("an HTTP request has ended with %s: %s: %s", name, type(cause).__name__, shorten(str(cause)))
    return HttpProblem(name, "the log of the web server has the cause")


def problem_of(error: Exception, extensions: Extensions) -> HttpProblem:
    """Return the problem for an error of a call. Logs an error that no worker has logged."""
    if isinstance(error, HttpProblem):
        return error
    exceptions = extensions.exceptions
    if (declared := exceptions.declared_class(error)) is not None:
        name, status = declared.__name__, exceptions.statuses[declared]
        problem = HttpProblem(name, exceptions.text_of(error), title=name, status=status)
        try:
            problem.members["attributes"] = shown_attributes(error, extensions)
            problem.encode(extensions)
        except (TypeError, ValueError, OverflowError, RecursionError, PydanticUserError) as failure:
            _log.warning("the attributes of %s cannot be sent as JSON: %s", name, failure)
            problem.members["attributes"] = {}
        return problem
    if isinstance(error, Compacted) and error.first_available is not None:
        return HttpProblem("Compacted", str(error), after=error.first_available - 1)
    for cls in (*_ERRORS_WITH_HIDDEN_TEXT, *_ERRORS_WITH_SHOWN_TEXT):  # NoSuchRun is an InvalidArgument
        if isinstance(error, cls):
            return HttpProblem(cls.__name__, str(error) if cls in _ERRORS_WITH_SHOWN_TEXT else "")
    for temporary in _TEMPORARY_ERRORS:
        if isinstance(error, temporary):
            return unavailable(temporary.__name__, error)
    if isinstance(error, ActivationFailed):
        return unavailable("NotHappened", error)
    if isinstance(error, FailedInOutage):  # a part of the method's work may be done
        return unavailable("Indeterminate", error)
    if isinstance(error, CallFailed):
        return HttpProblem("Failed")
    if isinstance(error, ConfigError):  # the app is not running here
        return unavailable("NotHappened", error)
    _log.error("an HTTP request has failed", exc_info=error)
    return HttpProblem("Failed")
