from types import TracebackType
from typing import Any, Self

class SafeEntry:
    def __enter__(self) -> Self: ...

class SafeExit:
    def _exit(self, left: list[Any], value: BaseException | None) -> None: ...
    def _drop(self, left: list[Any]) -> None: ...
    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None, /
    ) -> None: ...

class SafeBlock(SafeEntry):
    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None, /
    ) -> None: ...
