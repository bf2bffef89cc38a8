"""The tables of the coordination service, and the routines through which clients use them.

**Revisions are in commit order.** Every change locks the only row of ``quorate_kv_head``, and takes the revision after
the last one in ``quorate_kv_history``. A snapshot that has a revision therefore has all earlier ones. The head is only
locked, not changed, so a long transaction that holds back vacuum leaves no old versions of it to step over.

**Writes are procedures that commit by themselves.** A plain statement commits only when the client's Sync message
arrives, so a client that is paused before the end of its request would keep the head locked.

**With a synchronous standby, a write unlocks the head before it waits.** Readers ignore its revision until it is
*confirmed*; see `pending.py`.

**With a synchronous standby, a notification follows its commit.** A commit with NOTIFY would hold a lock of the whole
server until the standby has confirmed it. A transaction that only notifies waits for neither the disk nor the standby.

**A watch that falls behind the history goes on if its own keys have not changed.** The rows show that, except for keys
that are gone. So the keys of the latest deletions stay below the ``oldest`` revision, as *tombstones*. They are
complete after the first row of the table.

**Revisions never go back**, but they have gaps; see `clock.py`.

**An era** is a stretch of revisions in which no commit is known or likely to have been lost. It is named by its first
revision, and ends when the *place* of the tables changes, or a client knows a revision that they lack.

Each routine takes the *run* that its caller knows and the highest revision that it has seen; see `channel.py`. The
first column of its last row is a revision that the caller has seen from then on.
"""

from __future__ import annotations

from typing import Final

from quorate.backends.postgres import clock, pending
from quorate.postgres.rights import owned_like, without_public_rights
from quorate.postgres.sql import CREATE_SCHEMA, exclusively, has_table

__all__ = ["HISTORY_BYTES", "ROUTINES_VERSION", "TABLES", "create_statement"]

TABLES: Final = ("quorate_kv_head", "quorate_kv_rows", "quorate_kv_history", "quorate_kv_sessions")
HISTORY_BYTES: Final = 16 << 20
"""The size limit of the history. Each change counts with its key, its old value, its new value and 200 more bytes."""

TOMBSTONES: Final = 10_000
"""How many tombstones remain when they are trimmed, which happens once for each size limit of the history."""

ROUTINES_VERSION: Final = 6
"""The version of the SQL routines. Each version keeps the signatures and results of the earlier ones.

A database that reports no version has version 1.
"""

# A low fillfactor leaves room for an updated row in the same page, so that PostgreSQL need not update an index.
# vacuum_truncate is off, because truncating a table locks it.
_TABLES: Final = """
CREATE TABLE {schema}.quorate_kv_head (
    version integer PRIMARY KEY,
    max_lease_ms integer NOT NULL CHECK (max_lease_ms >= 1000),
    history_bytes bigint NOT NULL CHECK (history_bytes > 0),
    channel text NOT NULL,
    place text NOT NULL,
    era bigint NOT NULL DEFAULT 1,
    era_began timestamptz NOT NULL DEFAULT now(),
    former_era bigint NOT NULL DEFAULT 0,
    former_end bigint NOT NULL DEFAULT 0,
    withheld_ms integer NOT NULL DEFAULT 0,
    oldest bigint NOT NULL DEFAULT 1
) WITH (vacuum_truncate = off);

CREATE TABLE {schema}.quorate_kv_rows (
    key bytea PRIMARY KEY,
    value bytea NOT NULL,
    created bigint NOT NULL,
    modified bigint NOT NULL,
    version bigint NOT NULL,
    session bigint NOT NULL
) WITH (fillfactor = 70, vacuum_truncate = off);
CREATE INDEX quorate_kv_rows_owned ON {schema}.quorate_kv_rows (session) WHERE session <> 0;

CREATE TABLE {schema}.quorate_kv_history (
    revision bigint,
    total_bytes bigint,
    key bytea,
    value bytea,
    created bigint,
    version bigint,
    session bigint,
    old_value bytea,
    old_modified bigint,
    old_session bigint,
    PRIMARY KEY (revision, total_bytes)
) WITH (vacuum_truncate = off);

CREATE TABLE {schema}.quorate_kv_sessions (
    session bigint PRIMARY KEY,
    ttl_ms integer NOT NULL,
    renewals bigint NOT NULL,
    label text NOT NULL,
    renewed_at timestamptz NOT NULL DEFAULT now()
) WITH (fillfactor = 20, vacuum_truncate = off);
"""

_FIRST_ROWS: Final = """
INSERT INTO {schema}.quorate_kv_head VALUES (
    1, {max_lease_ms}, {history_bytes}, 'quorate_' || replace(gen_random_uuid()::text, '-', ''),
    {schema}.quorate_kv_place()
);
INSERT INTO {schema}.quorate_kv_history VALUES (1, 0);
"""

_DATABASE: Final = "(SELECT oid FROM pg_database WHERE datname = current_database())"
_RUN: Final = f"""concat_ws(
        '/', extract(epoch FROM pg_postmaster_start_time()), {_DATABASE}, h.tableoid, h.version, h.era
    )"""

