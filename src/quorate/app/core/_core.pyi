# Collaborators from higher folders are Any here. The Python subclasses declare their types.

import asyncio
import contextvars
from collections import deque
from collections.abc import Awaitable as _Awaitable
from collections.abc import Callable, Generator, Sequence
from typing import Any, Final, TypeVar, final

import msgspec
from typing_extensions import Self, disjoint_base

from quorate.app.core.durations import Duration
from quorate.app.core.records.call_id import CallId
from quorate.app.core.records.head import Head, Result
from quorate.app.core.records.messages import Receipt, StoredMessage
from quorate.app.core.records.rows import Address, Commit, Entry, Kind
from quorate.app.core.records.slots import Claim, Slot, SlotId
from quorate.app.core.records.wire import Call, Extra, HandOver, Message, Publish, SendAnswer
from quorate.app.model.context import Runtime
from quorate.app.model.extensions import CallInfo, Finish
from quorate.errors import LimitExceeded, QuorateError

_T = TypeVar("_T")
_Entries = dict[tuple[Kind, bytes], Entry]
_Answer = Message | QuorateError | None
_Request = tuple[Commit, float, object]

ANSWER_SECONDS: Final[float]
ARGUMENTS_BYTES_MAX: Final[int]
COMMITS_MAX: Final[int]
FLOOD_SHARE: Final[float]
FULL_COMMITS: Final[int]
GROUP_BYTES_MAX: Final[int]
KEPT_SECONDS: Final[float]
KEY_BYTES_MAX: Final[int]
LAST: Final[int]
LATE_SECONDS: Final[float]
MESSAGE_SECONDS: Final[float]
MESSAGE_WAIT_SECONDS: Final[float]
MUST_WAIT: Final[object]
OVERHEAD_BYTES: Final[int]
PAIR_BYTES: Final[int]
PART: Final[int]
PART_BYTES: Final[int]
QUEUE_MAX: Final[int]
RESULTS_MAX: Final[int]
SETTLING_SAMPLES: Final[int]
THREADS: Final[int]
WAIT_SECONDS: Final[float]
WINDOW_MAX: Final[int]
WINDOW_MIN: Final[int]
current: Final[contextvars.ContextVar[Context | None]]

def slot_of(key: bytes, slots: int) -> int: ...
def encode_head(head: Head) -> bytes: ...
def target_of(bound: Any) -> tuple[Any, Any]: ...
def sequence_of(name: bytes) -> int: ...
def new_message_id() -> str: ...
def new_message(
    sender: BaseStateView, target: object, arguments: tuple[Any, ...], named: dict[str, Any]
) -> StoredMessage: ...
def calls_of_messages(
    entries: list[Entry],
    messages: list[StoredMessage],
    methods: dict[str, Any],
    slot: Slot,
    sender: tuple[str, Slot, bytes] | None,
    inherited_until: float,
    usual_retry: Any,
) -> list[Call]: ...
def find_in_head(head: Head, call_id: CallId) -> Result | None: ...

class TooLarge(LimitExceeded): ...

class Refused(Exception):
    error: QuorateError
    def __init__(self, error: QuorateError) -> None: ...

@disjoint_base
class Steps: ...

class Awaitable(Steps):
    def __await__(self) -> Generator[Any, None, Any]: ...
    def __iter__(self) -> Self: ...
    def __next__(self) -> Any: ...
    def send(self, value: Any) -> Any: ...
    def throw(self, error: Any, value: Any = None, traceback: Any = None) -> Any: ...
    def close(self) -> None: ...

@final
class Deadlines:
    loop: Final[asyncio.AbstractEventLoop]
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None: ...
    def add(self, at: float, function: Callable[[_T], object], argument: _T) -> None: ...
    def move(self, argument: object, at: float) -> None: ...
    def remove(self, argument: object) -> None: ...

@disjoint_base
class Context(Steps):
    name: str
    runtime: Runtime
    deadline: float | None
    chain: tuple[str, ...]
    task: asyncio.Task[Any] | None
    call_id: CallId | None
    barrier: Callable[[], _Awaitable[None]] | None
    refusal: QuorateError | None
    open_calls: int
    is_read: bool
    is_stream: bool
    has_called: bool
    has_written: bool
    def __init__(self, name: str) -> None: ...

# The caller

