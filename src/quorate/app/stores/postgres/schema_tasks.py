"""Upgrade 3 of the tables: the rows of tasks. ``tasks/stores/postgres/`` uses them, and explains their columns.

An error message quotes the upgrade on one line, so its SQL has no comments.

quorate_steps           counts the work that this transaction has done in an index; see ``floors.py``
quorate_insert_tasks    inserts rows for a worker or a command, and returns the numbers of those that existed
quorate_enqueue_tasks   the same for a client of the coordination tables, while the app's record there is unchanged
quorate_await_enqueues  waits for each such statement that has checked the record already
quorate_exchange_tasks  changes rows, and then claims others
quorate_survey_tasks    returns the first place of each lane in some ranges, and a row without a place after each range
"""

from __future__ import annotations

from typing import Final

from quorate.postgres.sql import HAS_STANDBY, LOG_NOTHING

__all__ = ["NAMES", "ROUTINES", "TABLES"]

NAMES: Final = ("quorate_tasks", "quorate_task_turns", "quorate_task_fences")

# Each change of a row changes an indexed column, so free space in a page would save no work, and pages are filled. A
# task leaves three dead versions, so vacuum comes early and works fast. It does not truncate, which locks the table.
# Only a query that repeats the condition of a partial index can use it. That is the purpose of `state > 0`: a table
# without statistics gives the planner no reason to prefer the primary key.
#
# A turn is read as the entry with the highest number, which stays cheap while its old versions cannot be removed.
TABLES: Final = """
CREATE TABLE {schema}.quorate_tasks (
    app integer, state smallint NOT NULL, revision bigint NOT NULL, enqueued float8 NOT NULL, due float8 NOT NULL,
    wake_at float8, erase_at float8, spare_at float8, task text COLLATE "C", id bytea, place bytea, worker bytea,
    claim bytea, data bytea NOT NULL,
    PRIMARY KEY (app, task, id)
) WITH (
    fillfactor = 100, autovacuum_vacuum_threshold = 10000, autovacuum_vacuum_scale_factor = 0.02,
    autovacuum_vacuum_cost_limit = 2000, vacuum_index_cleanup = on, vacuum_truncate = off
);
CREATE INDEX quorate_tasks_waiting ON {schema}.quorate_tasks (app, task, place) WHERE place IS NOT NULL;
CREATE INDEX quorate_tasks_wake_at ON {schema}.quorate_tasks (app, wake_at) WHERE wake_at IS NOT NULL;
CREATE INDEX quorate_tasks_erase_at ON {schema}.quorate_tasks (app, erase_at) WHERE erase_at IS NOT NULL;
CREATE INDEX quorate_tasks_listed ON {schema}.quorate_tasks (app, state, task, enqueued, id) INCLUDE (due)
    WHERE state > 0;
CREATE TABLE {schema}.quorate_task_turns (
    app integer, task text COLLATE "C", number bigint, turn bytea NOT NULL, PRIMARY KEY (app, task, number)
) WITH (vacuum_truncate = off);
CREATE TABLE {schema}.quorate_task_fences (
    app integer, name text COLLATE "C", number bigint NOT NULL, PRIMARY KEY (app, name)
);
"""

_WRITER: Final = "_server text, _writer text, _number bigint, _app integer, _cluster text"
_NEWS: Final = "_channel text, _lane_news text, _time_news text"
_COLUMNS: Final = """_revision bigint, _tasks text[], _ids bytea[], _states bigint[], _enqueued float8[],
    _dues float8[], _wakes float8[], _erasures float8[], _spares float8[], _places bytea[], _workers bytea[],
    _data bytea[]"""
_ARRAYS: Final = "_tasks, _ids, _states, _enqueued, _dues, _wakes, _erasures, _spares, _places, _workers, _data"
_LANE_STEPS: Final = "{schema}.quorate_steps('{schema}.quorate_tasks_waiting')"
_ENQUEUE_LOCK: Final = "hashtext('quorate enqueue {schema}'), _app"

_BEGIN: Final = """{read_committed}
    PERFORM {schema}.quorate_count(_server, _writer, _number), {schema}.quorate_check(_app, _cluster);"""