# Fills _head, _revision, _total and _confirmed. The second query must begin after the lock is granted.
_CHECK_HEAD: Final = """SELECT * INTO _head FROM {schema}.quorate_kv_head h WHERE h.version = 1 AND _run = {run} {lock};
    SELECT l.revision, l.total_bytes, {confirmed_by_row} INTO _revision, _total, _confirmed
    FROM {schema}.quorate_kv_history l ORDER BY l.revision DESC, l.total_bytes DESC LIMIT 1;
    IF _head.version IS NULL OR _revision IS NULL OR _revision < _seen THEN
        RAISE 'it was restarted or replaced' USING ERRCODE = 'QR003';
    END IF;"""

# Commits, and then sends `_news`, which `_FINISH_REVISION` has prepared. The lock timeout is switched off for that,
# because an error after the commit would look like a rollback.
_COMMIT_AND_NOTIFY: Final = """COMMIT;
    IF _news <> '' THEN
        PERFORM set_config('lock_timeout', '0', true), set_config('synchronous_commit', 'off', true),
            pg_notify(split_part(_news, '/', 1), split_part(_news, '/', 2));
        COMMIT;
    END IF;"""

# Follows the changes of `_revision`, which have taken the history from `_before` to `_total` bytes. It cuts the
# history, and prepares the notification with `_hint`.
_FINISH_REVISION: Final = """IF _total = _before THEN
        INSERT INTO {schema}.quorate_kv_history VALUES (_revision, _total);
    ELSIF _total * 64 / _head.history_bytes > _before * 64 / _head.history_bytes THEN
        -- The lower bounds skip the rows that vacuum has not removed yet.
        SELECT revision - 1 INTO _oldest FROM {schema}.quorate_kv_history
        WHERE revision > _head.oldest AND total_bytes > _total - _head.history_bytes ORDER BY revision LIMIT 1;
        IF {client_confirms} THEN  -- readers still need the confirmed revision, and all after it
            SELECT least(_oldest, {confirmed_by_row} - 1) INTO _oldest FROM {schema}.quorate_kv_history l
            WHERE l.revision < _revision ORDER BY l.revision DESC, l.total_bytes DESC LIMIT 1;
        END IF;
        SELECT max(revision) INTO _oldest FROM {schema}.quorate_kv_history  -- a gap is not a missed change
        WHERE revision BETWEEN _head.oldest AND _oldest;
        IF _oldest > _head.oldest THEN
            WITH cut AS (  -- the release of a lock has no data of the user, so its row stays as the tombstone
                DELETE FROM {schema}.quorate_kv_history WHERE revision BETWEEN _head.oldest AND _oldest
                    AND total_bytes > 0 AND (key IS NULL OR value IS NOT NULL OR length(old_value)
                        > CASE WHEN position('.quorate/backend/'::bytea IN key) > 0 THEN 200 ELSE 0 END)
                RETURNING revision, total_bytes, key, key IS NOT NULL AND value IS NULL AS is_deletion
            ) INSERT INTO {schema}.quorate_kv_history SELECT revision, total_bytes, key FROM cut WHERE is_deletion;
            UPDATE {schema}.quorate_kv_head SET oldest = _oldest WHERE version = 1;
        END IF;
        IF _total / _head.history_bytes > _before / _head.history_bytes THEN
            DELETE FROM {schema}.quorate_kv_history WHERE revision < (
                SELECT revision FROM {schema}.quorate_kv_history WHERE revision <= coalesce(_oldest, _head.oldest)
                ORDER BY revision DESC OFFSET {tombstones} LIMIT 1
            );
        END IF;
    END IF;
    -- A listener that stops reading lets the queue grow, and a full queue would refuse commits. Watches also poll.
    IF _hint IS NOT NULL AND pg_notification_queue_usage() < 0.1 THEN
        IF current_setting('synchronous_standby_names') = '' THEN
            PERFORM pg_notify(_head.channel, _revision || ' ' || _hint);
        ELSE
            PERFORM set_config('quorate.news', _head.channel || '/' || _revision || ' ' || _hint, true);
        END IF;
    END IF;"""

