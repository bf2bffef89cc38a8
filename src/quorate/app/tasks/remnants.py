"""What keeps a request from changing a task twice, although any worker may serve a copy of it. No I/O.

A request that changes a row leaves a *receipt* in it. If the run is erased while a copy may still arrive, its row stays
as a *remnant*, without its contents. Lists and lookups treat a remnant as absent, and a new run replaces it.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from quorate.app.tasks.row import VERSION, RequestReceipt, RowKey, TaskRow

__all__ = ["add_receipt", "erase", "find_receipt", "new_remnant", "succeed"]

RECEIPTS_MAX: Final = 16
WAITER_SECONDS: Final = 30.0
"""How long after the end of a run its outcome stays for the callers that were waiting, whose hint may get lost."""


def find_receipt(row: TaskRow, request: bytes) -> RequestReceipt | None:
    """Return the receipt of a request, if the row has one."""
    return next((receipt for receipt in row.receipts if receipt.request == request), None)


def add_receipt(row: TaskRow, receipt: RequestReceipt) -> TaskRow:
    """Add or renew a receipt. If there are too many, drop the oldest, but never that of the start."""
    receipts = [*(other for other in row.receipts if other.request != receipt.request), receipt]
    if len(receipts) > RECEIPTS_MAX:
        receipts.remove(next(other for other in receipts if other.outcome != "created"))
    if row.is_erased:
        row = replace(row, erase_at=max(row.erase_at or 0.0, receipt.until))
    return replace(row, receipts=tuple(receipts))


def erase(row: TaskRow, now: float) -> TaskRow | None:
    """Return what has to remain of an ended row whose time has come, or None if nothing has."""
    receipts = tuple(receipt for receipt in row.receipts if receipt.until > now)
    read_until = (row.ended or 0.0) + WAITER_SECONDS if row.waiters else 0.0
    if read_until > now:
        return replace(row, is_erased=True, state="canceled", input=b"", erase_at=read_until, spare_at=None)
    if not receipts:
        return None
    return replace(new_remnant(row.key, now), receipts=receipts, erase_at=max(one.until for one in receipts))


def new_remnant(key: RowKey, now: float) -> TaskRow:
    """Return a remnant that has no receipts yet."""
    return TaskRow(VERSION, *key, "canceled", "", b"", now, now, ended=now, erase_at=now, is_erased=True)


def succeed(old: TaskRow, new: TaskRow) -> TaskRow:
    """Return a new run that replaces a remnant or an ended run, and still recognizes the requests to that one."""
    inherited = [one if one.outcome == "skipped" else replace(one, outcome="replaced") for one in old.receipts]
    return replace(new, receipts=(*inherited, *new.receipts)[-RECEIPTS_MAX:])
