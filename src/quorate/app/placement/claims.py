"""Creates, deletes and replaces the claims of slots, with the transactions of `recipes/claims.py`.

They are encoded directly, because a large app moves thousands of claims at each deployment, and building and checking
an ``op`` for each would be a third of that work.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final, cast

from quorate.aio import Client, Session
from quorate.api import op
from quorate.app.common.batches import in_batches
from quorate.app.core.records.slots import CLAIMS, SlotId, claim_key
from quorate.app.stores.reserve import with_reserve
from quorate.errors import QuorateError
from quorate.recipes.claims import ZOOKEEPER_GUARDED_ROWS_MAX, claiming, guarded_rows_max, has_token, releasing
from quorate.store import KeyValue, commands

if TYPE_CHECKING:
    from quorate.backends.client_session import ServiceSession
    from quorate.backends.consul.session import ConsulSession

__all__ = ["create_claims", "delete_claims", "find_lingering_owner", "forget_claims", "read_claims", "replace_claims"]

REPLACED_CLAIMS_MAX: Final = {"zookeeper": ZOOKEEPER_GUARDED_ROWS_MAX, "consul": 21}
"""How many claims one transaction replaces. On Consul, each takes three of the 64 operations.

Only these services can replace a claim: a put recreates a key that another session owns, which gives it a new epoch.
"""


async def create_claims(client: Client, session: Session, slot_ids: Sequence[SlotId], worker: str) -> int:
    """Claim slots for a worker, and return their epoch. If any of them has a claim, change nothing and return 0."""
    return await _commit(client, session, *claiming(_full_keys(client, slot_ids), worker))


async def delete_claims(client: Client, session: Session, epochs: Mapping[SlotId, int]) -> bool:
    """Delete claims if all of them still have these epochs. Otherwise delete none, and return False."""
    keys = dict(zip(_full_keys(client, list(epochs)), epochs.values(), strict=True))
    return bool(await _commit(client, session, *releasing(keys)))


async def replace_claims(
    client: Client, session: Session, epochs: Mapping[SlotId, int], worker: str
) -> dict[SlotId, int]:
    """Replace another worker's claims that still have these epochs, if the service can do that in one step.

    Return the new epochs of the claims that were certainly replaced. The caller deletes and creates the others.
    """

    async def replace(slot_ids: list[SlotId]) -> dict[SlotId, int]:
        keys = dict(zip(_full_keys(client, slot_ids), slot_ids, strict=True))
        conditions = [has_token(key, epochs[slot_id]) for key, slot_id in keys.items()]
        writes = [commands.do_put(key, worker.encode(), owned=True) for key in keys]
        try:
            epoch = await _commit(client, session, conditions, writes)
        except QuorateError:
            return {}
        return dict.fromkeys(slot_ids, epoch) if epoch else {}

    if (size := REPLACED_CLAIMS_MAX.get(client.capabilities.service)) is None:
        return {}
    parts = await asyncio.gather(*map(replace, in_batches(list(epochs), size)))
    return {slot_id: epoch for part in parts for slot_id, epoch in part.items()}


def forget_claims(client: Client, session: Session, slot_ids: Sequence[SlotId]) -> None:
    """Tell a session that its claims were replaced. On Consul, it would otherwise try to release them when it ends."""
    if client.capabilities.service == "consul":
        executor = cast("ServiceSession", session._client_session).executor
        assert executor is not None, "the session has been opened"
        cast("ConsulSession", executor.transactions.session).forget_keys(_full_keys(client, slot_ids))


async def read_claims(client: Client, slot_ids: Sequence[SlotId]) -> dict[SlotId, KeyValue | None]:
    """Return the rows of claims, from the store itself."""
    rows: dict[SlotId, KeyValue | None] = {}
    for part in in_batches(slot_ids, guarded_rows_max(client.capabilities)):
        committed = await client.transaction().then(*(op.get(claim_key(*slot_id)) for slot_id in part)).commit()
        rows.update(zip(part, committed.results, strict=True))
    return rows


async def find_lingering_owner(client: Client, component: str | None = None) -> str | None:
    """Return a worker that has left but still has a claim, or None.

    Call this only when the app or component has no registered workers. A claim can outlast its worker's row only on
    ZooKeeper (see `backends/zookeeper/companions.py`), and on etcd if the worker dies while its keys move to another
    lease. While the claim exists, commits that the worker had already sent can still succeed.
    """
    if client.capabilities.service not in ("zookeeper", "etcd"):
        return None
    rows = await client.range(prefix=CLAIMS if component is None else f"{CLAIMS}{component}/", limit=1)
    return rows[0].value.decode() if rows else None


def _full_keys(client: Client, slot_ids: Sequence[SlotId]) -> list[bytes]:
    prefix = client._core.prefix
    return [prefix + claim_key(*slot_id).encode() for slot_id in slot_ids]


async def _commit(client: Client, session: Session, conditions: list[bytes], writes: list[bytes]) -> int:
    async def commit(reserve: bool) -> int:
        flow = client._core.transact(conditions, writes, [], None, None, session._client_session, reserve)
        result = await client._runner.run(flow)
        return result.revision if result.succeeded else 0

    return await with_reserve(commit)