_ERAS: Final = """
-- Changes with a promotion, a point-in-time recovery and a restored dump, but not with a restart. All roles must get
-- the same answer, whatever their rights are. If the server hides its timeline, each restart counts as a new one.
-- Neon keeps the timeline, and restores into a new branch, whose id is a setting.
-- Only this routine runs with the rights of its owner, so it checks those of its caller.
CREATE FUNCTION {schema}.quorate_kv_place() RETURNS text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    _tables text := concat_ws('/', {database}, '{schema}.quorate_kv_head'::regclass::oid);
    _caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
BEGIN
    IF NOT has_table_privilege(_caller, '{schema}.quorate_kv_head', 'SELECT') THEN
        RAISE insufficient_privilege USING MESSAGE = 'permission denied for table quorate_kv_head';
    END IF;
    BEGIN
        RETURN concat_ws(
            '/', _tables, (SELECT system_identifier FROM pg_control_system()),
            left(pg_walfile_name(pg_current_wal_lsn()), 8), current_setting('neon.timeline_id', true)
        );
    EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR object_not_in_prerequisite_state THEN
        RETURN concat_ws('/', _tables, extract(epoch FROM pg_postmaster_start_time()));
    END;
END $$;

-- Begins an era above all revisions that may have been lost.
CREATE PROCEDURE {schema}.quorate_kv_restored(_seen bigint DEFAULT 0) LANGUAGE plpgsql AS $$
DECLARE
    _head {schema}.quorate_kv_head;
    _end bigint;
    _known bigint;
    _era bigint;
BEGIN
    {durably}
    {by_index}
    SELECT * INTO _head FROM {schema}.quorate_kv_head WHERE version = 1 FOR UPDATE;
    SELECT max(revision) INTO _end FROM {schema}.quorate_kv_history;
    _known := greatest(_end, _seen);
    _era := {next_era};
    IF {seen_is_lost} THEN  -- later revisions were written without knowing the lost ones
        SELECT greatest(max(revision), _head.oldest) INTO _end FROM {schema}.quorate_kv_history WHERE revision < _seen;
    END IF;
    UPDATE {schema}.quorate_kv_head SET
        era = _era, oldest = _era, era_began = clock_timestamp(), former_era = era, former_end = _end,
        withheld_ms = max_lease_ms, place = {schema}.quorate_kv_place()
    WHERE version = 1;
    DELETE FROM {schema}.quorate_kv_history WHERE revision < _era;
    INSERT INTO {schema}.quorate_kv_history VALUES (_era, 0);
END $$;

-- Returns the head as JSON, with the run. It writes only at the beginning of an era.
CREATE PROCEDURE {schema}.quorate_kv_attach(INOUT _result text, _schema text, _seen bigint) LANGUAGE plpgsql AS $$
DECLARE
    _is_locked boolean := false;
BEGIN
    {read_committed}
    {by_index}
    IF '"' || _schema || '"' <> '{schema}' THEN
        RAISE 'its schema was renamed' USING ERRCODE = 'QR002';
    ELSIF pg_is_in_recovery() THEN
        RAISE 'it is a standby, whose state may be outdated' USING ERRCODE = 'read_only_sql_transaction';
    ELSIF EXISTS (SELECT FROM {schema}.quorate_kv_head WHERE version <> 1) THEN
        RAISE 'its tables are of a later version; upgrade Quorate' USING ERRCODE = 'QR001';
    ELSIF 4 <> (  -- pg_restore creates the key of a table after its rows
        SELECT count(*) FROM pg_index WHERE indisprimary AND indrelid IN (
            SELECT to_regclass('{schema}.quorate_kv_' || name)
            FROM unnest(ARRAY['head', 'rows', 'history', 'sessions']) name
        )
    ) OR NOT EXISTS (SELECT FROM {schema}.quorate_kv_head) OR NOT EXISTS (SELECT FROM {schema}.quorate_kv_history) THEN
        RAISE 'its tables are incomplete, as during pg_restore; let the restore finish'
        USING ERRCODE = 'object_not_in_prerequisite_state';
    END IF;
    WHILE (SELECT place FROM {schema}.quorate_kv_head WHERE version = 1) <> {schema}.quorate_kv_place()
        OR {seen_is_lost}
    LOOP
        IF _is_locked THEN
            CALL {schema}.quorate_kv_restored(_seen);
            EXIT;
        ELSIF NOT has_table_privilege('{schema}.quorate_kv_head', 'UPDATE') THEN
            RAISE 'it may have gone back in time, and waits for a client that may write'
            USING ERRCODE = 'object_not_in_prerequisite_state';
        END IF;
        {durably}
        PERFORM FROM {schema}.quorate_kv_head WHERE version = 1 FOR UPDATE;
        _is_locked := true;  -- and look again, because another client may be faster
    END LOOP;
    -- An era confirms all revisions, and its commit may be visible although the standby lacks it. So wait for the
    -- standby, unless a later revision shows that another client has done so.
    IF current_setting('synchronous_standby_names') <> '' AND current_setting('transaction_read_only') = 'off'
        AND has_table_privilege('{schema}.quorate_kv_history', 'UPDATE')
    THEN
        {durably}
        PERFORM FROM {schema}.quorate_kv_history WHERE revision > 1
            AND revision = (SELECT era FROM {schema}.quorate_kv_head WHERE version = 1)
            AND revision = (SELECT max(revision) FROM {schema}.quorate_kv_history) FOR KEY SHARE;
    END IF;
    SELECT to_jsonb(h) || jsonb_build_object(
        'routines', {routines_version}, 'run', {run}, 'server_version', current_setting('server_version')
    ) INTO _result FROM {schema}.quorate_kv_head h WHERE version = 1;
    COMMIT;
END $$;
"""

