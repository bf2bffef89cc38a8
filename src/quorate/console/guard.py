"""Lets only the operator's own browser in.

The token keeps out other users of this machine. The check of Host keeps out websites whose name resolves to loopback,
and that of Origin keeps other pages from using the cookie.

A browser sends a cookie to every port of its host, so any other local server could collect it. Therefore the pages are
under a random path, and the cookie is limited to that path.
"""

from __future__ import annotations

import re
import secrets
from typing import Final, final

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

__all__ = ["FIRST_VISIT", "LOOPBACK", "Guard"]

FIRST_VISIT: Final = "first_visit"
"""The query parameter that asks the server to choose the first page. The login link redirects to ``/`` with it."""
LOOPBACK: Final = re.compile(r"(localhost|127(\.\d{1,3}){3}|\[::1\])(:(?P<port>\d{1,5}))?", re.IGNORECASE | re.ASCII)
"""Any port is fine, because a tunnel or a container may map it."""
COOKIE: Final = "quorate-console"
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}


@final
class Guard:
    """ASGI middleware for HTTP requests."""

    def __init__(self, app: ASGIApp, token: str) -> None:
        self._app = app
        self._token = token
        self._root = f"/{secrets.token_hex(8)}"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request, or pass it on."""

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(HEADERS)
            await send(message)

        if scope["path"].startswith(f"{self._root}/"):
            scope = {**scope, "path": scope["path"].removeprefix(self._root)}
        await (self._intercept(Request(scope)) or self._app)(scope, receive, send_with_headers)

    def _intercept(self, request: Request) -> Response | None:
        host = LOOPBACK.fullmatch(request.headers.get("host", ""))
        if host is None:
            return PlainTextResponse("The console answers only as localhost. Reach it through a tunnel.", 421)
        origin = request.headers.get("origin")
        if origin != f"http://{host[0]}" and (origin is not None or request.method not in ("GET", "HEAD")):
            return PlainTextResponse("The console takes requests only from its own pages.", 403)
        if self._is_token(request.query_params.get("token", "")):
            url = request.url.remove_query_params("token")
            if url.path == "/" and not url.query:
                url = url.replace(query=FIRST_VISIT)
            response = RedirectResponse(url.replace(path=self._root + url.path), 303)
            response.set_cookie(COOKIE, self._token, path=f"{self._root}/", httponly=True, samesite="lax")
            return response
        if not self._is_token(request.cookies.get(COOKIE, "")):
            return PlainTextResponse("Open the link with the token that the console printed when it started.", 401)
        return None

    def _is_token(self, text: str) -> bool:
        return secrets.compare_digest(text.encode(), self._token.encode())