# A commit with NOTIFY holds a lock of the whole server until the disk and the standby have it. A transaction that only
# notifies waits for neither. It has no lock timeout, because an error after the commit would look like a rollback. A
# listener that stops reading lets the queue of notifications grow, and a full queue would raise an error too.
_COMMIT_AND_NOTIFY: Final = """COMMIT;
    IF coalesce(_lane_news, _time_news) IS NOT NULL THEN
        PERFORM set_config('lock_timeout', '0', true), set_config('synchronous_commit', 'off', true),
            CASE WHEN _lane_news IS NOT NULL THEN pg_notify(_channel || '_lanes', _lane_news) END,
            CASE WHEN _time_news IS NOT NULL THEN pg_notify(_channel || '_times', _time_news) END
        WHERE pg_notification_queue_usage() < 0.1;
        COMMIT;
    END IF;"""

_INSERTS: Final = f"""
CREATE FUNCTION {{schema}}.quorate_add_tasks(_app integer, {_COLUMNS}) RETURNS bigint[] {{settings}} AS $$
DECLARE
    _count bigint;
BEGIN
    INSERT INTO {{schema}}.quorate_tasks (
        app, revision, task, id, state, enqueued, due, wake_at, erase_at, spare_at, place, worker, data
    ) SELECT _app, _revision, * FROM unnest({_ARRAYS}) ON CONFLICT (app, task, id) DO NOTHING;
    GET DIAGNOSTICS _count = ROW_COUNT;
    IF _count = cardinality(_ids) THEN
        RETURN ARRAY[]::bigint[];
    END IF;
    RETURN ARRAY(
        SELECT r.n FROM unnest(_tasks, _ids) WITH ORDINALITY r (task, id, n) WHERE _revision IS DISTINCT FROM (
            SELECT t.revision FROM {{schema}}.quorate_tasks t WHERE (t.app, t.task, t.id) = (_app, r.task, r.id)
        )
    );
END $$;

CREATE PROCEDURE {{schema}}.quorate_insert_tasks(
    INOUT _existing bigint[], {_WRITER}, _fence text, _fence_number bigint, {_NEWS}, {_COLUMNS}
) LANGUAGE plpgsql AS $$
BEGIN
    {_BEGIN}
    IF _fence IS NOT NULL THEN
        PERFORM FROM {{schema}}.quorate_task_fences WHERE (app, name, number) = (_app, _fence, _fence_number) FOR SHARE;
        IF NOT FOUND THEN
            COMMIT;
            RETURN;
        END IF;
    END IF;
    _existing := {{schema}}.quorate_add_tasks(_app, _revision, {_ARRAYS});
    {_COMMIT_AND_NOTIFY}
END $$;

CREATE PROCEDURE {{schema}}.quorate_enqueue_tasks(
    INOUT _existing bigint[], _key bytea, _record bytea, _app integer, _cluster text, {_NEWS}, {_COLUMNS}
) LANGUAGE plpgsql AS $$
BEGIN
    {{read_committed}}
    {{durably}}
    PERFORM set_config('enable_seqscan', 'off', true), pg_advisory_xact_lock_shared({_ENQUEUE_LOCK});
    IF pg_is_in_recovery() OR NOT EXISTS (
        SELECT FROM {{schema}}.quorate_kv_rows k, {{schema}}.quorate_apps a, {{schema}}.quorate_version v
        WHERE (k.key, k.value) = (_key, _record) AND (a.app, a.cluster) = (_app, _cluster) AND v.version = 1
    ) THEN
        COMMIT;
        RETURN;
    END IF;
    _existing := {{schema}}.quorate_add_tasks(_app, _revision, {_ARRAYS});
    IF cardinality(_existing) = cardinality(_ids) THEN
        PERFORM {LOG_NOTHING} WHERE {HAS_STANDBY};
    END IF;
    {_COMMIT_AND_NOTIFY}
END $$;

CREATE PROCEDURE {{schema}}.quorate_await_enqueues(_app integer) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_xact_lock({_ENQUEUE_LOCK});
    COMMIT;
END $$;

CREATE PROCEDURE {{schema}}.quorate_fence_tasks(INOUT _result bigint, {_WRITER}, _name text, _step bigint)
LANGUAGE plpgsql AS $$
BEGIN
    {_BEGIN}
    INSERT INTO {{schema}}.quorate_task_fences AS f VALUES (_app, _name, _step)
    ON CONFLICT (app, name) DO UPDATE SET number = f.number + _step RETURNING number INTO _result;
    COMMIT;
END $$;
"""

