"""An app whose step holds a connection to a provider, and that provider, which counts for itself."""

import asyncio
import bisect
import contextlib
import socket
import struct
import time

import quorate.app as q

AT_ONCE = 6
PER_SECOND = 60

app = q.App("counted")
model = app.limit("model", concurrency=AT_ONCE, rate=q.Rate(PER_SECOND, per=1))
jobs = app.limit("jobs", per_group=8)


@app.workflow(slots=16, limit=jobs)
class Job(q.Workflow[int, int]):
    async def run(self, port: int) -> int:
        return sum(await q.map(self.ask, [port] * 4, window=2))

    @q.step(limit=model, retry=q.Retry(attempts=None, pause=0.1))
    async def ask(self, port: int) -> int:
        started, loop = time.monotonic(), asyncio.get_running_loop()
        with socket.create_connection(("127.0.0.1", port)) as connection:
            connection.sendall(struct.pack("d", started))
            connection.setblocking(False)
            return len(await loop.sock_recv(connection, 1))


class Provider:
    """A request is open from its arrival until it is answered or its caller has closed the connection."""

    def __init__(self):
        self.seconds, self.most_open, self.starts = 0.05, 0, []
        """While ``seconds`` is None, no request is answered."""
        self._open = set()

    def count_open(self):
        for connection in list(self._open):
            try:
                is_closed = not connection.recv(1, socket.MSG_PEEK)
            except OSError as error:
                is_closed = not isinstance(error, BlockingIOError)
            if is_closed:
                self._open.discard(connection)
        return len(self._open)

    def most_per_second(self):
        """Return the most starts in any second, by the times at which the steps began."""
        starts = sorted(self.starts)
        return max(bisect.bisect_left(starts, start + 1) - number for number, start in enumerate(starts))

    async def _answer(self, connection):
        with connection, contextlib.suppress(OSError, struct.error):
            self.starts += struct.unpack("d", await asyncio.get_running_loop().sock_recv(connection, 8))
            self._open.add(connection)
            self.most_open = max(self.most_open, self.count_open())
            try:
                await asyncio.sleep(self.seconds or 0)
                while self.seconds is None:
                    await asyncio.sleep(0.01)
            finally:
                self._open.discard(connection)
            connection.send(b"!")

    @contextlib.asynccontextmanager
    async def serve(self):
        """Yield the port."""

        async def accept():
            while True:
                connection, _ = await asyncio.get_running_loop().sock_accept(listener)
                tasks.append(asyncio.ensure_future(self._answer(connection)))

        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.setblocking(False)
            tasks = [asyncio.ensure_future(accept())]
            try:
                yield listener.getsockname()[1]
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
