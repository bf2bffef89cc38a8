"""A proxy in front of PostgreSQL that disturbs the next commit."""

import asyncio
import contextlib

from app.support.fault_rig import stop_listening

SYNC = b"S\0\0\0\4"
"""The message that ends a request."""
ANNA = b"anna".hex().encode()
"""The key whose commit is disturbed, as a request has it."""


class Proxy:
    """``fault`` is "lose request", "lose answer", "hang up", "delay request" or "delay sync".

    Delays last until ``release``. "hang up" does not wait for the answer that it loses.
    """

    def __init__(self, postgres, store):
        self.fault = None
        self.struck, self.release, self.answered = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._port, self._store, self._tasks = postgres.port, store, []

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.url = self._store.replace(f":{self._port}/", f":{self._server.sockets[0].getsockname()[1]}/")
        return self

    async def __aexit__(self, *exception):
        await stop_listening(self._server)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self, reader, client):
        self._tasks.append(asyncio.create_task(self._serve(reader, client)))
        self._tasks[-1].add_done_callback(lambda _: client.close())

    async def _serve(self, requests, client):
        answers, server = await asyncio.open_connection("127.0.0.1", self._port)
        fault = None

        async def forward_answers():
            while (data := await answers.read(1 << 16)) and not fault:
                client.write(data)
            if fault:
                self.answered.set()

        self._tasks.append(asyncio.create_task(forward_answers()))
        with contextlib.closing(server):
            is_commit = False
            while data := await requests.read(1 << 16):
                is_commit |= b"_commit(" in data
                if data.endswith(SYNC):
                    if is_commit and self.fault and ANNA in data:
                        fault, self.fault = self.fault, None
                        await self._strike(fault, data, client, server)
                        return
                    is_commit = False
                server.write(data)

    async def _strike(self, fault, request, client, server):
        self.struck.set()
        if fault == "lose request":
            return
        if fault == "delay sync":
            server.write(request.removesuffix(SYNC))
            request = SYNC
        if fault in ("delay request", "hang up"):
            client.close()
        if fault.startswith("delay"):
            await self.release.wait()
        server.write(request)
        await self.answered.wait()


class Firewall(Proxy):
    """Passes everything on, until :meth:`forget` makes it drop the packets of all present connections."""

    def __init__(self, postgres, store):
        super().__init__(postgres, store)
        self._known = set()

    def forget(self):
        self._known.clear()

    async def _serve(self, requests, client):
        self._known.add(client)
        answers, server = await asyncio.open_connection("127.0.0.1", self._port)

        async def forward(reader, writer):
            with contextlib.suppress(ConnectionError):
                while data := await reader.read(1 << 16):
                    if client in self._known:
                        writer.write(data)
            if client in self._known:
                writer.close()

        with contextlib.closing(server):
            await asyncio.gather(forward(requests, server), forward(answers, client))
