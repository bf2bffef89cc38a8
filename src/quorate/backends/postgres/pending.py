"""The pieces of SQL that hide a write until a synchronous standby has it. `schema.py` puts them into its routines.

PostgreSQL shows a commit as soon as its wait for the standby ends, even if a cancel, ``statement_timeout`` or a restart
has ended it. Only the client learns the difference, from a warning. A transaction also keeps its locks while it waits,
which would allow only one write per round trip. So with a synchronous standby, a write takes three transactions:

1. The first locks the head, changes the keys, marks its revision as *pending*, and commits without waiting.
2. The second waits for the disk and the standby. It does not lock the head, so writers wait together.
3. If no warning came, the client calls ``quorate_kv_confirm``, which marks the revision as *confirmed*. This waits only
   for the primary's disk. A promoted standby does not need it, because a new era confirms all revisions.

PostgreSQL's log is ordered, so a confirmation covers all earlier revisions too. Some writes combine the first two
transactions, and keep the head locked while they wait. A revision without a mark is confirmed by its own commit.

**Readers see the state at the last confirmed revision.** They take the former values of later changes from the history.
**Writers see all revisions**, but answer only when those are confirmed. So no client knows a revision that a crash or a
failover can lose. If a write is interrupted, the next write confirms it, or at the latest the end of its session.

The *mark* is the last row of its revision in ``quorate_kv_history``, and has no key. Its column ``created`` holds a
confirmed revision: at first the last one that the writer saw, and then its own.

A client offers the third step by passing 0 as ``_revision``, and a routine asks for it by returning the revision
negated. Without that offer, or without a standby, the second transaction confirms the revision.
"""

from __future__ import annotations

from typing import Final

__all__ = [
    "AWAIT_PENDING",
    "AWAIT_UNLOCKED",
    "CHOOSE_CONFIRMER",
    "CLIENT_CONFIRMS",
    "CONFIRMED_BY_ROW",
    "FIND_CONFIRMED",
    "MARK_PENDING",
    "PENDING_MAX",
]

PENDING_MAX: Final = 32
"""The most revisions that wait together. The next writer keeps the head locked.

While the standby is down, each pending revision occupies a server process, even after its client has given up. Writers
that wait for the head time out instead. If the waits are cut short, further revisions become pending, but only for one
lease: no session is opened or renewed without the standby.
"""

CONFIRMED_BY_ROW: Final = "coalesce(CASE WHEN l.key IS NULL THEN l.created END, l.revision)"
"""A revision that is known to be confirmed, if ``l`` is the last row of a revision in the history."""

# Sets `_client_confirms`. A role without the right to update the history could not confirm its revision.
CHOOSE_CONFIRMER: Final = """IF _revision IS NOT NULL AND current_setting('synchronous_standby_names') <> '' THEN
        _client_confirms := set_config(
            'quorate.client_confirms', has_table_privilege('{schema}.quorate_kv_history', 'UPDATE')::text, true
        );
    END IF;"""

CLIENT_CONFIRMS: Final = "(current_setting('quorate.client_confirms', true) IS NOT DISTINCT FROM 'true')"
"""The value of ``_client_confirms`` in the functions that a procedure calls."""

# Advances `_confirmed` to the last confirmed revision. All revisions after it, up to `_revision`, have marks.
FIND_CONFIRMED: Final = """IF _confirmed < _revision THEN
        SELECT greatest(max(l.created), _confirmed) INTO _confirmed FROM {schema}.quorate_kv_history l
        WHERE l.revision > _confirmed AND l.key IS NULL;
    END IF;"""

# Every new revision confirms the pending ones. So even a client that commits locally must then wait for the standby.
AWAIT_PENDING: Final = """IF _confirmed < _revision AND current_setting('synchronous_commit') = 'local' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;"""

# Marks the new `_revision` as pending if that is of use, and then sets `_mark` to the mark's `total_bytes`. Clears
# `_may_unlock` if the writer has to keep the head locked while it waits.
#
# It has to if the revision crosses a 64th of the history's size limit. That bounds the changes that a reader must undo.
MARK_PENDING: Final = f"""DECLARE
        _before bigint;
        _confirmed bigint;
    BEGIN
        {{by_index}}
        SELECT l.total_bytes, {CONFIRMED_BY_ROW} INTO _before, _confirmed FROM {{schema}}.quorate_kv_history l
        WHERE l.revision < _revision ORDER BY l.revision DESC, l.total_bytes DESC LIMIT 1;
        {FIND_CONFIRMED}
        SELECT mark, _may_unlock AND _revision - _confirmed <= {PENDING_MAX}
            AND mark * 64 / h.history_bytes = _before * 64 / h.history_bytes
            AND (_client_confirms OR has_table_privilege('{{schema}}.quorate_kv_history', 'UPDATE'))
        INTO _mark, _may_unlock FROM {{schema}}.quorate_kv_head h, (
            SELECT max(total_bytes) + 1 AS mark FROM {{schema}}.quorate_kv_history WHERE revision = _revision
        ) l WHERE h.version = 1;
        INSERT INTO {{schema}}.quorate_kv_history (revision, total_bytes, created) SELECT _revision, _mark, _confirmed
        WHERE _may_unlock OR (_client_confirms AND current_setting('synchronous_commit') <> 'local')
        RETURNING total_bytes INTO _mark;
    END;"""

# Commits the pending `_revision` without waiting, and begins the transaction that waits. A row lock counts as a write.
#
# From then on, no error may look like a rollback. It is an error too if the mark was cut from the history, because a
# transaction that changes nothing does not wait. The client then finds out the outcome, as after a lost answer.
AWAIT_UNLOCKED: Final = """PERFORM set_config('synchronous_commit', 'off', true);
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    {durably}
    {by_index}
    BEGIN
        IF _client_confirms THEN
            SELECT total_bytes INTO STRICT _mark FROM {schema}.quorate_kv_history
            WHERE revision = _revision AND total_bytes = _mark FOR KEY SHARE;
        ELSE
            UPDATE {schema}.quorate_kv_history SET created = revision WHERE revision = _revision AND total_bytes = _mark
            RETURNING total_bytes INTO STRICT _mark;
        END IF;
    EXCEPTION WHEN OTHERS THEN
        RAISE statement_completion_unknown USING MESSAGE = 'the commit could not be confirmed: ' || SQLERRM;
    END;"""