_FIND_ROW: Final = """LATERAL (
            SELECT ctid FROM {schema}.quorate_tasks t WHERE (t.app, t.task, t.id) = (_app, r.task, r.id) LIMIT 1
        ) f"""

# A want has `_widths[n]` lanes, one for each of its tasks. A lane is the range from its entry in `_lows` to the want's
# entry in `_highs`. The first places of the lanes, read without locks, decide how many rows each lane gives. So a claim
# locks no row that it does not take. The update is a statement of its own, so that it sees the locked versions.
_WANTS: Final = """_worker bytea, _claim bytea, _counts bigint[], _widths bigint[], _highs bytea[], _lane_tasks text[],
    _lows bytea[]"""
_EXCHANGE: Final = f"""
CREATE FUNCTION {{schema}}.quorate_change_tasks(_app integer, _olds bigint[], {_COLUMNS})
RETURNS bigint[] {{settings}} AS $$
DECLARE
    _accepted bigint[];
BEGIN
    IF 0 <> ANY (_states) THEN
        WITH changed AS (
            UPDATE {{schema}}.quorate_tasks t SET
                revision = _revision, state = r.state, enqueued = r.enqueued, due = r.due, wake_at = r.wake_at,
                erase_at = r.erase_at, spare_at = r.spare_at, place = r.place, worker = r.worker, claim = NULL,
                data = r.data
            FROM unnest(_olds, {_ARRAYS}) WITH ORDINALITY
            r (revision, task, id, state, enqueued, due, wake_at, erase_at, spare_at, place, worker, data, n),
            {_FIND_ROW}
            WHERE r.state <> 0 AND t.ctid = f.ctid AND t.revision = r.revision RETURNING r.n
        ) SELECT array_agg(n) INTO _accepted FROM changed;
    END IF;
    IF 0 = ANY (_states) THEN
        WITH erased AS (
            DELETE FROM {{schema}}.quorate_tasks t
            USING unnest(_olds, _tasks, _ids, _states) WITH ORDINALITY r (revision, task, id, state, n), {_FIND_ROW}
            WHERE r.state = 0 AND t.ctid = f.ctid AND t.revision = r.revision RETURNING r.n
        ) SELECT _accepted || array_agg(n) INTO _accepted FROM erased;
    END IF;
    RETURN _accepted;
END $$;

CREATE FUNCTION {{schema}}.quorate_claim_tasks(
    _app integer, _revision bigint, {_WANTS},
    OUT _claimed bytea[], OUT _sizes bigint[], OUT _have_more boolean[], OUT _heads bytea[], OUT _steps bigint[]
) {{settings}} AS $$
DECLARE
    _last integer := 0;
    _total integer := 0;
    _bytes bigint := 0;
    _before bigint;
    _first bytea[];
    _places bytea[];
    _lanes integer[];
    _share integer;
    _locked tid[];
    _row record;
BEGIN
    FOR _want IN 1 .. cardinality(_counts) LOOP
        _places := NULL;
        _lanes := NULL;
        _locked := NULL;
        FOR _lane IN _last + 1 .. _last + _widths[_want] LOOP
            _before := {_LANE_STEPS};
            _first := ARRAY(
                SELECT place FROM {{schema}}.quorate_tasks
                WHERE app = _app AND task = _lane_tasks[_lane] AND place >= _lows[_lane] AND place < _highs[_want]
                ORDER BY place LIMIT _counts[_want] + 1
            );
            _steps[_lane] := {_LANE_STEPS} - _before - cardinality(_first);
            _heads[_lane] := _first[1];
            _places := _places || _first;
            _lanes := _lanes || array_fill(_lane, ARRAY[cardinality(_first)]);
        END LOOP;
        IF _widths[_want] > 1 THEN
            _lanes := ARRAY(SELECT lane FROM unnest(_places, _lanes) r (place, lane) ORDER BY place, lane);
        END IF;
        _have_more[_want] := cardinality(_lanes) > _counts[_want];
        FOR _lane IN _last + 1 .. _last + _widths[_want] LOOP
            _share := cardinality(array_positions(_lanes[1 : _counts[_want]], _lane));
            CONTINUE WHEN _share = 0;
            FOR _row IN
                SELECT ctid, data FROM {{schema}}.quorate_tasks
                WHERE app = _app AND task = _lane_tasks[_lane] AND place >= _heads[_lane] AND place < _highs[_want]
                ORDER BY place LIMIT _share FOR UPDATE SKIP LOCKED
            LOOP
                IF _bytes > 16000000 THEN
                    _have_more[_want] := true;
                    EXIT;
                END IF;
                _total := _total + 1;
                _claimed[_total] := _row.data;
                _bytes := _bytes + length(_row.data);
                _locked := array_append(_locked, _row.ctid);
            END LOOP;
        END LOOP;
        _sizes[_want] := coalesce(cardinality(_locked), 0);
        IF _locked IS NOT NULL THEN
            UPDATE {{schema}}.quorate_tasks
            SET revision = _revision, state = 3, place = NULL, worker = _worker, claim = _claim
            WHERE ctid = ANY (_locked);
        END IF;
        _last := _last + _widths[_want];
    END LOOP;
END $$;

CREATE FUNCTION {{schema}}.quorate_store_turns(_app integer, _tasks text[], _turns bytea[])
RETURNS void {{settings}} AS $$
BEGIN
    FOR _n IN 1 .. cardinality(_tasks) LOOP
        CONTINUE WHEN NOT pg_try_advisory_xact_lock(hashtext('quorate turn {{schema}}' || _tasks[_n]), _app);
        UPDATE {{schema}}.quorate_task_turns SET number = number + 1, turn = _turns[_n] WHERE ctid = (
            SELECT ctid FROM {{schema}}.quorate_task_turns WHERE (app, task) = (_app, _tasks[_n])
            ORDER BY number DESC LIMIT 1
        );
        IF NOT FOUND THEN
            INSERT INTO {{schema}}.quorate_task_turns VALUES (_app, _tasks[_n], 0, _turns[_n]);
        END IF;
    END LOOP;
END $$;

CREATE PROCEDURE {{schema}}.quorate_exchange_tasks(
    INOUT _accepted bigint[], INOUT _claimed bytea[], INOUT _sizes bigint[], INOUT _have_more boolean[],
    INOUT _heads bytea[], INOUT _steps bigint[], {_WRITER}, {_NEWS}, _olds bigint[], {_COLUMNS},
    _claim_revision bigint, {_WANTS}, _turn_tasks text[], _turns bytea[]
) LANGUAGE plpgsql AS $$
BEGIN
    {_BEGIN}
    IF _olds IS NOT NULL THEN
        _accepted := {{schema}}.quorate_change_tasks(_app, _olds, _revision, {_ARRAYS});
    END IF;
    IF _counts IS NOT NULL THEN
        SELECT * INTO _claimed, _sizes, _have_more, _heads, _steps FROM {{schema}}.quorate_claim_tasks(
            _app, _claim_revision, _worker, _claim, _counts, _widths, _highs, _lane_tasks, _lows
        );
    END IF;
    IF _turns IS NOT NULL THEN
        PERFORM {{schema}}.quorate_store_turns(_app, _turn_tasks, _turns);
    END IF;
    {_COMMIT_AND_NOTIFY}
END $$;

CREATE PROCEDURE {{schema}}.quorate_clear_tasks(INOUT _last bytea[], {_WRITER}, _task bytea, _id bytea)
LANGUAGE plpgsql AS $$
BEGIN
    {_BEGIN}
    {{by_index}}
    WITH erased AS (
        DELETE FROM {{schema}}.quorate_tasks WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM {{schema}}.quorate_tasks
            WHERE app = _app AND (task, id) > (convert_from(_task, 'UTF8'), _id)
            ORDER BY task, id LIMIT 10000 FOR UPDATE
        )) RETURNING task, id
    ) SELECT ARRAY[convert_to(task, 'UTF8'), id] INTO _last FROM erased ORDER BY task DESC, id DESC LIMIT 1;
    DELETE FROM {{schema}}.quorate_task_turns WHERE app = _app;
    DELETE FROM {{schema}}.quorate_task_fences WHERE app = _app;
    COMMIT;
END $$;
"""

