"""The backend of a shared node: requests go through its socket, and the process that runs it reads its copy directly.

The node can move to another process at any time, and local reads must not go back in time when they change their way.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import final

from quorate.client._client import NativeClient
from quorate.client._requests import CopyingReader
from quorate.client.backend import Copy, Rows
from quorate.client.flow import Flow
from quorate.client.remote import RemoteBackend
from quorate.node.node import NativeNode
from quorate.store import KeyValue

__all__ = ["SharedBackend"]


@final
class SharedBackend(RemoteBackend):
    """A :class:`~quorate.client.backend.Backend` over a node that runs in this process, or in another one."""

    def __init__(self, connect: Callable[[NativeClient | None], NativeClient], node: NativeNode) -> None:
        self._node = node
        self._copy: CopyingReader | None = None  # that was read directly, until the socket's reads have caught up
        super().__init__(connect)

    def begin_in_child(self) -> None:
        """See :class:`RemoteBackend`. The child reads through the socket from the start, also during an outage."""
        self._copy = None
        super().begin_in_child()

    def copy(self) -> Copy | None:
        """See :class:`~quorate.client.backend.Backend`."""
        run, native, copy = self._node._run, self._native, self._copy
        if run is None or native is None or self._closed or not run.alive or not run.has_caught_up:
            return None
        if copy is None:
            copy = self._copy = CopyingReader(run.reader)
        return copy if copy.has_reached(run.reader, native.revision) else None

    def _local_copy(self, local: bool, timeout: float) -> Flow[Copy | None]:
        """Return the copy in this process for a local read, or None if the socket has to answer."""
        if not local:
            return None
        if (copy := self.copy()) is not None:
            return copy
        last, run = self._copy, self._node._run
        if last is not None and (run is None or not run.alive or not last.has_reached(run.reader, 0)):
            yield from self.barrier(timeout)  # the node has moved, and may have started with an older state
            self._copy = None
        return None

    def get(self, key: bytes, local: bool, timeout: float) -> Flow[KeyValue | None]:
        """See :class:`~quorate.client.backend.Backend`."""
        if local and (copy := (yield from self._local_copy(local, timeout))) is not None:
            return copy.get(key)
        return (yield from super().get(key, local, timeout))

    def get_together(self, keys: list[bytes], local: bool, timeout: float) -> Flow[tuple[int, list[KeyValue | None]]]:
        """See :class:`~quorate.client.backend.Backend`."""
        if (copy := (yield from self._local_copy(local, timeout))) is not None:
            return copy.get_many(keys)
        return (yield from super().get_together(keys, local, timeout))

    def range(
        self, start: bytes, end: bytes, limit: int, local: bool, timeout: float, *, keys_only: bool = False
    ) -> Flow[Rows]:
        """See :class:`~quorate.client.backend.Backend`."""
        if (copy := (yield from self._local_copy(local, timeout))) is None:
            return (yield from super().range(start, end, limit, local, timeout))
        revision = copy.revision
        return Rows(*copy.range(start, end, limit=limit), revision)

    def count(self, start: bytes, end: bytes, local: bool, timeout: float) -> Flow[int]:
        """See :class:`~quorate.client.backend.Backend`."""
        if (copy := (yield from self._local_copy(local, timeout))) is not None:
            return copy.count(start, end)
        return (yield from super().count(start, end, local, timeout))