# A stable function reads one snapshot. The last row of each has no key, and the revision of the others.
_READS: Final = """
CREATE FUNCTION {schema}.quorate_kv_get(_run text, _seen bigint, _keys bytea[]) {reads}
BEGIN
    {check}
    RETURN QUERY SELECT r.* FROM unnest(_keys) k (key), LATERAL (
        SELECT r.modified, r.key, r.value, r.created, r.version, r.session FROM {schema}.quorate_kv_rows r
        WHERE r.key = k.key AND r.modified <= _confirmed LIMIT 1
    ) r;
    IF _confirmed < _revision THEN
        RETURN QUERY SELECT l.old_modified, l.key, l.old_value, l.created, l.version - 1, l.old_session
        FROM {schema}.quorate_kv_history l
        WHERE l.revision > _confirmed AND l.key = ANY (_keys) AND l.old_modified <= _confirmed;
    END IF;
    modified := _confirmed;
    RETURN NEXT;
END $$;

CREATE FUNCTION {schema}.quorate_kv_range(
    _run text, _seen bigint, _start bytea, _end bytea, _limit bigint, _keys_only boolean
) {reads}
BEGIN
    {check}
    RETURN QUERY (
        SELECT r.modified, r.key, CASE WHEN _keys_only THEN '' ELSE r.value END, r.created, r.version, r.session
        FROM {schema}.quorate_kv_rows r WHERE r.key >= _start AND r.key < _end AND r.modified <= _confirmed
        ORDER BY r.key LIMIT _limit
    ) UNION ALL (  -- both parts are sorted, so that they need only be merged
        SELECT l.old_modified, l.key, CASE WHEN _keys_only THEN '' ELSE l.old_value END, l.created, l.version - 1,
            l.old_session
        FROM {schema}.quorate_kv_history l
        WHERE l.revision > _confirmed AND l.key >= _start AND l.key < _end AND l.old_modified <= _confirmed
        ORDER BY l.key
    ) ORDER BY 2 LIMIT _limit;
    modified := _confirmed;
    RETURN NEXT;
END $$;

-- Returns a range as it was at a revision, or as it is now if the history does not reach that revision. If the range
-- has not changed from then to the start of the history, it is returned as it was before its next change, and the last
-- row has `_at` as `created`.
CREATE FUNCTION {schema}.quorate_kv_range_at(_run text, _seen bigint, _start bytea, _end bytea, _at bigint) {reads}
BEGIN
    {check}
    IF _at BETWEEN 1 AND _head.oldest - 1 THEN
        IF _at >= (SELECT min(revision) FROM {schema}.quorate_kv_history) AND NOT EXISTS (
            SELECT FROM {schema}.quorate_kv_rows r
            WHERE r.key >= _start AND r.key < _end AND r.modified BETWEEN _at + 1 AND _head.oldest
        ) AND NOT EXISTS (
            SELECT FROM {schema}.quorate_kv_history l WHERE l.revision > _at AND l.key >= _start AND l.key < _end
                AND (l.revision <= _head.oldest OR l.old_modified BETWEEN _at + 1 AND _head.oldest)
        ) THEN
            created := _at;
            SELECT greatest(max(revision), _head.oldest) INTO _at FROM {schema}.quorate_kv_history
            WHERE revision < least(_confirmed + 1, (
                SELECT min(l.revision) FROM {schema}.quorate_kv_history l
                WHERE l.revision > _head.oldest AND l.key >= _start AND l.key < _end
            ));
        END IF;
    END IF;
    IF _at NOT BETWEEN _head.oldest AND _confirmed OR {at_is_lost} THEN
        _at := _confirmed;
    END IF;
    RETURN QUERY SELECT r.modified, r.key, r.value, r.created, r.version, r.session FROM {schema}.quorate_kv_rows r
    WHERE r.key >= _start AND r.key < _end AND r.modified <= _at
    UNION ALL SELECT l.old_modified, l.key, l.old_value, l.created, l.version - 1, l.old_session
    FROM {schema}.quorate_kv_history l
    WHERE l.revision > _at AND l.key >= _start AND l.key < _end AND l.old_modified <= _at;
    modified := _at;
    RETURN NEXT;
END $$;

-- Returns the changes of ranges in about a megabyte of the history after a revision, in whole revisions. In the last
-- row, `created` is the oldest revision after which the history is complete, and `version` the current revision.
CREATE FUNCTION {schema}.quorate_kv_changes(_run text, _seen bigint, _after bigint, _starts bytea[], _ends bytea[])
{reads}
    _page_end bigint;
    _complete bigint;
BEGIN
    {check}
    _after := greatest(_after, _head.oldest);
    IF _confirmed - 1 > _after THEN
        SELECT l.total_bytes + 1000000 INTO _page_end FROM {schema}.quorate_kv_history l WHERE l.revision > _after
        ORDER BY l.revision, l.total_bytes LIMIT 1;
    END IF;
    IF _total > _page_end THEN
        SELECT l.revision INTO _complete FROM {schema}.quorate_kv_history l
        WHERE l.revision > _after AND l.total_bytes > _page_end ORDER BY l.revision LIMIT 1;
    END IF;
    RETURN QUERY SELECT l.revision, l.key, coalesce(l.value, l.old_value),
        CASE WHEN l.value IS NULL THEN 0 ELSE l.created END, CASE WHEN l.value IS NULL THEN 0 ELSE l.version END,
        CASE WHEN l.value IS NULL THEN l.old_session ELSE l.session END
    FROM {schema}.quorate_kv_history l
    WHERE l.revision > _after AND l.revision <= least(_complete, _confirmed)
        AND l.key >= ANY (_starts) AND l.key < ANY (_ends) AND (
            cardinality(_starts) = 1
            OR EXISTS (SELECT FROM unnest(_starts, _ends) s (low, high) WHERE l.key >= low AND l.key < high OFFSET 0)
        )
    ORDER BY l.revision, l.total_bytes;
    RETURN QUERY SELECT least(_complete, _confirmed), NULL::bytea, NULL::bytea, _head.oldest, _confirmed, 0::bigint;
END $$;
"""