_STORED: Final = "revision bigint, claim bytea, data bytea"
_FIND_DUE: Final = """OPEN _rows FOR SELECT t.revision, t.claim, t.data, t.{time} FROM {schema}.quorate_tasks t
        WHERE t.app = _app AND t.{time} >= _low ORDER BY t.{time} LIMIT _limit + 1;"""
_LIST: Final = """RETURN QUERY SELECT t.revision, t.claim, t.data FROM unnest(_states) s (state), LATERAL (
            SELECT * FROM {schema}.quorate_tasks t WHERE (t.app, t.state, t.task) = (_app, s.state::smallint, _task)
                AND t.state > 0 AND (t.enqueued, t.id) > (_enqueued, _id) ORDER BY t.enqueued ASC, t.id ASC LIMIT _limit
        ) t ORDER BY t.enqueued ASC, t.id ASC LIMIT _limit;"""
_LIST_RETRYING: Final = """RETURN QUERY SELECT t.revision, t.claim, t.data FROM (
            SELECT * FROM {schema}.quorate_tasks t WHERE (t.app, t.state, t.task) = (_app, 4, _task)
                AND (t.due, t.id) > (_due, _id) ORDER BY t.enqueued OFFSET 0
        ) t ORDER BY t.due ASC, t.id ASC LIMIT _limit;"""


