"""How a child of ``process=True`` enqueues through its worker. Both ends use a socket that serves nothing else.

The child sends its rows and their timeout, and the worker answers with what its store has returned or raised.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, final

from quorate.app.tasks.children.frames import read_frame, receive_frame, to_frame
from quorate.app.tasks.intake.writing import Rows
from quorate.app.values.exceptions import is_outage_or_refusal
from quorate.errors import ConnectionLost, QuorateError

__all__ = ["StoreRows", "WorkerDestination", "serve_child"]

type StoreRows = Callable[[Rows, float | None], Awaitable[Rows]]


@final
class WorkerDestination:
    """The child's end. It implements ``Destination``.

    One thread makes all requests. :class:`Interrupted` is never raised there, so no message is cut in half.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._answers = connection.makefile("rb")
        self._thread = ThreadPoolExecutor(1, "quorate-enqueue")

    def store(self, rows: Rows, timeout: float | None) -> Rows:
        """See :class:`Destination`."""
        return self._thread.submit(self._ask, rows, timeout).result()

    async def astore(self, rows: Rows, timeout: float | None) -> Rows:
        """See :class:`Destination`."""
        return await asyncio.wrap_future(self._thread.submit(self._ask, rows, timeout))

    def _ask(self, rows: Rows, timeout: float | None) -> Rows:
        answer: Any = None
        with contextlib.suppress(OSError):
            self._connection.sendall(to_frame((rows, timeout)))
            answer = read_frame(self._answers)
        if answer is None:
            raise ConnectionLost("the worker of this child process has not answered, because it is stopping")
        if isinstance(answer[0], QuorateError):
            raise answer[0]
        return list(answer[0])


async def serve_child(connection: socket.socket, store: StoreRows) -> None:
    """Store the rows that a child sends, until the child has ended or this task is canceled."""
    with contextlib.suppress(EOFError, OSError):
        while True:
            rows, timeout = await receive_frame(connection)
            try:
                rivals = await store(rows, timeout)
            except QuorateError as error:
                error._is_from_store = is_outage_or_refusal(error)  # the child gets no traceback to judge it by
                answer = to_frame((error,))
            else:
                answer = to_frame((rivals,))
            await asyncio.get_running_loop().sock_sendall(connection, answer)
