"""What a caller and a worker prove to each other on a new connection: by a token, or else by a stamp."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, final

from quorate.app.core.records.failures import decode_error
from quorate.app.core.records.wire import Message
from quorate.app.transport.stamps import StampChecker, StampSource
from quorate.app.transport.tokens import UNPROVED, Proof, Prover
from quorate.backends.service import NoSpace
from quorate.errors import QuorateError, StoreFull, Unreachable

__all__ = ["Vetting"]


class VettedPeer(Protocol):
    """The attributes of a :class:`Peer` that are used here."""

    on_refusal: Callable[[Any], QuorateError] | None

    @property
    def stamp_answer(self) -> asyncio.Future[Message | QuorateError]: ...
    async def show_proof(self, proof: Proof) -> bool: ...


@final
class Vetting:
    """The checks of one process. ``start`` runs a coroutine in the background."""

    def __init__(self, stamps: StampSource, prover: Prover, start: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        self._checker = StampChecker(stamps)
        self._prover = prover
        self._start = start
        self._proving: set[VettedPeer] = set()

    async def prepare(self) -> None:
        """Store the token's digest before the first connection, unless this process may never need to write."""
        if self._prover.is_eager and self._prover.obstacle is None:
            await self._prover.store()

    def wants_stamp(self, name: str, stamp: bytes) -> bool:
        """Return whether the worker that offers this stamp has to write it."""
        return self._prover.row is None and self._checker.needs_check(name, stamp)

    async def check(self, peer: VettedPeer, stamp: bytes, *, has_asked: bool) -> bool:
        """Return whether a worker uses the cluster of this process. Raises QuorateError if that is unknown."""
        prover, has_stamp = self._prover, None
        if has_asked or prover.row is None:
            has_stamp = await self._checker.verify(stamp, peer.stamp_answer if has_asked else None)
            if has_stamp is False:
                return False
            if has_stamp is None:
                await prover.store()
        if prover.row is not None or prover.obstacle is not None:
            if (is_accepted := await prover.prove(peer.show_proof)) is not None:
                return is_accepted
            if not (has_stamp or isinstance(prover.obstacle, (NoSpace, StoreFull))):
                raise Unreachable(str(prover.obstacle))
        peer.on_refusal = self._prove_later
        return True

    def _prove_later(self, peer: VettedPeer) -> QuorateError:
        """Begin a proof, because a change has been refused. Return the error of that change."""
        if peer not in self._proving:
            self._proving.add(peer)
            self._start(self._prove(peer))
        return decode_error(self._prover.refusal or UNPROVED)

    async def _prove(self, peer: VettedPeer) -> None:
        try:
            await self._prover.store()
            with contextlib.suppress(QuorateError):  # the next refusal leads here again
                if await self._prover.prove(peer.show_proof):
                    peer.on_refusal = None
        finally:
            self._proving.discard(peer)