def _backward(query: str) -> str:
    return query.replace(" ASC", " DESC").replace(") > (", ") < (")


# `spare_at` has no index, because only a store that runs short is searched by it.
_READS: Final = f"""
CREATE FUNCTION {{schema}}.quorate_steps(_index regclass) RETURNS bigint LANGUAGE sql AS $$
    SELECT pg_stat_get_xact_tuples_returned(_index) + 5 * pg_stat_get_xact_blocks_fetched(_index)
$$;

CREATE FUNCTION {{schema}}.quorate_get_tasks(_app integer, _cluster text, _tasks text[], _ids bytea[])
RETURNS TABLE ({_STORED}, number bigint) {{settings}} AS $$
BEGIN
    PERFORM {{schema}}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT t.*, r.n FROM unnest(_tasks, _ids) WITH ORDINALITY r (task, id, n), LATERAL (
        SELECT t.revision, t.claim, t.data FROM {{schema}}.quorate_tasks t
        WHERE (t.app, t.task, t.id) = (_app, r.task, r.id) LIMIT 1
    ) t;
END $$;

CREATE FUNCTION {{schema}}.quorate_survey_tasks(
    _app integer, _cluster text, _tasks text[], _lows bytea[], _highs bytea[], _limit bigint
) RETURNS TABLE (number integer, head bytea, steps bigint, turn bytea) {{settings}} AS $$
DECLARE
    _low bytea;
    _count bigint;
BEGIN
    PERFORM {{schema}}.quorate_check(_app, _cluster);
    FOR _n IN 1 .. cardinality(_tasks) LOOP
        IF _tasks[_n] IS DISTINCT FROM _tasks[_n - 1] THEN
            _count := 0;
        END IF;
        number := _n;
        _low := _lows[_n];
        WHILE _count < _limit AND _low IS NOT NULL LOOP
            steps := {_LANE_STEPS};
            SELECT place INTO head FROM {{schema}}.quorate_tasks
            WHERE app = _app AND task = _tasks[_n] AND place >= _low AND place < _highs[_n] ORDER BY place LIMIT 1;
            steps := {_LANE_STEPS} - steps;
            turn := NULL;
            IF head IS NOT NULL AND _count = 0 THEN
                SELECT t.turn INTO turn FROM {{schema}}.quorate_task_turns t WHERE (t.app, t.task) = (_app, _tasks[_n])
                ORDER BY t.number DESC LIMIT 1;
            END IF;
            RETURN NEXT;
            _low := substr(head, 1, length(head) - 17) || decode('01', 'hex');
            _count := _count + (head IS NOT NULL)::integer;
        END LOOP;
    END LOOP;
END $$;

CREATE FUNCTION {{schema}}.quorate_peek_tasks(
    _app integer, _cluster text, _tasks text[], _lows bytea[], _highs bytea[], _limit bigint
) RETURNS TABLE (number bigint, dues float8[]) {{settings}} AS $$
BEGIN
    PERFORM {{schema}}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT r.n, ARRAY(
        SELECT t.due FROM {{schema}}.quorate_tasks t
        WHERE t.app = _app AND t.task = r.task AND t.place >= r.low AND t.place < r.high ORDER BY t.place LIMIT _limit
    ) FROM unnest(_tasks, _lows, _highs) WITH ORDINALITY r (task, low, high, n);
END $$;

CREATE FUNCTION {{schema}}.quorate_due_tasks(
    _app integer, _cluster text, _index text, _low float8, _until float8, _limit bigint
) RETURNS TABLE ({_STORED}, at float8, steps bigint) {{settings}} AS $$
DECLARE
    _rows refcursor;
    _name regclass := to_regclass('{{schema}}.quorate_tasks_' || _index);
    _before bigint := {{schema}}.quorate_steps(_name);
    _bytes bigint := 0;
BEGIN
    PERFORM {{schema}}.quorate_check(_app, _cluster);
    IF _index = 'wake_at' THEN
        {_FIND_DUE.replace("{time}", "wake_at")}
    ELSIF _index = 'erase_at' THEN
        {_FIND_DUE.replace("{time}", "erase_at")}
    ELSE
        {_FIND_DUE.replace("{time}", "spare_at")}
    END IF;
    FOR _n IN 0 .. _limit LOOP
        FETCH _rows INTO revision, claim, data, at;
        steps := coalesce(steps, {{schema}}.quorate_steps(_name) - _before, 0);
        EXIT WHEN at IS NULL OR at > _until OR _n = _limit OR _bytes > 16000000;
        RETURN NEXT;
        _bytes := _bytes + length(data);
    END LOOP;
    data := NULL;
    RETURN NEXT;
END $$;

CREATE FUNCTION {{schema}}.quorate_executing_tasks(_app integer, _cluster text, _worker bytea)
RETURNS TABLE ({_STORED}) {{settings}} AS $$
BEGIN
    PERFORM {{schema}}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT t.revision, t.claim, t.data FROM {{schema}}.quorate_tasks t
    WHERE t.app = _app AND t.state = 3 AND t.worker = coalesce(_worker, t.worker) ORDER BY t.task, t.enqueued;
END $$;

CREATE FUNCTION {{schema}}.quorate_list_tasks(
    _app integer, _cluster text, _task text, _states bigint[], _enqueued float8, _id bytea, _back boolean, _limit bigint
) RETURNS TABLE ({_STORED}) {{settings}} AS $$
BEGIN
    PERFORM {{schema}}.quorate_check(_app, _cluster);
    IF _back THEN
        {_backward(_LIST)}
    ELSE
        {_LIST}
    END IF;
END $$;

CREATE FUNCTION {{schema}}.quorate_retrying_tasks(
    _app integer, _cluster text, _task text, _due float8, _id bytea, _back boolean, _limit bigint
) RETURNS TABLE ({_STORED}) {{settings}} AS $$
BEGIN
    PERFORM {{schema}}.quorate_check(_app, _cluster);
    IF _back THEN
        {_backward(_LIST_RETRYING)}
    ELSE
        {_LIST_RETRYING}
    END IF;
END $$;

CREATE FUNCTION {{schema}}.quorate_count_tasks(
    _app integer, _cluster text, _last_state bigint, _now float8, _since float8
) RETURNS TABLE (state smallint, task text, total bigint, come bigint, recent bigint, oldest float8) {{settings}}
SET enable_hashagg = off AS $$
BEGIN
    PERFORM {{schema}}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT t.state, t.task, count(*), count(*) FILTER (WHERE t.due <= _now),
        count(*) FILTER (WHERE t.enqueued > _since), min(t.due)
    FROM {{schema}}.quorate_tasks t WHERE t.app = _app AND t.state > 0 AND t.state <= _last_state GROUP BY 1, 2;
END $$;

CREATE FUNCTION {{schema}}.quorate_dump_tasks(_app integer, _cluster text, _task text, _id bytea)
RETURNS TABLE ({_STORED}) {{settings}} AS $$
DECLARE
    _bytes bigint := 0;
BEGIN
    PERFORM {{schema}}.quorate_check(_app, _cluster);
    FOR revision, claim, data IN
        SELECT t.revision, t.claim, t.data FROM {{schema}}.quorate_tasks t
        WHERE t.app = _app AND (t.task, t.id) > (_task, _id) ORDER BY t.task, t.id LIMIT 2000
    LOOP
        RETURN NEXT;
        _bytes := _bytes + length(data);
        EXIT WHEN _bytes > 1000000;
    END LOOP;
END $$;
"""

ROUTINES: Final = _READS + _INSERTS + _EXCHANGE