_WRITES: Final = """
-- Writes keys at a revision, while the head is locked. NULL deletes a key. Returns the creation revision and the
-- version of each key. The notification has the revision and `_hint`.
CREATE FUNCTION {schema}.quorate_kv_apply(
    _head {schema}.quorate_kv_head, _revision bigint, _total bigint, _keys bytea[], _values bytea[], _owners bigint[],
    _hint text
) RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    _old record;
    _value bytea;
    _created bigint;
    _version bigint;
    _numbers bigint[] := '{}';
    _before bigint := _total;
    _oldest bigint;
    _is_bulk boolean := cardinality(_keys) > 8;  -- one statement for all keys takes longer to start
BEGIN
    IF _is_bulk THEN  -- and it can change a row only once
        _is_bulk := cardinality(_keys) = (SELECT count(DISTINCT key) FROM unnest(_keys) key);
    END IF;
    IF _is_bulk THEN
        WITH writes AS MATERIALIZED (
            SELECT w.*, r.place, r.value AS old_value, r.modified AS old_modified, r.session AS old_session,
                coalesce(r.created, _revision) AS created, coalesce(r.version, 0) + 1 AS version
            FROM unnest(_keys, _values, _owners) WITH ORDINALITY w (key, value, session, n) LEFT JOIN LATERAL (
                SELECT r.ctid AS place, r.* FROM {schema}.quorate_kv_rows r WHERE r.key = w.key LIMIT 1
            ) r ON true
        ), inserted AS (
            INSERT INTO {schema}.quorate_kv_rows SELECT key, value, created, _revision, version, session FROM writes
            WHERE place IS NULL AND value IS NOT NULL
        ), updated AS (  -- a join might be planned as a scan of the table
            INSERT INTO {schema}.quorate_kv_rows SELECT key, value, created, _revision, version, session FROM writes
            WHERE place IS NOT NULL AND value IS NOT NULL ON CONFLICT (key) DO UPDATE
            SET value = excluded.value, modified = _revision, version = excluded.version, session = excluded.session
        ), deleted AS (
            DELETE FROM {schema}.quorate_kv_rows WHERE ctid = ANY (ARRAY(SELECT place FROM writes WHERE value IS NULL))
        ), recorded AS (
            INSERT INTO {schema}.quorate_kv_history SELECT _revision, _before + sum(
                200 + length(key) + coalesce(length(value), 0) + coalesce(length(old_value), 0)
            ) OVER (ORDER BY n), key, value, created, version, session, old_value, old_modified, old_session
            FROM writes WHERE place IS NOT NULL OR value IS NOT NULL RETURNING total_bytes
        )
        SELECT coalesce(max(total_bytes), _before), ARRAY(
            SELECT unnest(ARRAY(SELECT ARRAY[created, version] FROM writes ORDER BY n))
        ) INTO _total, _numbers FROM recorded;
    ELSE
        FOR _at IN 1 .. cardinality(_keys) LOOP
            _value := _values[_at];
            SELECT r.ctid AS place, r.* INTO _old FROM {schema}.quorate_kv_rows r WHERE r.key = _keys[_at];
            _created := coalesce(_old.created, _revision);
            _version := coalesce(_old.version, 0) + 1;
            _numbers[2 * _at - 1] := _created;
            _numbers[2 * _at] := _version;
            IF NOT FOUND THEN
                CONTINUE WHEN _value IS NULL;
                INSERT INTO {schema}.quorate_kv_rows VALUES (_keys[_at], _value, _revision, _revision, 1, _owners[_at]);
            ELSIF _value IS NULL THEN
                DELETE FROM {schema}.quorate_kv_rows WHERE ctid = _old.place;
            ELSE
                UPDATE {schema}.quorate_kv_rows
                SET value = _value, modified = _revision, version = _version, session = _owners[_at]
                WHERE ctid = _old.place;
            END IF;
            _total := _total + 200 + length(_keys[_at]) + coalesce(length(_value), 0) + coalesce(length(_old.value), 0);
            INSERT INTO {schema}.quorate_kv_history VALUES (
                _revision, _total, _keys[_at], _value, _created, _version, _owners[_at], _old.value, _old.modified,
                _old.session
            );
        END LOOP;
    END IF;
    {finish_revision}
    RETURN _numbers;
END $$;

-- `_numbers` is NULL if the session has ended or a guard fails, and empty if the session does not own all `_reserved`.
CREATE FUNCTION {schema}.quorate_kv_write(
    _run text, _seen bigint, _session bigint, _guards bytea[], _guard_revisions bigint[], _reserved bytea[],
    _keys bytea[], _values bytea[], _owners bigint[], _hint text, _start bytea, _end bytea,
    OUT _revision bigint, OUT _numbers bigint[], OUT _seen_keys bytea[], OUT _seen_values bytea[],
    OUT _seen_numbers bigint[]
) {settings} AS $$
DECLARE
    _head {schema}.quorate_kv_head;
    _total bigint;
    _confirmed bigint;
BEGIN
    {check_locked}
    PERFORM FROM {schema}.quorate_kv_sessions WHERE session = _session AND NOT EXISTS (
        SELECT FROM unnest(_guards, _guard_revisions) g (key, modified)
        WHERE g.modified <> coalesce((SELECT r.modified FROM {schema}.quorate_kv_rows r WHERE r.key = g.key), 0)
    );
    IF NOT FOUND THEN
        -- The caller must read the pending revisions next. Unless it confirms them, an empty revision does.
        IF _confirmed < _revision AND NOT {client_confirms} THEN
            _revision := {next_revision};
            INSERT INTO {schema}.quorate_kv_history VALUES (_revision, _total);
        END IF;
        RETURN;
    END IF;
    IF _reserved IS NOT NULL THEN
        IF cardinality(_reserved) > (
            SELECT count(*) FROM {schema}.quorate_kv_rows WHERE key = ANY (_reserved) AND session = _session
        ) THEN
            _numbers := '{}';
            RETURN;
        END IF;
    END IF;
    _revision := {next_revision};
    _numbers := {schema}.quorate_kv_apply(_head, _revision, _total, _keys, _values, _owners, _hint);
    IF _start IS NOT NULL THEN
        SELECT array_agg(key), array_agg(value), array_agg(ARRAY[created, modified, version, session])
        INTO _seen_keys, _seen_values, _seen_numbers FROM {schema}.quorate_kv_rows WHERE key >= _start AND key < _end;
    END IF;
END $$;

-- A refused commit has locked the head too, so it also waits until a synchronous standby has all that it has seen.
CREATE PROCEDURE {schema}.quorate_kv_commit(
    _run text, _seen bigint, _session bigint, _guards bytea[], _guard_revisions bigint[], _reserved bytea[],
    _keys bytea[], _values bytea[], _owners bigint[], _hint text, _start bytea, _end bytea,
    INOUT _revision bigint, INOUT _numbers bigint[], INOUT _seen_keys bytea[], INOUT _seen_values bytea[],
    INOUT _seen_numbers bigint[]
) LANGUAGE plpgsql AS $$
DECLARE
    _result record;
    _mark bigint;
    _may_unlock boolean := current_setting('synchronous_commit') <> 'local';
    _client_confirms boolean := false;
    _news text;
BEGIN
    {read_committed}
    {durably}
    {choose_confirmer}
    _result := {schema}.quorate_kv_write(
        _run, _seen, _session, _guards, _guard_revisions, _reserved, _keys, _values, _owners, _hint, _start, _end
    );
    _revision := _result._revision;
    _numbers := _result._numbers;
    _seen_keys := _result._seen_keys;
    _seen_values := _result._seen_values;
    _seen_numbers := _result._seen_numbers;
    _news := current_setting('quorate.news', true);
    IF _numbers <> '{}' AND current_setting('synchronous_standby_names') <> '' THEN
        {mark_pending}
        IF _may_unlock THEN
            {await_unlocked}
        END IF;
    END IF;
    IF _client_confirms THEN
        IF _mark IS NOT NULL OR {schema}.quorate_kv_revision(_run, _seen) < _revision THEN
            _revision := -_revision;
            _news := '';
        END IF;
    END IF;
    {commit_and_notify}
END $$;

-- Shows readers a revision that the caller knows the standby to have, and all earlier ones.
CREATE PROCEDURE {schema}.quorate_kv_confirm(_run text, _seen bigint, INOUT _revision bigint, _hint text)
LANGUAGE plpgsql AS $$
DECLARE
    _news text;
BEGIN
    {read_committed}
    {by_index}
    PERFORM set_config('lock_timeout', '5s', true), set_config('synchronous_commit', 'local', true);
    IF {schema}.quorate_kv_revision(_run, _seen) < _revision THEN
        UPDATE {schema}.quorate_kv_history SET created = revision
        WHERE revision = _revision AND key IS NULL AND created IS NOT NULL RETURNING revision INTO STRICT _revision;
    END IF;
    DELETE FROM {schema}.quorate_kv_sessions WHERE session BETWEEN -_revision AND -1;  -- see quorate_kv_end
    IF _hint IS NOT NULL AND pg_notification_queue_usage() < 0.1 THEN
        SELECT channel || '/' || _revision || ' ' || _hint INTO _news FROM {schema}.quorate_kv_head WHERE version = 1;
    END IF;
    {commit_and_notify}
END $$;
"""

