"""The interface between clients and recipes on one side, and a cluster on the other: a node in this process, a cluster
over the network, or another service.

Every method that needs an answer returns a :data:`~quorate.client.flow.Flow`, so that one definition serves threads and
asyncio. Keys and names are complete bytes here: the code above adds namespaces, encodes text and checks arguments.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Any, Protocol

from quorate.client.background import BackgroundLoop
from quorate.client.capabilities import Capabilities
from quorate.client.flow import Answer, Flow
from quorate.errors import QuorateError
from quorate.store import KeyValue
from quorate.store.views import Acquisition, Expiry, Permit, Result, SessionView, WatchEvent

if TYPE_CHECKING:
    from quorate.engine._engine import ClientSession as NativeSession

__all__ = ["Backend", "ClientSession", "Copy", "Events", "Member", "Rows", "State"]


class State(str, Enum):  # noqa: UP042  # StrEnum would change what programs print
    """State of a client's connection to the cluster."""

    CONNECTED = "CONNECTED"
    """A leader answers."""
    SUSPENDED = "SUSPENDED"
    """No leader can be reached. Sessions stay alive until their deadline."""
    LOST = "LOST"
    """A session of the client has ended, with its locks and keys, or the node in this process has stopped."""


@dataclass(slots=True)
class Rows:
    """The result of reading a range. ``more``: there are further keys, beyond the limit or the size of one answer."""

    rows: list[KeyValue]
    more: bool
    revision: int


@dataclass(slots=True)
class Events:
    """Changes after a revision. The next request continues with ``after=complete``.

    ``compacted``: some changes are not available any more. ``first_available`` is the oldest revision that is.
    """

    events: list[WatchEvent]
    complete: int
    compacted: bool
    first_available: int


@dataclass(frozen=True)
class Member:
    """A member of the cluster, as seen by the node that was asked.

    ``voter`` is false for a learner. ``match`` is the log index that the member is known to have, and ``lag`` how many
    entries it lacks; only the leader knows both, otherwise they are None. ``connected`` says whether the node that was
    asked has a connection to it. ``trouble`` says what an operator has to do about it, or is None.
    """

    id: int
    name: str
    address: str
    voter: bool
    leader: bool
    connected: bool = True
    match: int | None = None
    lag: int | None = None
    trouble: str | None = None


class Copy(Protocol):
    """The keys of a store in this process. See :class:`~quorate.store.Reader`."""

    @property
    def revision(self) -> int: ...

    def get(self, key: bytes, /) -> KeyValue | None: ...

    def get_many(self, keys: list[bytes], /) -> tuple[int, list[KeyValue | None]]: ...

    def range(self, start: bytes, end: bytes, /, *, limit: int = 0) -> tuple[list[KeyValue], bool]: ...

    def count(self, start: bytes, end: bytes, /) -> int: ...


class ClientSession(Protocol):
    """A session with the cluster, whose commands are applied exactly once and in order. It is kept alive natively."""

    @property
    def id(self) -> int:
        """The session's number in events, unique in this process."""

    @property
    def opening(self) -> Answer:
        """The answer to opening the session: (session, encoded result)."""

    @property
    def session(self) -> int:
        """The session's id in the cluster."""

    @property
    def state(self) -> str:
        """``"opening"``, ``"open"``, ``"closing"``, ``"closed"`` or ``"lost"``."""

    @property
    def loss(self) -> str | None:
        """Why the session is lost, in words."""

    @property
    def ttl(self) -> float:
        """Seconds without a renewal after which the cluster ends the session."""

    @property
    def deadline(self) -> float:
        """Until when the session is certainly alive without another renewal, as ``time.monotonic()`` counts."""

    def limit(self, seconds: float | None) -> None:
        """Lose the session after so many seconds, even if it is renewed; None removes the limit.

        The limit holds even if this process never runs Python again.
        """

    def held(self) -> bool:
        """Return whether the session is certainly alive, by the local clock. Sends nothing and takes no lock."""

    def submit(self, command: bytes, timeout: float) -> Answer:
        """Submit a command behind the earlier ones. The answer is (index, encoded result)."""

    def submit_many(self, commands: list[bytes], timeout: float) -> Answer:
        """Submit commands in one call. The answer is a list with the encoded result or the error of each."""

    def close(self, timeout: float) -> Answer:
        """End the session when its pending commands are answered."""


