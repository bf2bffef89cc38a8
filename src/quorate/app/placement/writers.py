"""The rows with which processes prove their right to write; see ``transport/tokens.py``."""

from __future__ import annotations

from typing import Final, final

from quorate.aio import Client
from quorate.api import op
from quorate.app.common.entropy import random_bits
from quorate.app.placement.table import WRITERS, Table
from quorate.app.stores.reserve import commit_with_reserve
from quorate.app.transport.tokens import IN_TABLE, digest_token
from quorate.errors import StoreFull

__all__ = ["Writers"]

ROW_BITS: Final = 8
SPARE_ROW: Final = 0
"""The row that always exists, so that a digest fits even into a full store."""
STORE_SECONDS: Final = 2.0
"""How long a write may take. It delays the first call of a process that can only read."""
ACCEPTED_MAX: Final = 4096
"""How many digests a worker remembers."""


@final
class Writers:
    """The :class:`~quorate.app.transport.tokens.TokenRows` of a client in the namespace of an app."""

    def __init__(self, client: Client, table: Table) -> None:
        self._client = client
        self._table = table
        self._accepted: dict[str, None] = {}

    async def create_spare_row(self) -> None:
        """Create ``SPARE_ROW`` unless it exists."""
        if await self._client.get(key := f"{WRITERS}{SPARE_ROW}") is None:
            blank = op.put(key, bytes(len(digest_token(b""))))
            await commit_with_reserve(self._client.transaction().when(op.missing(key)).then(blank))

    async def store(self, digest: str) -> int:
        """See ``TokenRows``."""
        try:
            return await self._put(random_bits(ROW_BITS), digest)
        except StoreFull:
            return await self._put(SPARE_ROW, digest)

    async def _put(self, row: int, digest: str) -> int:
        put = self._client.transaction().then(op.put(f"{WRITERS}{row}", digest.encode()))
        await commit_with_reserve(put, timeout=STORE_SECONDS)
        return row

    async def has(self, row: int, digest: str) -> bool:
        """See ``TokenRows``. Returns False for ``IN_TABLE``, because another worker's table may be behind."""
        stored = None if row == IN_TABLE else await self._client.get(f"{WRITERS}{row}")
        return stored is not None and stored.value == digest.encode()

    async def accepts(self, row: int, token: bytes) -> bool:
        """Return whether the digest of a token is stored, or was when this worker last saw the token."""
        digest, workers = digest_token(token), self._table.workers.values()
        if not (
            digest in self._accepted or any(one.digest == digest for one in workers) or await self.has(row, digest)
        ):
            return False
        self._accepted[digest] = None
        if len(self._accepted) > ACCEPTED_MAX:
            del self._accepted[next(iter(self._accepted))]
        return True
