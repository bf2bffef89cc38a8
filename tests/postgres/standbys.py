"""Holds up commits by stopping their synchronous standby, and watches them wait."""

import asyncio
import contextlib

from polling import until
from postgres.ledger import PATIENCE
from postgres.setups import connect, role_of
from recipes.waiting import ThreadCall


@contextlib.contextmanager
def stopped(standby):
    standby.stop()
    try:
        yield
    finally:
        standby.restart()


def patient_url(pair):
    """Return a URL with a new role and schema, whose statements outwait the standby."""
    return f"{pair.with_both_hosts(pair.primary.limited_url())}&timeout={PATIENCE}"


def waiting(pair, url, event="SyncRep", routine="quorate_kv_commit"):
    """Return the server processes that wait for an event in a routine of the URL's schema."""
    is_inside = f"""strpos(query, '"{role_of(url)}".{routine}') > 0"""
    return pair.primary.sql(f"SELECT pid FROM pg_stat_activity WHERE wait_event = '{event}' AND {is_inside}").split()


def cut_waits_short(pair, url, cause="pg_cancel_backend", routine="quorate_kv_commit"):
    """End the waits for the standby, and return once PostgreSQL shows their commits."""
    processes = ", ".join(until(lambda: waiting(pair, url, routine=routine)))
    rows = pair.primary.sql(f"SELECT backend_xid, {cause}(pid) FROM pg_stat_activity WHERE pid IN ({processes})")
    transactions = {row.partition("|")[0] for row in rows.split()}
    until(lambda: transactions.isdisjoint(pair.primary.sql("SELECT backend_xid FROM pg_stat_activity").split()))


@contextlib.contextmanager
def writers(url, count):
    """Yield clients whose sessions are open."""
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(connect(url)) for _ in range(count)]
        for client in clients:
            client.put("ready", b"")
        yield clients


def hold_up(pair, url, writes, routine="quorate_kv_commit"):
    """Begin each write in a thread once the earlier ones wait for the stopped standby. Return the calls."""
    calls = []
    for write in writes:
        calls.append(ThreadCall(write))
        until(lambda: len(waiting(pair, url, routine=routine)) >= len(calls))
    return calls


def waiters(pair):
    """Return all server processes that wait for the standby."""
    return set(pair.primary.sql("SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'").split())


async def next_waiter(pair, known=()):
    """Return a server process that waits for the standby, and is not among the ``known`` ones."""
    return (await asyncio.to_thread(until, lambda: waiters(pair).difference(known))).pop()


async def interrupt(pair, process, cause="pg_cancel_backend"):
    """End the wait of a server process, and return once PostgreSQL shows its commit."""
    query = f"SELECT backend_xid, {cause}(pid) FROM pg_stat_activity WHERE pid = {process}"
    transaction = (await asyncio.to_thread(pair.primary.sql, query)).partition("|")[0]
    query = f"SELECT 1 FROM pg_stat_activity WHERE backend_xid::text = '{transaction}'"
    await asyncio.to_thread(until, lambda: not pair.primary.sql(query))


@contextlib.contextmanager
def paused(standby):
    standby.pause()
    try:
        yield
    finally:
        standby.resume()


async def promote_paused(pair):
    """Fail over to a paused standby. Killing it first loses the log that waits in its socket."""
    await asyncio.to_thread(pair.standby.kill)
    await asyncio.to_thread(pair.fail_over)
