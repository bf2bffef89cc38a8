"""The pieces of SQL that let writers wait for a synchronous standby together. `schema.py` puts them into its routines.

A transaction keeps its locks until the standby has its commit. If each writer kept the head locked for that long, all
clients together could write only once per round trip. So with a synchronous standby, a write takes two transactions:

1. The first locks the head, changes the keys, marks its revision as *pending*, and commits without waiting.
2. The second marks the revision as *confirmed*, and waits for the disk and the standby. It does not lock the head.

PostgreSQL's log is ordered, so the second commit makes the first one durable, and all earlier revisions too. Others see
the confirmation only after that wait. A revision without a mark has kept the head locked, and is confirmed by its own
commit.

**Readers see the state at the last confirmed revision.** They take the former values of later changes from the history.
**Writers see all revisions**, but answer only when those are durable. So no client knows a revision that a crash can
lose, and a crash begins no era. If a write is interrupted between its transactions, the next write confirms it.

The *mark* is the last row of its revision in ``quorate_kv_history``, and has no key. Its column ``created`` holds a
confirmed revision: at first the last one that the writer saw, and then its own.
"""

from __future__ import annotations

from typing import Final

__all__ = ["AWAIT_PENDING", "CONFIRM", "CONFIRMED_BY_ROW", "FIND_CONFIRMED", "MARK_PENDING", "PENDING_MAX"]

PENDING_MAX: Final = 32
"""The most pending revisions. The next writer keeps the head locked.

While the standby is down, each pending revision occupies a server process, even after its client has given up. Writers
that wait for the head time out instead.
"""

CONFIRMED_BY_ROW: Final = "coalesce(CASE WHEN l.key IS NULL THEN l.created END, l.revision)"
"""A revision that is known to be confirmed, if ``l`` is the last row of a revision in the history."""

# Advances `_confirmed` to the last confirmed revision. All revisions after it, up to `_revision`, have marks.
FIND_CONFIRMED: Final = """IF _confirmed < _revision THEN
        SELECT greatest(max(l.created), _confirmed) INTO _confirmed FROM {schema}.quorate_kv_history l
        WHERE l.revision > _confirmed AND l.key IS NULL;
    END IF;"""

# Every new revision confirms the pending ones. So even a client that commits locally must then wait for the standby.
AWAIT_PENDING: Final = """IF _confirmed < _revision AND current_setting('synchronous_commit') = 'local' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;"""

# Marks the new `_revision` as pending if it may be, and then sets `_mark` to the mark's `total_bytes`.
#
# A revision that crosses a 64th of the history's size limit is never pending, because it may have cut off changes that
# readers still need. That also bounds the changes that a reader has to undo. A role without the right to update the
# history could not confirm its revision.
MARK_PENDING: Final = f"""DECLARE
        _before bigint;
        _confirmed bigint;
    BEGIN
        {{by_index}}
        SELECT l.total_bytes, {CONFIRMED_BY_ROW} INTO _before, _confirmed FROM {{schema}}.quorate_kv_history l
        WHERE l.revision = _revision - 1 ORDER BY l.total_bytes DESC LIMIT 1;
        {FIND_CONFIRMED}
        INSERT INTO {{schema}}.quorate_kv_history (revision, total_bytes, created)
        SELECT _revision, mark, _confirmed FROM {{schema}}.quorate_kv_head h, (
            SELECT max(total_bytes) + 1 AS mark FROM {{schema}}.quorate_kv_history WHERE revision = _revision
        ) l
        WHERE h.version = 1 AND _revision - _confirmed <= {PENDING_MAX}
            AND mark * 64 / h.history_bytes = _before * 64 / h.history_bytes
            AND has_table_privilege('{{schema}}.quorate_kv_history', 'UPDATE')
        RETURNING total_bytes INTO _mark;
    END;"""

# Commits the pending `_revision` without waiting, and begins the transaction that confirms it.
#
# From then on, no error may look like a rollback. It is an error too if the mark was cut from the history, because a
# transaction that changes nothing does not wait. The client then finds out the outcome, as after a lost answer.
CONFIRM: Final = """PERFORM set_config('synchronous_commit', 'off', true);
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    {durably}
    {by_index}
    BEGIN
        UPDATE {schema}.quorate_kv_history SET created = revision WHERE revision = _revision AND total_bytes = _mark
        RETURNING total_bytes INTO STRICT _mark;
    EXCEPTION WHEN OTHERS THEN
        RAISE statement_completion_unknown USING MESSAGE = 'the commit could not be confirmed: ' || SQLERRM;
    END;"""
