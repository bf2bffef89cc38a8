"""The transactions that create and delete claims.

They are encoded directly, because a large app moves thousands of claims at each deployment, and building and checking
an ``op`` for each would be a third of that work.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from quorate.aio import Client, Session
from quorate.api import op
from quorate.app.core.batches import guarded_rows_max, in_batches
from quorate.app.core.records.slots import SlotId, claim_key
from quorate.app.stores.reserve import with_reserve
from quorate.store import KeyValue, commands

__all__ = ["create_claims", "delete_claims", "read_claims"]


async def create_claims(client: Client, session: Session, slot_ids: Sequence[SlotId], worker: str) -> int:
    """Claim slots for a worker, and return their epoch. If any of them has a claim, change nothing and return 0."""
    keys, owner = _full_keys(client, slot_ids), worker.encode()
    conditions = [commands.compare(key, "version", "==", 0) for key in keys]
    return await _commit(client, session, conditions, [commands.do_put(key, owner, owned=True) for key in keys])


async def delete_claims(client: Client, session: Session, epochs: Mapping[SlotId, int]) -> bool:
    """Delete claims if all of them still have these epochs. Otherwise delete none, and return False."""
    keys = dict(zip(_full_keys(client, list(epochs)), epochs.values(), strict=True))
    conditions = [commands.compare(key, "create_revision", "==", epoch) for key, epoch in keys.items()]
    return bool(await _commit(client, session, conditions, [commands.do_delete(key) for key in keys]))


async def read_claims(client: Client, slot_ids: Sequence[SlotId]) -> dict[SlotId, KeyValue | None]:
    """Return the rows of claims, from the store itself."""
    rows: dict[SlotId, KeyValue | None] = {}
    for part in in_batches(slot_ids, guarded_rows_max(client.capabilities)):
        committed = await client.transaction().then(*(op.get(claim_key(*slot_id)) for slot_id in part)).commit()
        rows.update(zip(part, committed.results, strict=True))
    return rows


def _full_keys(client: Client, slot_ids: Sequence[SlotId]) -> list[bytes]:
    prefix = client._core.prefix
    return [prefix + claim_key(*slot_id).encode() for slot_id in slot_ids]


async def _commit(client: Client, session: Session, conditions: list[bytes], writes: list[bytes]) -> int:
    async def commit(reserve: bool) -> int:
        flow = client._core.transact(conditions, writes, [], None, None, session._client_session, reserve)
        result = await client._runner.run(flow)
        return result.revision if result.succeeded else 0

    return await with_reserve(commit)
