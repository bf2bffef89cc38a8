from collections.abc import Callable
from typing import final

@final
class Checkpoint:
    def __init__(
        self, instance: object, names: tuple[str, ...], slots_of: Callable[[type], tuple[str, ...] | None]
    ) -> None: ...
    @property
    def is_complete(self) -> bool: ...
    def is_current(self) -> bool: ...
