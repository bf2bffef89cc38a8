from typing import disjoint_base

from quorate.recipes.partitioning.table import PartitionOwner
from quorate.ring.placement import Key

@disjoint_base
class Routes:
    def __init__(self, owners: list[PartitionOwner | None]) -> None: ...
    def number(self, key: Key, /) -> int: ...
    def owner(self, key: Key, /) -> PartitionOwner | None: ...
