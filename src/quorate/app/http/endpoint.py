"""Serves one operation: parse the request, ask ``authorize``, make the call, and encode its outcome."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from typing import Any, Final, TypeAlias, final

import msgspec
from fastapi import Request, Response
from starlette.concurrency import run_in_threadpool
from starlette.requests import ClientDisconnect

from quorate.app.common.transient import is_transient
from quorate.app.core.records.failures import CallPrevented
from quorate.app.http.events import (
    COMMENT,
    MEDIA_TYPE,
    NO_STORE,
    EventStream,
    RequestCounter,
    format_event,
    format_problem,
    retry_response,
    until_disconnect,
    until_shutdown,
)
from quorate.app.http.operations import Operation, RunPage, RunStatus
from quorate.app.http.parsing import ParsedRequest, RequestParser
from quorate.app.http.problems import HttpProblem, invalid, problem_of, unavailable
from quorate.app.http.results import json_encoder, wrap_at_to_conceal
from quorate.app.limits.records import check_group
from quorate.app.model.allow import Allow, HttpCall
from quorate.app.model.context import READ_ONLY, headers
from quorate.app.tasks.service.listing import find_runs
from quorate.app.workflows.outputs import Retried
from quorate.errors import (
    AccessDenied,
    CallFailed,
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    NoSuchRun,
    NotHappened,
    Overloaded,
    QuorateError,
    RunEnded,
    Unreachable,
)

__all__ = ["Authorize", "RouteHandler", "serve_by_verb"]

Authorize: TypeAlias = Callable[[Request, HttpCall], Awaitable[Allow | None] | Allow | None]

STREAM_IDLE_SECONDS: Final = 600.0
"""How long a component's stream may go without yielding a value."""
_JSON: Final = "application/json"


