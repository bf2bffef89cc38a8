"""A mock of a model provider that allows 20 requests at once and 50 a second. It knows nothing of Quorate."""

import asyncio
import contextlib
import socket
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator

import uvicorn
from fastapi import FastAPI, Request, Response
from fastapi.responses import PlainTextResponse, StreamingResponse

AT_ONCE = 20
PER_SECOND = 50


class Provider:
    """Each word of an answer takes ``seconds``. Every ``busy_every``-th request gets a 429, whatever the load."""

    def __init__(self, seconds: float = 0.1, busy_every: int = 200, now: Callable[[], float] = time.monotonic) -> None:
        self.log: list[str] = []
        self.requests = self.open = self.most_open = self.excess = 0
        self.knows_french = False
        self._seconds, self._busy_every, self._now = seconds, busy_every, now
        self._starts: deque[float] = deque(maxlen=PER_SECOND)
        self.api = FastAPI()
        self.api.post("/analyze")(self.analyze)
        self.api.post("/summarize")(self.summarize)
        self.api.post("/fix")(self.fix)

    async def analyze(self, request: Request) -> Response:
        """Answer with the longest word of a text."""
        text = (await request.body()).decode()
        if "é" in text and not self.knows_french:
            return PlainTextResponse("this plan does not include French", 400)
        return self._answer(text, [max(text.split(), key=len, default="nothing")])

    async def summarize(self, request: Request) -> Response:
        """Answer with a line for each word."""
        words = (await request.body()).decode().split()
        return self._answer("summary", [f"{word}\n" for word in ["About:", *dict.fromkeys(words)][:100]])

    async def fix(self) -> None:
        """Change the plan, so that French texts no longer get a 400."""
        self.knows_french = True

    def _answer(self, subject: str, parts: list[str]) -> Response:
        now = self._now()
        is_excess = self.open >= AT_ONCE or (len(self._starts) == PER_SECOND and now < self._starts[0] + 1)
        self.requests += 1
        self.excess += is_excess
        if is_excess or self.requests % self._busy_every == 0:
            return Response(status_code=429, headers={"Retry-After": "1"})
        self._starts.append(now)
        self.log.append(subject)

        async def generate() -> AsyncIterator[str]:
            self.open += 1
            self.most_open = max(self.most_open, self.open)
            try:
                for part in parts:
                    await asyncio.sleep(self._seconds)
                    yield part
            finally:
                self.open -= 1

        return StreamingResponse(generate(), media_type="text/plain")

    @contextlib.contextmanager
    def serve(self) -> Iterator[str]:
        """Serve on a free port in a thread, and yield the URL."""
        server = uvicorn.Server(uvicorn.Config(self.api, log_config=None, timeout_graceful_shutdown=1))
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            thread = threading.Thread(target=server.run, args=[[listener]], daemon=True)
            thread.start()
            try:
                yield f"http://127.0.0.1:{listener.getsockname()[1]}"
            finally:
                server.should_exit = True
                thread.join()