_SESSIONS: Final = """
CREATE FUNCTION {schema}.quorate_kv_revision(_run text, _seen bigint) RETURNS bigint STABLE {settings} AS $$
DECLARE
    _head {schema}.quorate_kv_head;
    _revision bigint;
    _total bigint;
    _confirmed bigint;
BEGIN
    {check}
    RETURN _confirmed;
END $$;

CREATE PROCEDURE {schema}.quorate_kv_open(
    _run text, _seen bigint, _session bigint, _ttl_ms integer, _label text, INOUT _revision bigint,
    INOUT _max_lease_ms integer
) LANGUAGE plpgsql AS $$
BEGIN
    {read_committed}
    {durably}
    _revision := {schema}.quorate_kv_revision(_run, _seen);
    SELECT max_lease_ms INTO _max_lease_ms FROM {schema}.quorate_kv_head WHERE version = 1;
    IF _ttl_ms <= _max_lease_ms THEN
        INSERT INTO {schema}.quorate_kv_sessions VALUES (_session, _ttl_ms, 0, _label);
    END IF;
    COMMIT;
END $$;

-- Renews sessions, and returns all sessions with their renewals, their leases, and 1 if they look overdue by the time
-- of day. With no session to renew, it only reads.
CREATE PROCEDURE {schema}.quorate_kv_renew(
    _run text, _seen bigint, _own bigint[], INOUT _revision bigint, INOUT _sessions bigint[]
) LANGUAGE plpgsql AS $$
BEGIN
    {read_committed}
    {by_index}
    _revision := {schema}.quorate_kv_revision(_run, _seen);
    IF _own <> '{}' THEN
        {durably}
        UPDATE {schema}.quorate_kv_sessions SET renewals = renewals + 1, renewed_at = now()
        WHERE session = ANY (_own);
    END IF;
    _sessions := ARRAY(
        SELECT ARRAY[session, renewals, ttl_ms, (abs(date_part('epoch', now() - renewed_at)) * 1000 > ttl_ms)::integer]
        FROM {schema}.quorate_kv_sessions ORDER BY session
    );
    COMMIT;
END $$;

CREATE FUNCTION {schema}.quorate_kv_remove(
    _run text, _seen bigint, _session bigint, _renewals bigint, OUT _revision bigint
) {settings} AS $$
DECLARE
    _head {schema}.quorate_kv_head;
    _total bigint;
    _confirmed bigint;
    _former bigint;
    _before bigint;
    _oldest bigint;
    _hint text := '';
BEGIN
    {check_locked}
    DELETE FROM {schema}.quorate_kv_sessions WHERE session = _session AND renewals = coalesce(_renewals, renewals);
    IF FOUND THEN
        _former := _revision;
        _revision := {next_revision};
        _before := _total;
        WITH deleted AS (
            DELETE FROM {schema}.quorate_kv_rows WHERE session = _session AND session <> 0 RETURNING *
        ), recorded AS (
            INSERT INTO {schema}.quorate_kv_history
            SELECT _revision, _before + sum(200 + length(key) + length(value)) OVER (ROWS UNBOUNDED PRECEDING), key,
                NULL, created, version + 1, NULL, value, modified, session
            FROM deleted RETURNING total_bytes
        ) SELECT coalesce(max(total_bytes), _before) INTO _total FROM recorded;
        IF _total = _before AND {client_confirms} THEN  -- failed attempts to open must not add pending revisions
            _revision := _former;
            RETURN;
        END IF;
        {finish_revision}
    END IF;
END $$;

-- Ends a session and deletes its keys. With `_renewals`, it does so only if the session has not been renewed since.
--
-- If the caller fails to confirm the end, no further write may come. So a pending end leaves a *placeholder*: a session
-- whose id is the negated revision. The confirmation deletes it. Otherwise it expires, and brings another client here.
CREATE PROCEDURE {schema}.quorate_kv_end(
    _run text, _seen bigint, _session bigint, _renewals bigint, INOUT _revision bigint
) LANGUAGE plpgsql AS $$
DECLARE
    _former bigint;
    _mark bigint;
    _may_unlock boolean := false;
    _client_confirms boolean := false;
    _news text;
BEGIN
    {read_committed}
    {durably}
    {choose_confirmer}
    IF _client_confirms THEN
        {by_index}
        PERFORM FROM {schema}.quorate_kv_head WHERE version = 1 FOR UPDATE;
        SELECT max(revision) INTO _former FROM {schema}.quorate_kv_history;
        _revision := {schema}.quorate_kv_remove(_run, _seen, greatest(_session, 0), _renewals);
        IF _revision > _former THEN
            {mark_pending}
            INSERT INTO {schema}.quorate_kv_sessions VALUES (-_revision, 1000, 0, 'a pending end');
        END IF;
        _revision := -_revision;
    ELSE
        _revision := {schema}.quorate_kv_remove(_run, _seen, _session, _renewals);
        _news := current_setting('quorate.news', true);
    END IF;
    {commit_and_notify}
END $$;

-- Records for later clients how long grants are still withheld, by the caller's clock.
CREATE PROCEDURE {schema}.quorate_kv_count_down(_run text, _seen bigint, _left_ms integer, INOUT _revision bigint)
LANGUAGE plpgsql AS $$
BEGIN
    {read_committed}
    {durably}
    PERFORM FROM {schema}.quorate_kv_head WHERE version = 1 FOR UPDATE;
    _revision := {schema}.quorate_kv_revision(_run, _seen);
    UPDATE {schema}.quorate_kv_head SET withheld_ms = _left_ms WHERE version = 1 AND withheld_ms > _left_ms;
    COMMIT;
END $$;
"""

