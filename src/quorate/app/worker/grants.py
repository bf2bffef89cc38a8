"""The advice for a process whose grant does not let it join its app."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from quorate.aio import Client
from quorate.app.placement.certificates import uses_secret
from quorate.errors import AccessDenied, QuorateError

__all__ = ["advising_whole_prefix"]


@contextlib.asynccontextmanager
async def advising_whole_prefix(client: Client, prefix: str) -> AsyncIterator[None]:
    """Replace the refusal of one key with that of writing all of ``prefix``, if the grant lacks this right.

    A node advises the present grant plus the request that it refused, so the next request would fail in turn.
    """
    try:
        yield
    except AccessDenied:
        try:
            if uses_secret(client):
                await client.delete(prefix)  # a single key, which never exists
        except AccessDenied as refusal:
            raise refusal from None
        except QuorateError:
            pass
        raise
