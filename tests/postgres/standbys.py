"""Holds up commits by stopping their synchronous standby, and watches them wait."""

import contextlib

from polling import until
from postgres.ledger import PATIENCE
from postgres.setups import role_of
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


def hold_up(pair, url, writes):
    """Begin each write in a thread once the earlier ones wait for the stopped standby. Return the calls."""
    calls = []
    for write in writes:
        calls.append(ThreadCall(write))
        until(lambda: len(waiting(pair, url)) >= len(calls))
    return calls
