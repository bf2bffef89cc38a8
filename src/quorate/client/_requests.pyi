import asyncio
from collections.abc import Coroutine
from typing import Any, Protocol, TypeVar, final

from typing_extensions import disjoint_base

from quorate.client import backend
from quorate.client.flow import Flow, Step
from quorate.engine._engine import ClientSession, Completions
from quorate.store import KeyValue
from quorate.store.views import Result

_T = TypeVar("_T")

class _Writable(Protocol):
    def direct_session(self, command: bytes) -> ClientSession | None: ...
    def write(self, command: bytes, timeout: float) -> Flow[Result]: ...

VALUE_BYTES: int

def rest_if_over_in_loop() -> Coroutine[Any, Any, None]: ...

@disjoint_base
class BaseBackend:
    def _remember_default_session(self, session: backend.ClientSession | None) -> None: ...
    def direct_session(self, command: bytes) -> ClientSession | None: ...
    def write(
        self, command: bytes, timeout: float, client_session: backend.ClientSession | None = None
    ) -> Flow[Result]: ...
    def get(self, key: bytes, local: bool, timeout: float) -> Flow[KeyValue | None]: ...

@final
class LoopAnswers:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None: ...
    @property
    def loop(self) -> asyncio.AbstractEventLoop: ...
    @property
    def completions(self) -> Completions: ...
    def deliver(self) -> None: ...

@disjoint_base
class BaseRunner:
    _answers: LoopAnswers | None
    def run(self, flow: Flow[_T], step: Step | None = None) -> Coroutine[Any, Any, _T]: ...
    def write(self, backend: _Writable, command: bytes, timeout: float) -> Coroutine[Any, Any, int]: ...
