"""Serves an operator's requests to erase a key, and to release its older receipts."""

from __future__ import annotations

import asyncio
import contextlib
import logging

from quorate.app.admin.requests import Erase, Release
from quorate.app.delivery.receipts import release_unnamed
from quorate.app.runtime.host import Host
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.runs import is_open_run
from quorate.app.state.view import StateView
from quorate.errors import Moved, Rejected

__all__ = ["serve_erasing"]

_log = logging.getLogger("quorate.app")


async def serve_erasing(host: Host, owned: OwnedSlot, request: Erase | Release, start_by: float) -> int | None:
    """Erase a key between two of its instances, or release receipts and return how many."""
    key = request.address.key

    async def erase() -> None:
        if owned.closing:
            raise Moved(f"the slot of {owned.definition.name} is moving; try again")
        with contextlib.closing(owned.open(key)) as state:
            if hasattr(owned.definition.cls, "__quorate_program__") and await is_open_run(state):
                raise Rejected(  # its parents would wait forever
                    f"{owned.describe(key)} has not ended, so nothing was changed: cancel or end it with "
                    "`quorate app runs` first"
                )
            await StateView(state, owned.definition).erase()
        host.environment.problems.remove(owned, key, "on_activate")
        _log.warning("an operator has erased a key of %s", owned.definition.name)  # a key may be personal data

    if isinstance(request, Erase):
        await host.between_instances(owned, key, erase, start_by)
        return None
    if not owned.state.storage.formats.releases_receipts:
        raise Moved("this worker has not learned yet that receipts are released; try again")
    with contextlib.closing(owned.open(key)) as state:
        outcomes = await asyncio.gather(
            *(release_unnamed(state, *receipt) for receipt in request.receipts), return_exceptions=True
        )
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
    return outcomes.count(True)