# The column `place` identifies the server. Version 1 of the routines left Neon's branch id out of it. Add the id to the
# stored value. Otherwise the newer routines would conclude that the database has moved to another server, and would
# begin a new era, as after a failover.
_UPGRADE_STORED_PLACE: Final = """
UPDATE {schema}.quorate_kv_head SET place = {schema}.quorate_kv_place()
WHERE version = 1 AND {schema}.quorate_kv_place() = place || '/' || current_setting('neon.timeline_id', true);
"""

_IS_CURRENT: Final = f"""{has_table("quorate_kv_head")} AND 2 = (
    SELECT count(*) FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace
    WHERE '"' || nspname || '"' = '{{schema}}' AND proname IN ('quorate_kv_attach', 'quorate_kv_place')
        AND strpos(prosrc, '{{schema}}.quorate_kv_head') > 0
        AND (proname = 'quorate_kv_place' OR strpos(prosrc, quote_literal('routines') || ', {ROUTINES_VERSION},') > 0)
)"""
"""The condition that the routines for attaching exist, are those of this release, and name their own schema."""

_READ_HEADER: Final = """
RETURNS TABLE (modified bigint, key bytea, value bytea, created bigint, version bigint, session bigint)
STABLE {settings} AS $$
DECLARE
    _head {schema}.quorate_kv_head;
    _revision bigint;
    _total bigint;
    _confirmed bigint;"""