class Backend(Protocol):
    """The operations of a client. All threads may call the methods; a flow belongs to one caller.

    Flows raise the errors of :mod:`quorate.errors`. ``timeout`` is in seconds; with 0, a request is sent once.
    """

    @property
    def capabilities(self) -> Capabilities:
        """What the service behind this backend can do."""

    def write(self, command: bytes, timeout: float, client_session: ClientSession | None = None) -> Flow[Result]:
        """Apply a command (:mod:`quorate.store.commands`) in a session; None: in the client's own one."""

    def direct_session(self, command: bytes) -> NativeSession | None:
        """Return the shared session if it can take this command without :meth:`write`, else None."""

    def write_many(
        self, commands: Sequence[bytes], timeout: float, client_session: ClientSession | None = None
    ) -> Flow[list[bytes | QuorateError]]:
        """Apply commands in order, and return the encoded result or the error of each.

        The next command is sent before the earlier ones are answered.
        """

    def copy(self) -> Copy | None:
        """Return the copy of the store in this process, if there is one that is as new as the last read."""

    def get(self, key: bytes, local: bool, timeout: float) -> Flow[KeyValue | None]:
        """Read a key. ``local``: from the nearest node, which never goes back in time; else linearizable."""

    def get_together(self, keys: list[bytes], local: bool, timeout: float) -> Flow[tuple[int, list[KeyValue | None]]]:
        """Read one or more keys at one revision. Return that revision, and a row or None for each key."""

    @property
    def age(self) -> float:
        """Seconds since a leader confirmed that local reads have all acknowledged writes. A barrier does that."""

    def range(
        self, start: bytes, end: bytes, limit: int, local: bool, timeout: float, *, keys_only: bool = False
    ) -> Flow[Rows]:
        """Read the keys with start <= key < end. An empty end has no upper bound, and neither has limit 0.

        With ``keys_only``, a service that needs separate requests for the values may leave out everything but the keys.
        """

    def count(self, start: bytes, end: bytes, local: bool, timeout: float) -> Flow[int]:
        """Count the keys with start <= key < end."""

    def barrier(self, timeout: float) -> Flow[int]:
        """Return a revision that contains everything that was acknowledged before the call, to any client."""

    def expiries(self, keys: Sequence[bytes], local: bool, timeout: float) -> Flow[dict[bytes, Expiry | None]]:
        """Return when these sorted keys expire; None for a key without a time to live. A deleted key may be missing."""

    def session_view(self, session: int, timeout: float) -> Flow[SessionView | None]:
        """Describe an open session."""

    def permit(self, name: bytes, limit: int, timeout: float) -> Flow[Permit | None]:
        """Describe a lock, semaphore or election, with at most ``limit`` of its holders and waiters."""

    def permit_names(self, start: bytes, end: bytes, limit: int, timeout: float) -> Flow[list[bytes]]:
        """Return the first ``limit`` names (0: all) with start <= name < end that have a holder or a waiter."""

    def acquisition(self, session: int, acquisition: int, timeout: float) -> Flow[Acquisition | None]:
        """Describe an acquisition; None if it is over."""

    def granted(self, session: int, acquisition: int, since: int, timeout: float) -> Flow[Acquisition | None]:
        """Describe an acquisition as soon as it is granted or over, or after ``timeout``.

        ``since`` is the revision at which it was queued: a node that is behind waits for it first.
        """

    def events(self, start: bytes, end: bytes, after: int, permits: bool, timeout: float) -> Flow[Events]:
        """Return changes after a revision, of names with start <= name < end. Wait for one up to ``timeout``."""

    def open_session(self, ttl: float, label: str, timeout: float) -> Flow[ClientSession]:
        """Open a separate session, which is kept alive until :meth:`close_session`."""

    def pooled(self, ttl: float) -> ClientSession:
        """Return the session that all recipes of this client with this ttl share. Open one if there is none.

        It may still be opening; commands can be submitted at once. If the cluster's limits forbid the ttl, they fail
        with SessionLost, and :meth:`refusal` returns the reason.
        """

    def open_full_lease(self, ttl: float, label: str, timeout: float) -> Flow[ClientSession]:
        """Like :meth:`open_session`, for a session that neither an exit nor garbage collection ends."""

    def pooled_full_lease(self, ttl: float) -> ClientSession:
        """Like :meth:`pooled`, for such a session."""

    def refusal(self, client_session: ClientSession) -> QuorateError | None:
        """Return why the cluster refused to open a session; None if it did not."""

    def on_session_event(self, client_session: ClientSession, callback: Callable[[str], None]) -> Callable[[], None]:
        """Call back with ``"lost"``, ``"suspended"`` (the cluster cannot be reached) or ``"connected"`` (it can again).

        The thread for callbacks calls. Returns a function that ends this.
        """

    @property
    def background(self) -> BackgroundLoop:
        """The loop in which recipes of this client do background work."""

    def close_session(self, client_session: ClientSession, timeout: float) -> Flow[None]:
        """End a session, with everything that belongs to it."""

    def end_lost_session(self, client_session: ClientSession, timeout: float) -> Flow[None]:
        """End a session that is lost here, and that the cluster could keep for up to its ttl. It may be repeated."""

    def status(self, timeout: float) -> Flow[dict[str, Any]]:
        """Return the status of the node that answers."""

    def members(self, timeout: float) -> list[Member]:
        """Return the members of the cluster. Like the next two methods, this blocks."""

    def change(
        self, action: str, name: str, address: str = "", timeout: float = 10.0, *,
        promote: bool = False, new: str = "", force: bool = False,
    ) -> None:  # fmt: skip
        """Change a member, and return when the change is committed and applied. Changes that are already made are
        skipped.

        ``action``: ``"add"`` (as a learner; ``promote`` makes it a voter), ``"promote"``, ``"remove"``, ``"address"``,
        or ``"replace"`` by the member ``new`` at an address. ``force`` skips the check of a new address.
        """

    def transfer(self, name: str | None, timeout: float) -> str:
        """Transfer leadership to a member, or to the most up-to-date one. Return the name of the new leader."""

    def on_state(self, callback: Callable[[State], None]) -> Callable[[], None]:
        """Call back on each change of the state, in a separate thread. Returns a function that ends this."""

    def close(self) -> None:
        """End the client and its sessions. Pending requests raise. A second call does nothing."""