@disjoint_base
class BaseConnection:
    trusted: bool
    open: bool
    has_heard: bool
    is_congested: bool
    _flushing: bool
    _paused: bool
    _transport: asyncio.Transport | None
    _rest: bytes
    _long_bytes: int
    _unsent_bytes: int
    _loop: asyncio.AbstractEventLoop
    def __init__(self, received: Callable[[list[Message]], None], buffer: memoryview) -> None: ...
    def send(self, message: Message, *, now: bool = False) -> None: ...
    def get_buffer(self, sizehint: int) -> memoryview: ...
    def buffer_updated(self, nbytes: int) -> None: ...
    def _write(self) -> None: ...
    def _flush(self) -> None: ...

@final
class RuntimeFinder:
    def __init__(self, running: list[Any], search: Callable[[], Runtime]) -> None: ...
    def __call__(self) -> Runtime: ...

@disjoint_base
class BaseMethod:
    component: str
    name: str
    kind: str
    path: str
    timeout: float | None
    function: Callable[..., Any]
    signature: bytes
    keywords: list[str]
    is_read: bool
    is_cast: bool
    is_stream: bool
    is_exactly_once: bool
    _has_records: bool
    encode_result: Callable[[Any], bytes]
    _names: list[str]
    _encode_arguments: Callable[[Any], bytes]
    _decode_exact: Callable[[Any], Any]
    _decode_result: Callable[[Any], Any]
    def encode_arguments(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> bytes: ...
    def encode_message(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> bytes: ...
    def decode_result(self, data: msgspec.Raw | bytes) -> Any: ...

@disjoint_base
class BaseDefinition:
    app: Any
    _text_slots: int | None
    _app_extensions: Any
    _find_runtime: Callable[[], Runtime]
    def reference(
        self, key: Any, timeout: Duration, node: str = "", worker: str = "", idempotency_key: str | None = None
    ) -> Any: ...

@disjoint_base
class BaseReference:
    definition: Any
    caller: Any
    key: bytes
    slot: Slot
    timeout: float
    idempotency_key: str | None
    def __init__(
        self, definition: Any, caller: Any, key: bytes, slot: Slot, timeout: float, idempotency_key: str | None
    ) -> None: ...

@disjoint_base
class BasePeer:
    channel: Any
    _calls: dict[int, tuple[asyncio.Future[_Answer], float]]
    _earliest: float
    _deadlines: Deadlines
    def __init__(self, deadlines: Deadlines) -> None: ...
    def ask(self, message: Call | Publish | HandOver, deadline: float) -> asyncio.Future[_Answer]: ...
    def received(self, messages: list[Message]) -> None: ...
    def receive(self, message: Message) -> None: ...
    def _next_id(self) -> int: ...

@disjoint_base
class BaseCaller:
    _name: str
    _ended: str
    _idempotent_calls: dict[int, None]
    _table: Any
    _extensions: Any
    _injectors: list[Any]
    def __init__(self, name: str, table: Any, peers_by_worker: dict[str, Any], extensions: Any) -> None: ...
    def reference(
        self, definition: BaseDefinition, key: bytes, slot: Slot, timeout: float, idempotency_key: str | None = None
    ) -> Any: ...
    def send(
        self, reference: BaseReference, method: BaseMethod, call: Call, doubt: Callable[[object], None] | None = None
    ) -> _Awaitable[msgspec.Raw]: ...
    def _start(
        self, reference: BaseReference, method: BaseMethod, arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> _Awaitable[Any]: ...

@final
class Outgoing(Awaitable):
    reference: Any
    method: Any
    arguments: tuple[Any, ...]
    named: dict[str, Any]
    deadline: float
    claim: Claim | None
    owner: Claim
    call: Call
    successor: Claim | None
    refusal: QuorateError | None
    outer: Context | None

# State

@disjoint_base
class BaseChanges:
    entries: _Entries
    fields: dict[str, Any]
    generations: dict[str, int]
    messages: list[StoredMessage]
    delivered: int
    may_use_reserve: bool
    is_write: bool
    incarnation: int
    def __init__(self, /, *entries: Entry, **fields: Any) -> None: ...
    def __bool__(self) -> bool: ...
    @property
    def is_deletion(self) -> bool: ...
    def add(self, entry: Entry) -> None: ...
    def remove_message(self, name: bytes) -> None: ...
    def growth(self) -> int: ...
    def apply(self, address: Address, head: Head) -> Head: ...

@final
class Batch:
    head: Head
    data: bytes | None
    entries: _Entries
    size: int
    is_open: bool
    callbacks: list[Any]
    def wait(self) -> asyncio.Future[None]: ...
    def finish(self, error: QuorateError | None) -> None: ...

@disjoint_base
class BaseKeyState:
    slot: Any
    address: Address
    shown: str
    users: int
    is_loaded: bool
    committed: Head
    latest: Head
    size: int
    failures: int
    submits: int
    queue: list[Batch]
    transaction: BaseChanges | None
    map_readers: Any
    releasing: set[bytes] | None
    releases: int
    unused_maps: dict[str, object] | None
    _version: int
    _in_doubt: bool
    _cache: _Entries | None
    _loading: list[asyncio.Future[None]] | None
    _preload: asyncio.Future[tuple[int, bytes]] | None
    def __init__(self, slot: Any, address: Address, shown: str, head: Head) -> None: ...
    def submit(self, changes: BaseChanges, *, merge: bool = False) -> Batch: ...
    def _enqueue(self, head: Head, entries: _Entries, is_deletion: bool) -> Batch: ...
    def _cached_messages(self, start: bytes, end: bytes) -> list[Entry] | None: ...
    def in_memory(self, kind: Kind, name: bytes, pending: bool = True) -> Entry | None: ...
    def _send(self) -> None: ...
    def _take_preload(self) -> asyncio.Future[tuple[int, bytes]] | None: ...

@final
class Rows: ...

@disjoint_base
class BaseClusterStore:
    _requests: deque[_Request]
    _transactions: int
    _loop: asyncio.AbstractEventLoop
    _is_flush_due: bool
    _is_busy: bool
    def __init__(self, core: Any) -> None: ...
    def commit(self, commit: Commit) -> asyncio.Future[int]: ...
    def _timeout(self) -> float: ...
    def _flush_soon(self) -> None: ...
    def _next_group(self, operations_max: int) -> list[_Request]: ...
    def _encode(
        self,
        group: list[_Request],
        fence: Callable[[bytes, str, Slot, int], bytes],
        head_folder: Callable[[bytes, str], bytes],
        entry_row: Callable[[Address, Kind, bytes], bytes],
        encode_entry: Callable[[Entry], bytes],
    ) -> tuple[list[bytes], list[bytes], float]: ...
    def _refuse(self, request: _Request, error: Exception) -> None: ...
    def _acknowledge(self, group: list[_Request], revision: int) -> None: ...

@disjoint_base
class BaseStateView:
    key: Any
    definition: Any
    refusal: QuorateError | None
    eraser: tuple[Context | None] | None
    attempted_writes: int
    pending: Batch | None
    reminding: bytes | None
    read_item: tuple[tuple[str, str], bytes] | None
    home: Any
    _memory: tuple[msgspec.Raw, ...]
    _read_as: Any
    _expected: Any
    _ended: asyncio.Event | None
    _changes: BaseChanges | None
    _owner: Context | None
    def __init__(self, key: BaseKeyState, definition: Any) -> None: ...
    def transaction(self) -> Any: ...
    def sees_pending(self) -> bool: ...
    def head(self) -> Head: ...
    def edit(self) -> Any: ...
    def begin(self, owner: Context) -> Any: ...
    def commit(self) -> None: ...
    def _get(self, type: Any, default: Any, has_waited: bool) -> Any: ...
    def _put(self, value: Any) -> _Awaitable[None] | None: ...
    def _write(self, value: tuple[msgspec.Raw, ...], has_waited: bool) -> _Awaitable[None] | None: ...
    def _submit(self, changes: BaseChanges) -> Batch: ...
    def _end(self) -> None: ...

# The worker

@final
class Durations:
    busy: float
    total: float
    resumed: float
    negligible: float
    def add(self, busy: float, total: float, resumed: float, now: float) -> None: ...

@final
class Window:
    requests: int
    size: int
    on_room: Callable[[], None] | None
    def begin(self) -> float: ...
    def end(self, began: float, is_commit: bool = False) -> None: ...

@final
class Threads:
    busy: int

@disjoint_base
class BaseCapacity:
    spent: float
    tick_seconds: float
    is_full: bool

@disjoint_base
class BaseLine:
    capacity: Any
    threads: Threads | None
    durations: Durations
    keys: Any
    store: Window | None
    is_limited: bool
    pace: float
    def __init__(self, capacity: BaseCapacity, threads: Threads | None) -> None: ...
    def has_room(self) -> bool: ...

@disjoint_base
class BaseInvocation(Context):
    kind: str
    line: Any
    arrived_at: float
    started_at: float
    start_by: float
    timeout: float
    limit: float | None
    busy_seconds: float
    is_prompt: bool
    is_late: bool
    is_transaction: bool
    is_answered: bool
    is_started: bool
    headers: dict[str, str] | None
    info: CallInfo | None
    observers: Sequence[Finish] | None
    outcomes: Any
    call: Call
    id: CallId
    extra: Extra
    method: Any
    send: SendAnswer
    def __init__(self, kind: str, name: str, limit: float | None, start_by: float = ...) -> None: ...
    def end(self, result: Any = None, error: QuorateError | None = None) -> None: ...
    def fail(self, error: QuorateError) -> None: ...
    def run(self, component: Any, state: Any) -> _Awaitable[Any]: ...
    def seal(self, result: Any) -> Any: ...
    def answer(self, result: Any, error: QuorateError | None) -> None: ...
    def _accept(self, call: Call, method: BaseMethod, line: BaseLine, send: SendAnswer, arrived_at: float) -> None: ...
    def _find_earlier(self, state: Any) -> Any: ...
    def _run_method(self, component: Any, state: Any) -> _Awaitable[Any]: ...
    def _encode(self, result: Any) -> bytes: ...
    def _record(self, state: Any, changes: Any, result: bytes) -> _Awaitable[None] | None: ...
    def _clean_up(self, state: Any, has_failed: bool) -> _Awaitable[None] | None: ...

@disjoint_base
class BaseIncomingMessage(BaseInvocation):
    _pair: bytes
    _sequence: int
    _is_skipped: bool
    _is_alone: bool
    _last: Receipt
    _turn_holders: int
    _poison: Any
    def _add_receipt(
        self, key: BaseKeyState, changes: BaseChanges, sequence: int, is_skipped: bool, epoch: int, suspect: int
    ) -> None: ...

@final
class InThisTask(Awaitable):
    def __init__(self, activation: BaseActivation, invocation: BaseInvocation) -> None: ...

@final
class Spare(Awaitable):
    def __getattr__(self, name: str, /) -> Any: ...

@final
class Starter:
    task: asyncio.Task[None] | None
    def __init__(self, loop: asyncio.AbstractEventLoop, variables: contextvars.Context) -> None: ...

@disjoint_base
class BaseActivation:
    environment: Any
    component: Any
    state: Any
    is_open: bool
    used_at: float
    waiting: list[Any]
    messages: list[Any] | None
    _line: Any
    _queued_seconds: float
    _review_at: float
    _idle: asyncio.Event | None
    _longest: float
    _running: list[Any]
    _streams: dict[Any, None]
    _uncommitted: int
    _chain: tuple[str, ...]
    _thread_waiter: Any
    _flood: Any
    _timer: asyncio.TimerHandle | None
    _extensions: Any
    def __init__(self, environment: Any, component: Any, state: BaseStateView) -> None: ...
    def receive(self, invocation: BaseInvocation) -> None: ...
    def wake(self) -> None: ...
    def take_turn(self, line: BaseLine) -> None: ...
    def _next_queue(self) -> list[Any] | None: ...

@disjoint_base
class BaseOutcomes:
    total: int

@disjoint_base
class BaseOwnedSlot:
    epoch: int
    closing: bool
    activations: dict[bytes, Any]

@disjoint_base
class BaseHost:
    owned: dict[SlotId, Any]
    _methods: dict[str, Any]
    poison: Any
    def __init__(
        self,
        methods: dict[str, Any],
        incoming_class: type[BaseInvocation],
        message_class: type[BaseIncomingMessage],
        starter: Starter,
        poison: Any,
    ) -> None: ...
    def use_session(self, session: Any) -> None: ...
    def is_alive(self) -> bool: ...
    def receive(self, call: Call, answer: SendAnswer) -> BaseInvocation | None: ...
    def _serve(self, incoming: BaseInvocation) -> None: ...

@disjoint_base
class BaseEndpoint:
    open: bool
    _held: list[Message]
    _host: Any
    _calls: dict[int, Any]
    _connection: Any
    _answer: SendAnswer
    def __init__(self, host: BaseHost, answer: SendAnswer, connection: BaseConnection | None = None) -> None: ...
    def send(self, message: Message, *, now: bool = True) -> None: ...
    def _receive(self, messages: list[Message], now: float, offset: float) -> float: ...
    def _answered(self, message: Message) -> None: ...