@final
class RouteHandler:
    """The handler of an operation's routes."""

    def __init__(
        self, operation: Operation, parser: RequestParser, authorize: Authorize, timeout: float, streams: RequestCounter
    ) -> None:
        self._operation = operation
        self._parser = parser
        self._authorize = authorize
        self._is_authorize_async = any(map(inspect.iscoroutinefunction, (authorize, type(authorize).__call__)))
        self._timeout = timeout
        self._streams = streams
        self._extensions = operation.definition.extensions
        self._reference_at = wrap_at_to_conceal(operation, (operation.program or operation.definition).cls.at)
        self._encode = json_encoder(operation.result, self._extensions.codec)
        self._answer: Callable[[ParsedRequest, Allow], Awaitable[Response]] = getattr(self, f"_{operation.action}")

    async def serve(self, request: Request, response: Response) -> Response:
        """Answer a request.

        ``response`` has the headers and cookies that the web app's FastAPI dependencies have set.
        """
        parsed = allow = None
        try:
            parsed = await self._parser.parse(request)
            allow = await self._ask_authorize(request, parsed.call)
            values = {**(allow.headers or {}), READ_ONLY: "1"} if parsed.may_only_read else allow.headers
            with headers(**values) if values else contextlib.nullcontext():
                answer = await self._answer(parsed, allow)
        except ClientDisconnect:
            answer = Response(status_code=499)  # nginx's code for a client that has left; it is only logged
        except Exception as error:
            if parsed is not None and allow is None and not isinstance(error, HttpProblem):  # authorize has raised it
                if _has_handler(request, error):
                    raise
                error = self._translate_authorize_error(error)
            answer = self._refuse(request, problem_of(error, self._extensions))
        answer.raw_headers += response.raw_headers
        # Forbid caching by default, because a cache cannot know that access depends on a cookie.
        answer.headers.setdefault("Cache-Control", NO_STORE)
        return answer

    def _refuse(self, request: Request, problem: HttpProblem) -> Response:
        if self._operation.action == "output" and problem.is_temporary and _accepts_events(request):
            return retry_response(problem, self._extensions)
        return problem.response(self._extensions)

    def _event_stream(self, parsed: ParsedRequest, events: AsyncGenerator[bytes]) -> Response:
        return EventStream(events, self._streams, self._extensions, functools.partial(self._refuse, parsed.request))

    # Authorization

    async def _ask_authorize(self, request: Request, call: HttpCall) -> Allow:
        answer: Any = (
            self._authorize(request, call)
            if self._is_authorize_async
            else await run_in_threadpool(self._authorize, request, call)
        )
        if inspect.isawaitable(answer):
            answer = await answer
        if isinstance(answer, Allow):
            return answer
        if answer is not None and answer is not False:
            advice = "await it" if inspect.isawaitable(answer) else "return q.Allow(principal)"
            text = f"authorize returned a {type(answer).__name__}, which refuses the request: {advice} to allow it"
            self._operation.definition.warn_once(text)
        if inspect.iscoroutine(answer):
            answer.close()
        raise HttpProblem("Forbidden")

    def _translate_authorize_error(self, error: Exception) -> Exception:
        """Return the error to report if ``authorize`` raises.

        The client must not mistake that error for an outcome of the call that it requested, which has not been made.
        """
        if self._extensions.exceptions.declared_class(error) is not None:
            return error
        if isinstance(error, (NotHappened, Indeterminate)):
            return unavailable("Overloaded" if isinstance(error, Overloaded) else "NotHappened", error)
        failure = RuntimeError("authorize has raised an error")
        failure.__cause__ = error
        return failure

    # Components

    def _run_handle(self, parsed: ParsedRequest) -> Any:
        return self._reference_at(parsed.call.key, timeout=self._timeout)

    async def _call(self, parsed: ParsedRequest, allow: Allow) -> Response:
        reference = self._reference_at(
            parsed.call.key, timeout=self._timeout, idempotency_key=_scoped_key(parsed, allow)
        )
        result = await getattr(reference, self._operation.name)(*parsed.call.arguments.values())
        return Response(self._encode(result), media_type=_JSON)

    async def _cast(self, parsed: ParsedRequest, allow: Allow) -> Response:
        await self._call(parsed, allow)
        return Response(status_code=202)

    async def _read(self, parsed: ParsedRequest, allow: Allow) -> Response:
        try:
            return await until_disconnect(parsed.request.receive, self._call(parsed, allow))
        except CallFailed as error:
            _raise_if_write_refused(parsed, error)
            raise

    async def _stream(self, parsed: ParsedRequest, allow: Allow) -> Response:
        reference = self._reference_at(parsed.call.key, timeout=STREAM_IDLE_SECONDS)

        async def events() -> AsyncGenerator[bytes]:
            if parsed.request.method == "HEAD":  # a link checker must not start the stream
                yield COMMENT
                return
            yield b""
            values = getattr(reference, self._operation.name)(*parsed.call.arguments.values())
            try:
                async with contextlib.aclosing(values):
                    async for value in values:
                        yield format_event(self._encode(value))
            except CallFailed as error:
                _raise_if_write_refused(parsed, error)
                raise
            yield format_event(b"null", name="end")  # without this event, a browser would reconnect

        return self._event_stream(parsed, events())

    # Workflows

    async def _start(self, parsed: ParsedRequest, allow: Allow) -> Response:
        run, task, arguments = self._run_handle(parsed), self._operation.task, parsed.call.arguments
        input = arguments["input"] if task is None else task._input_from_checked_arguments(dict(arguments))
        try:
            starting = run.start(input, group=allow.group, priority=allow.priority)
        except InvalidArgument as error:
            raise RuntimeError("authorize has returned an invalid group or priority") from error
        try:
            await _await_reporting_too_large(starting)
        except InvalidArgument as error:
            try:
                await run.status()
            except NoSuchRun:
                raise error from None
            # Do not pass on the error's text, which would reveal the input of the existing run.
            raise HttpProblem("AnotherInput", "use a new id for a new run") from None
        return Response(status_code=202)

    async def _signal(self, parsed: ParsedRequest, allow: Allow) -> Response:
        signal, value = self._operation.member, parsed.call.arguments["value"]
        await _await_reporting_too_large(
            self._run_handle(parsed).signal(signal, value, idempotency_key=_scoped_key(parsed, allow))
        )
        return Response(status_code=202)

    async def _cancel(self, parsed: ParsedRequest, allow: Allow) -> Response:
        await self._run_handle(parsed).cancel()
        return Response(status_code=202)

    async def _resume(self, parsed: ParsedRequest, allow: Allow) -> Response:
        try:
            await self._reference_at(
                parsed.call.key, timeout=self._timeout, idempotency_key=_scoped_key(parsed, allow)
            ).resume()
        except NoSuchRun, RunEnded:
            raise
        except InvalidArgument:
            # Do not pass on the error's text, which would reveal the names of steps and runs.
            raise HttpProblem("NotResumable", "an operator has to repair it") from None
        return Response(status_code=202)

    async def _status(self, parsed: ParsedRequest, allow: Allow) -> Response:
        return _status_response(await until_disconnect(parsed.request.receive, self._run_handle(parsed).status()), 200)

    async def _list(self, parsed: ParsedRequest, allow: Allow) -> Response:
        operation, arguments = self._operation, parsed.call.arguments
        if allow.group is None:  # refuse, or the client would see the runs of all groups
            operation.definition.warn_once("a list of runs is refused: return q.Allow(principal, group=...) for it")
            raise HttpProblem("Forbidden")
        try:
            check_group(allow.group)
        except InvalidArgument as error:
            raise RuntimeError("authorize has returned an invalid group") from error

        async def read_page() -> Response:
            assert operation.program is not None
            listing = find_runs(operation.program.cls, group=allow.group, **arguments)
            runs = [msgspec.convert(run, RunStatus, from_attributes=True) async for run in listing]
            # Return a cursor only for a full page, where it points to the last run. Otherwise it might reveal a run of
            # another group.
            cursor = listing.cursor if len(runs) == arguments["limit"] else None
            return Response(msgspec.json.encode(RunPage(runs, cursor)), media_type=_JSON)

        try:
            return await until_disconnect(parsed.request.receive, asyncio.wait_for(read_page(), self._timeout))
        except TimeoutError:
            raise Unreachable(f"{operation.shown} has not filled a page within {self._timeout:g} s") from None
        except InvalidArgument as error:
            if arguments["cursor"] is None:
                raise RuntimeError("the runs cannot be listed in this process") from error
            raise invalid("cursor", "invalid cursor: pass that of the last page with the same conditions") from None

    async def _result(self, parsed: ParsedRequest, allow: Allow) -> Response:
        run = self._run_handle(parsed)

        async def wait() -> Response:
            try:
                result = run.result(timeout=parsed.wait)
                value = await (until_shutdown(result) if parsed.wait else result)
                return Response(self._encode(value), media_type=_JSON)
            except QuorateError as error:
                if not is_transient(error):
                    raise
            # The wait has timed out, or failed because of an outage. Ask whether the run is still going on.
            status = await run.status()
            if status.ended is None:
                return _status_response(status, 202)
            return Response(self._encode(await run.result(timeout=self._timeout)), media_type=_JSON)

        try:
            with self._streams.count_request() if parsed.wait else contextlib.nullcontext():
                return await until_disconnect(parsed.request.receive, wait())
        except NoSuchRun:
            raise
        except InvalidArgument as error:  # this is the server's fault, so do not answer 422
            raise RuntimeError("the result of a run does not fit its type in this process") from error

    async def _output(self, parsed: ParsedRequest, allow: Allow) -> Response:
        run = self._run_handle(parsed)

        async def events() -> AsyncGenerator[bytes]:
            try:
                # Yielding empty bytes sends the HTTP status 200 before the first item. Skip that for an ended run,
                # whose HTTP status must be 204 if it has no items.
                if (await run.status()).ended is None:
                    yield b""
                async for number, item in run.events(self._operation.member, after=parsed.after):
                    if isinstance(item, Retried):
                        yield format_event(msgspec.json.encode(item), name="retried", number=number)
                    else:
                        yield format_event(self._encode(item), number=number)
            except QuorateError as error:
                if not is_transient(error):
                    raise
                # Send the error as an event, even if the Accept header does not ask for an event stream.
                yield format_problem(problem_of(error, self._extensions), self._extensions)

        return self._event_stream(parsed, events())


