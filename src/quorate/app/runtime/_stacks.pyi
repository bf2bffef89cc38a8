from types import CodeType
from typing import Any, final

@final
class FrameCopy:
    @property
    def f_code(self) -> CodeType: ...
    @property
    def f_globals(self) -> dict[str, Any]: ...

def copy_stack(thread_id: int) -> list[tuple[FrameCopy, int]]: ...