def create_statement(max_lease: float) -> str:
    """Return one statement that creates what is missing and replaces the routines, which an upgrade or rename needs."""
    routines = f"{_ERAS}{_READS}{_WRITES}{_SESSIONS}"
    everything = without_public_rights(_TABLES + routines, TABLES)
    body = f"""
        IF NOT {has_table("quorate_kv_head")} THEN
            {CREATE_SCHEMA}{owned_like("quorate_heads", everything, only_members=True)}{_FIRST_ROWS}
        ELSIF EXISTS (SELECT FROM {{schema}}.quorate_kv_head WHERE version = 1) THEN
            {owned_like("quorate_kv_head", without_public_rights(routines, TABLES))}{_UPGRADE_STORED_PLACE}
        END IF;
    """
    for placeholder, text in (
        ("{reads}", _READ_HEADER),
        ("{check}", _CHECK_HEAD.replace("{lock}", "") + pending.FIND_CONFIRMED),
        ("{check_locked}", _CHECK_HEAD.replace("{lock}", "FOR UPDATE OF h") + pending.AWAIT_PENDING),
        ("{choose_confirmer}", pending.CHOOSE_CONFIRMER),
        ("{mark_pending}", pending.MARK_PENDING),
        ("{await_unlocked}", pending.AWAIT_UNLOCKED),
        ("{commit_and_notify}", _COMMIT_AND_NOTIFY),
        ("{finish_revision}", _FINISH_REVISION),
        ("{confirmed_by_row}", pending.CONFIRMED_BY_ROW),
        ("{client_confirms}", pending.CLIENT_CONFIRMS),
        ("{next_revision}", clock.NEXT_REVISION),
        ("{next_era}", clock.NEXT_ERA),
        ("{seen_is_lost}", clock.is_lost("_seen")),
        ("{at_is_lost}", clock.is_lost("_at")),
        ("{tombstones}", str(TOMBSTONES)),
        ("{routines_version}", str(ROUTINES_VERSION)),
        ("{run}", _RUN),
        ("{database}", _DATABASE),
        ("{max_lease_ms}", str(round(max_lease * 1000))),
        ("{history_bytes}", str(HISTORY_BYTES)),
    ):
        body = body.replace(placeholder, text)
    return exclusively(body, unless=_IS_CURRENT)
