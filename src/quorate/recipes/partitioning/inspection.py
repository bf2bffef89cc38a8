"""What operators ask about partitions: which sets there are, and who owns each partition. Nothing here writes."""

from __future__ import annotations

from dataclasses import dataclass
from urllib.parse import unquote_to_bytes

from quorate.client.flow import Flow
from quorate.client.keys import Key, prefix_end
from quorate.recipes.context import RecipeContext
from quorate.recipes.names import Name
from quorate.recipes.partitioning.table import CHECKPOINTS, KIND, PARTITIONS_MAX, Table, read_rows

__all__ = ["MemberStatus", "PartitionStatus", "PartitionsStatus", "partition_names", "partitions_status"]


@dataclass(frozen=True)
class PartitionStatus:
    """A partition. ``planned`` is the member that should own it, and ``token`` is 0 while it has no ``owner``."""

    number: int
    owner: str | None
    token: int
    planned: str | None
    checkpoint: bytes | None


@dataclass(frozen=True)
class MemberStatus:
    """A member and the numbers of its partitions.

    ``state`` is "active", "leaving", or "absent" for a member that is gone and still in the plan. Such a member has no
    ``data``, and its ``partitions`` are those that wait for it.
    """

    name: str
    state: str
    data: bytes
    partitions: tuple[int, ...]


@dataclass(frozen=True)
class PartitionsStatus:
    """A set of partitions, with its members in the order of their names."""

    members: tuple[MemberStatus, ...]
    partitions: tuple[PartitionStatus, ...]


def partition_names(context: RecipeContext, timeout: float) -> Flow[list[bytes]]:
    """Return the names of the sets of partitions in the client's namespace that have had a member."""
    folder = b"%s.quorate/%s/" % (context.prefix, KIND.encode())
    names: list[bytes] = []
    start = folder
    while rows := (yield from context.backend.range(start, prefix_end(folder), 1, False, timeout, keys_only=True)).rows:
        escaped = rows[0].key[len(folder) :].partition(b"/")[0]
        names.append(unquote_to_bytes(escaped))
        start = max(prefix_end(folder + escaped + b"/"), rows[0].key + b"\0")
    return names


def partitions_status(
    context: RecipeContext, name: Key, timeout: float, *, checkpoints: bool = False
) -> Flow[PartitionsStatus | None]:
    """Describe a set of partitions, or return None if the name is not one. Checkpoints are read only on request."""
    count = yield from Name(context, KIND, name).stored_detail(timeout)
    if count is None or not count.isdecimal() or not 0 < int(count) <= PARTITIONS_MAX:
        return None
    table = Table(context, name, int(count))
    rows = yield from table.read(timeout)
    tokens = {row.key: row.create_revision for row in rows}
    rows = (yield from read_rows(context, *table.name.span(CHECKPOINTS), timeout))[0] if checkpoints else []
    committed = {row.key: row.value for row in rows}
    partitions = []
    shares: dict[str | None, list[int]] = {}
    for number, planned in enumerate(table.plan.owners):
        owner = claim.member if (claim := table.claims.get(number)) else None
        token, checkpoint = tokens.get(table.claim_key(number), 0), committed.get(table.checkpoint_key(number))
        partitions.append(PartitionStatus(number, owner, token, planned, checkpoint))
        shares.setdefault(owner or (None if planned in table.members else planned), []).append(number)
    members = []
    for member in sorted(table.members.keys() | table.plan.seats.keys()):
        state, data = "absent", b""
        if (registration := table.members.get(member)) is not None:
            state = "leaving" if registration.seat.session in table.plan.leaving else "active"
            data = registration.owner.data
        members.append(MemberStatus(member, state, data, tuple(shares.get(member, ()))))
    return PartitionsStatus(tuple(members), tuple(partitions))