def serve_by_verb(handlers: Mapping[str, RouteHandler]) -> Callable[[Request, Response], Awaitable[Response]]:
    """Return the endpoint for all verbs of a path."""

    async def serve(request: Request, response: Response) -> Response:
        return await handlers[request.method].serve(request, response)

    return serve


def _accepts_events(request: Request) -> bool:
    ranges = ",".join(request.headers.getlist("Accept")).lower().split(",")
    return any(media_range.partition(";")[0].strip() == MEDIA_TYPE for media_range in ranges)


def _raise_if_write_refused(parsed: ParsedRequest, error: CallFailed) -> None:
    """Raise HttpProblem if a method has failed because its request may only read."""
    if parsed.may_only_read and isinstance(error, CallPrevented) and error.original.type == AccessDenied.__name__:
        raise HttpProblem("Forbidden", "a request from another site may only read: use POST") from None


def _has_handler(request: Request, error: Exception) -> bool:
    """Return whether the web app has its own handler for an error, as it does for ``HTTPException``."""
    handlers = getattr(request.app, "exception_handlers", ())
    return any(cls in handlers for cls in type(error).__mro__ if cls is not Exception)


def _scoped_key(parsed: ParsedRequest, allow: Allow) -> str | None:
    """Return the request's idempotency key combined with its principal (the user that ``authorize`` named).

    Another user who sends the same key therefore does not get this user's result.
    """
    key = parsed.idempotency_key
    return None if key is None else f"http {len(key)} {key} {allow.principal}"


async def _await_reporting_too_large(request: Awaitable[None]) -> None:
    try:
        await request
    except LimitExceeded:
        raise HttpProblem("TooLarge", "the store has no room for this value") from None


def _status_response(status: object, code: int) -> Response:
    return Response(msgspec.json.encode(msgspec.convert(status, RunStatus, from_attributes=True)), code, None, _JSON)
