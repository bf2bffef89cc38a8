"""The registration of one member in a group, as flows: joining, again after a lost session, updating and leaving."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any, Final, final

from quorate.backends.service import NoSpace
from quorate.client.backend import ClientSession
from quorate.client.flow import Flow, Pause
from quorate.client.keys import value_of
from quorate.engine.slot import Slot
from quorate.errors import InvalidArgument, LimitExceeded, NotHappened, QuorateError, Rejected, SessionLost
from quorate.recipes.context import Notifier
from quorate.recipes.group_view import decode_member, encode_member, member_key
from quorate.recipes.keep_alive import KeepAlive
from quorate.recipes.names import Name, new_token, query_seconds, take_back, transact
from quorate.recipes.occupancy import vacate
from quorate.ring import Member
from quorate.store import KeyValue, commands

__all__ = ["UNSET", "MemberRegistration", "Unset", "ring_member"]

RETRY_SECONDS: Final = 0.25
"""Pause between attempts to join again."""

_log = logging.getLogger("quorate.recipes")


@final
class Unset:
    """Stands for an argument that is not to be changed."""

    def __repr__(self) -> str:
        return "unchanged"


UNSET: Final = Unset()


def ring_member(name: str, weight: float, zone: str | None) -> Member:
    """Return a member as rings see it. Raises InvalidArgument."""
    try:
        return Member(name, weight, zone)
    except TypeError as error:
        raise InvalidArgument(f"invalid member {name!r}: expected a str, a weight and a zone: {error}") from None


@final
class MemberRegistration:
    """One member of a group."""

    def __init__(
        self,
        name: Name,
        member: Member,
        data: bytes,
        lease: float,
        rejoin: bool,
        notifier: Notifier,
        on_lost: Callable[[str], Any] | None,
        own_session: ClientSession | None = None,
    ) -> None:
        self.name = name
        self.member = member
        self.data = data
        self.lease = lease
        self.client_session: ClientSession | None = None  # the session to which the membership belongs
        self.joined = 0  # the revision, or 0 before it is known
        self.end: str | None = None  # why this is not a member any more, and will not join again
        self._own_session = own_session  # a session of the caller; then no other one is used
        self._rejoin = rejoin and own_session is None
        self._notifier = notifier
        self._on_lost = on_lost
        self._key = member_key(name, member.name)
        self._token = new_token()
        self._uncertain_puts: set[tuple[ClientSession, bytes]] = set()  # the session and the value of each
        self._ends = Slot(True)  # taken by the first event that ends the membership
        self._stop_listening: Slot[Callable[[], None]] = Slot()  # to the session
        self._keep_alive: KeepAlive | None = None

    def held(self) -> bool:
        """Return whether this is certainly a member, by the local clock."""
        return self.end is None and self.joined != 0 and self.client_session is not None and self.client_session.held()

    def value(self) -> bytes:
        """Return the value of the member's key."""
        return encode_member(self._token, self.data, self.member.weight, self.member.zone)

    def join(self, timeout: float) -> Flow[None]:
        """Become a member. Raises Rejected if the name is taken."""
        deadline = time.monotonic() + timeout
        while True:
            client_session = self._own_session or self.name.context.backend.pooled(self.lease)
            try:
                is_free = commands.compare(self._key, "version", "==", 0)
                succeeded, existing = yield from self._register(client_session, is_free, deadline)
                if not succeeded and existing is not None:
                    if decode_member(existing.value)[0] != self._token:
                        raise Rejected((yield from self._conflict(existing, deadline)))
                    # Its own key, of a session that was lost here but not in the cluster. Move it to the new session.
                    is_same = commands.compare(self._key, "mod_revision", "==", existing.mod_revision)
                    succeeded, _ = yield from self._register(
                        client_session, is_same, deadline, existing.create_revision
                    )
                if succeeded:
                    if not client_session.held():
                        raise SessionLost("the session was lost before the membership was known")
                    self._listen(client_session)
                    return
            except SessionLost as lost:
                if self._own_session is not None:
                    raise
                if time.monotonic() >= deadline:
                    raise NotHappened(f"{self.member.name!r} did not join in time: {lost}") from lost

    def _register(
        self, client_session: ClientSession, when: bytes, deadline: float, joined: int | None = None
    ) -> Flow[tuple[bool, KeyValue | None]]:
        """Write the member's key. Return whether that succeeded, and otherwise the key that is in the way."""
        context = self.name.context
        value = self.value()
        try:
            put = [commands.do_put(self._key, value, owned=True)]
            outcome = yield from self.name.write([when], put, query_seconds(context, deadline), client_session)
        except NotHappened, SessionLost, LimitExceeded:
            raise
        except BaseException:
            self._uncertain_puts.add((client_session, value))
            if not self.joined:  # an attempt to rejoin is followed by another, which a late deletion would undo
                self._take_back_uncertain_puts()
            raise
        if outcome.succeeded:
            self.client_session, self.joined = client_session, joined or outcome.revision
            return True, None
        return False, (yield from context.backend.get(self._key, False, query_seconds(context, deadline)))

    def _take_back_uncertain_puts(self) -> None:
        while self._uncertain_puts:
            client_session, value = self._uncertain_puts.pop()
            is_ours = [commands.compare(self._key, "value", "==", value)]
            take_back(self.name.context, client_session, is_ours, [commands.do_delete(self._key)])

    def _conflict(self, existing: KeyValue, deadline: float) -> Flow[str]:
        context = self.name.context
        session = yield from context.backend.session_view(existing.session, query_seconds(context, deadline))
        label = session.label.decode(errors="replace") if session is not None else ""
        return (
            f"{self.member.name!r} is a member of the group {self.name} already: of session {existing.session}"
            f"{f' ({label})' if label else ''}, since revision {existing.create_revision}; choose another member name"
        )

    def _listen(self, client_session: ClientSession) -> None:
        """Watch the session of the membership."""
        self._keep_alive = self._keep_alive or KeepAlive(self.name.context, lambda: self.end is None)
        self._stop_listening.put(self.name.context.backend.on_session_event(client_session, self._session_changed))
        if self.end is not None:
            self._stop()
            self._keep_alive.end()
        if client_session.state not in ("opening", "open"):
            self._session_changed("lost")

    def _session_changed(self, state: str) -> None:
        if state != "lost" or not self._stop() or self.end is not None:
            return
        assert self.client_session is not None, "a registration listens to its own session"
        reason = self.client_session.loss or "its session was lost"
        if not self._rejoin:
            if self._own_session is None:
                vacate(self.name.context.backend, self.client_session)
            self.finish(reason, notify=True)
            return
        try:
            self.name.context.backend.background.start(self._join_again())
        except QuorateError:
            self.finish("the client is closed", notify=True)

    def _join_again(self) -> Flow[None]:
        """Try to join until that succeeds or cannot succeed any more."""
        has_warned = False
        while self.end is None:
            try:
                yield from self.join(self.name.context.timeout)
            except QuorateError as error:
                if isinstance(error, (Rejected, InvalidArgument)) and not isinstance(error, NoSpace):
                    self.finish(str(error), notify=True)
                    break
                if isinstance(error, (LimitExceeded, NoSpace)) and not has_warned:  # an operator may have to make room
                    _log.warning("%r cannot rejoin %s, and keeps trying: %s", self.member.name, self.name, error)
                    has_warned = True
                yield Pause(RETRY_SECONDS)
            else:
                self._uncertain_puts.clear()
                if self.end is not None:  # it has left meanwhile
                    self.withdraw()
                return
        self._take_back_uncertain_puts()

    def finish(self, reason: str, *, notify: bool = False) -> bool:
        """End the membership. Return False if it had ended before."""
        if not self._ends.take():
            return False
        self.end = reason
        self._stop()
        if self._keep_alive is not None:
            self._keep_alive.end()
        if notify and self._on_lost is not None:
            self._notifier.notify(self._on_lost, reason)
        return True

    def _stop(self) -> bool:
        """Stop listening to the session. Return whether this was listening until now."""
        stop = self._stop_listening.take()
        if stop is not None:
            stop()
        return stop is not None

    def _is_mine(self) -> list[bytes]:
        return [commands.compare(self._key, "create_revision", "==", self.joined)]

    def withdraw(self) -> None:
        """Delete the member's key without waiting."""
        if self.client_session is not None:
            take_back(self.name.context, self.client_session, self._is_mine(), [commands.do_delete(self._key)])

    def abandon(self, reason: str) -> None:
        """Leave without waiting, however far joining or leaving came."""
        self.end = self.end or reason  # finish() does nothing if an earlier call was interrupted
        self.finish(reason)
        self.withdraw()

    def leave(self, timeout: float | None) -> Flow[None]:
        """Leave the group. After an error too, this is not a member any more."""
        context = self.name.context
        limit = context.seconds(timeout)
        try:
            if not self.finish("it has left") or self.client_session is None:
                return
            yield from transact(context, self._is_mine(), [commands.do_delete(self._key)], limit, self.client_session)
        except SessionLost:
            pass  # the key was deleted with the session
        except BaseException:
            self.abandon("it has left")
            raise

    def update(self, data: Any, weight: Any, zone: Any, timeout: float | None) -> Flow[None]:
        """Change what others see."""
        context = self.name.context
        limit = context.seconds(timeout)
        member = ring_member(
            self.member.name,
            self.member.weight if weight is UNSET else weight,
            self.member.zone if zone is UNSET else zone,
        )
        new_data = self.data if data is UNSET else value_of(data)
        if self.end is not None:
            raise Rejected(f"{self.member.name!r} is not a member of the group {self.name}: {self.end}")
        assert self.client_session is not None, "a member has a session"
        put = [commands.do_put(self._key, encode_member(self._token, new_data, member.weight, member.zone), owned=True)]
        # If it has to join again from now on, it does so with the new values, even if this command fails.
        self.member, self.data = member, new_data
        outcome = yield from transact(context, self._is_mine(), put, limit, self.client_session)
        if not outcome.succeeded and self.end is None:
            raise Rejected(f"{self.member.name!r} was removed from the group {self.name} by another program")

    def __repr__(self) -> str:
        member_since = f"a member since revision {self.joined}"
        state = member_since if self.held() else self.end or "not certainly a member"
        return f"{self.member.name!r} of {self.name}, {state}"
