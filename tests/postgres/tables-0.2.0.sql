-- The statement with which Quorate 0.2.0 creates its tables. It never changes.
DO $create$ BEGIN
    PERFORM pg_advisory_xact_lock(hashtext('quorate'), hashtext('{schema}'));  -- first workers start together
    IF EXISTS (
        SELECT FROM pg_tables WHERE '"' || schemaname || '"' = '{schema}' AND tablename = 'quorate_version'
    ) THEN
        RETURN;
    END IF;
    -- IF NOT EXISTS would need the right to create schemas even if this one exists.
    IF NOT EXISTS (SELECT FROM pg_namespace WHERE '"' || nspname || '"' = '{schema}') THEN
        CREATE SCHEMA {schema};
    END IF;
    
CREATE TABLE {schema}.quorate_version (version integer PRIMARY KEY);
INSERT INTO {schema}.quorate_version VALUES (1);

CREATE TABLE {schema}.quorate_apps (
    app integer GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    name text NOT NULL UNIQUE,
    identity text NOT NULL,
    cluster text NOT NULL DEFAULT '',
    is_complete boolean NOT NULL DEFAULT true,
    components jsonb NOT NULL DEFAULT '{}'
);

CREATE TABLE {schema}.quorate_slots (
    app integer,
    component text COLLATE "C",
    slot text COLLATE "C",
    epoch bigint NOT NULL,
    PRIMARY KEY (app, component, slot)
);

-- The free space lets a new version of a row stay in its page, so that no index is written.
CREATE TABLE {schema}.quorate_heads (
    app integer,
    component text COLLATE "C",
    key bytea,
    version bigint NOT NULL,
    head bytea NOT NULL,
    deleted_at timestamptz,
    PRIMARY KEY (app, component, key)
) WITH (fillfactor = 70);
CREATE INDEX quorate_heads_deleted ON {schema}.quorate_heads (deleted_at) WHERE deleted_at IS NOT NULL;

CREATE TABLE {schema}.quorate_entries (
    app integer,
    component text COLLATE "C",
    key bytea,
    kind text COLLATE "C",
    slot text COLLATE "C",
    name bytea,
    value bytea NOT NULL,
    due double precision,
    PRIMARY KEY (app, component, key, kind, slot, name)
) WITH (fillfactor = 90);
CREATE INDEX quorate_entries_due ON {schema}.quorate_entries (app, component, slot, due, key, kind, name)
    WHERE due IS NOT NULL;
-- For operators. The expression keeps the planner from serving their query with the primary key.
CREATE INDEX quorate_entries_listed ON {schema}.quorate_entries (app, (component || '/' || kind), key, slot, name)
    WHERE kind IN ('reminder', 'message', 'failed');

-- Raises unless this database has the current state of the app, for the cluster of the caller.
CREATE FUNCTION {schema}.quorate_check(_app integer, _cluster text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE 'it is a standby, whose state may be outdated' USING ERRCODE = 'read_only_sql_transaction';
    ELSIF NOT EXISTS (SELECT FROM {schema}.quorate_version WHERE version = 1) THEN
        RAISE 'its tables are of a later version; upgrade Quorate' USING ERRCODE = 'QR001';
    ELSIF NOT EXISTS (SELECT FROM {schema}.quorate_apps WHERE app = _app AND cluster = _cluster) THEN
        RAISE 'the state of the app was replaced or handed to another cluster' USING ERRCODE = 'QR002';
    END IF;
END $$;

CREATE FUNCTION {schema}.quorate_load(_app integer, _cluster text, _components text[], _keys bytea[])
RETURNS TABLE (number bigint, version bigint, head bytea) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET jit = off SET enable_seqscan = off
    SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    PERFORM {schema}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT r.n, h.* FROM unnest(_components, _keys) WITH ORDINALITY r (component, key, n), LATERAL (
        SELECT h.version, h.head FROM {schema}.quorate_heads h
        WHERE (h.app, h.component, h.key) = (_app, r.component, r.key) LIMIT 1
    ) h;
END $$;

CREATE FUNCTION {schema}.quorate_get(
    _app integer, _cluster text, _components text[], _keys bytea[], _kinds text[], _slots text[], _names bytea[]
) RETURNS TABLE (number bigint, value bytea, due float8) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET jit = off SET enable_seqscan = off
    SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    PERFORM {schema}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT r.n, e.*
    FROM unnest(_components, _keys, _kinds, _slots, _names) WITH ORDINALITY r (component, key, kind, slot, name, n),
    LATERAL (
        SELECT e.value, e.due FROM {schema}.quorate_entries e
        WHERE (e.app, e.component, e.key, e.kind, e.slot, e.name) = (_app, r.component, r.key, r.kind, r.slot, r.name)
        LIMIT 1
    ) e;
END $$;

CREATE FUNCTION {schema}.quorate_scan(
    _app integer, _cluster text, _components text[], _keys bytea[], _kinds text[], _slots text[], _starts bytea[],
    _ends bytea[], _limits bigint[]
) RETURNS TABLE (number bigint, name bytea, value bytea, due float8) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET jit = off SET enable_seqscan = off
    SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    PERFORM {schema}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT r.n, e.* FROM unnest(_components, _keys, _kinds, _slots, _starts, _ends, _limits)
    WITH ORDINALITY r (component, key, kind, slot, low, high, most, n), LATERAL (
        SELECT e.name, e.value, e.due FROM {schema}.quorate_entries e
        WHERE (e.app, e.component, e.key, e.kind, e.slot) = (_app, r.component, r.key, r.kind, r.slot)
            AND e.name >= r.low AND e.name < r.high
        ORDER BY e.name LIMIT r.most
    ) e;
END $$;

CREATE FUNCTION {schema}.quorate_keys(_app integer, _cluster text, _component text, _start bytea, _limit bigint)
RETURNS SETOF bytea LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET jit = off SET enable_seqscan = off
    SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    PERFORM {schema}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT key FROM {schema}.quorate_heads
    WHERE app = _app AND component = _component AND key >= _start AND deleted_at IS NULL ORDER BY key LIMIT _limit;
END $$;

CREATE FUNCTION {schema}.quorate_list(
    _app integer, _cluster text, _component text, _kind text, _key bytea, _slot text, _name bytea,
    _last_key bytea, _last_slot text, _limit bigint
) RETURNS TABLE (key bytea, slot text, name bytea, value bytea, due float8) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET jit = off SET enable_seqscan = off
    SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    PERFORM {schema}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT e.key, e.slot, e.name, e.value, e.due FROM {schema}.quorate_entries e
    WHERE e.app = _app AND e.component || '/' || e.kind = _component || '/' || _kind
        AND e.kind IN ('reminder', 'message', 'failed')
        AND (e.key, e.slot, e.name) >= (_key, _slot, _name) AND (e.key, e.slot) <= (_last_key, _last_slot)
    ORDER BY e.key, e.slot, e.name LIMIT _limit;
END $$;

-- Returns the timed entries after a given one, up to and including the first that is due after _until.
CREATE FUNCTION {schema}.quorate_due(
    _app integer, _cluster text, _component text, _slot text, _until float8, _limit integer,
    _key bytea, _kind text, _name bytea, _due float8
) RETURNS TABLE (key bytea, kind text, name bytea, due float8) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET jit = off SET enable_seqscan = off
    SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    PERFORM {schema}.quorate_check(_app, _cluster);
    FOR key, kind, name, due IN
        SELECT e.key, e.kind, e.name, e.due FROM {schema}.quorate_entries e
        WHERE (e.app, e.component, e.slot) = (_app, _component, _slot) AND e.due IS NOT NULL
            AND (e.due, e.key, e.kind, e.name) > (_due, _key, _kind, _name)
        ORDER BY e.due, e.key, e.kind, e.name LIMIT _limit
    LOOP
        RETURN NEXT;
        EXIT WHEN due > _until;
    END LOOP;
END $$;

-- Returns about a megabyte of the heads or of the entries after a given one.
CREATE FUNCTION {schema}.quorate_dump(
    _app integer, _cluster text, _component text, _key bytea, _kind text, _slot text, _name bytea
) RETURNS TABLE (component text, key bytea, kind text, slot text, name bytea, value bytea, due float8) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET jit = off SET enable_seqscan = off
    SET enable_bitmapscan = off SET enable_sort = off AS $$
DECLARE
    _rows refcursor;
    _bytes bigint := 0;
BEGIN
    PERFORM {schema}.quorate_check(_app, _cluster);
    IF _kind = 'head' THEN
        OPEN _rows FOR SELECT h.component, h.key, _kind, _slot, _name, h.head, NULL::float8
        FROM {schema}.quorate_heads h
        WHERE h.app = _app AND (h.component, h.key) > (_component, _key) AND h.deleted_at IS NULL ORDER BY 1, 2;
    ELSE
        OPEN _rows FOR SELECT e.component, e.key, e.kind, e.slot, e.name, e.value, e.due FROM {schema}.quorate_entries e
        WHERE e.app = _app AND (e.component, e.key, e.kind, e.slot, e.name) > (_component, _key, _kind, _slot, _name)
        ORDER BY 1, 2, 3, 4, 5;
    END IF;
    WHILE _bytes < 1000000 LOOP
        FETCH _rows INTO component, key, kind, slot, name, value, due;
        EXIT WHEN NOT FOUND;
        RETURN NEXT;
        _bytes := _bytes + 200 + length(key) + length(name) + length(value);
    END LOOP;
END $$;

CREATE FUNCTION {schema}.quorate_begin() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM set_config('lock_timeout', '5s', true);
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
END $$;

-- Raises the epochs of slots, and returns them. Callers sort slots, so that all lock them in the same order.
CREATE PROCEDURE {schema}.quorate_take(
    _app integer, _cluster text, _components text[], _slots text[], INOUT _epochs bigint[]
) LANGUAGE plpgsql AS $$
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        COMMIT;
        SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    END IF;
    PERFORM {schema}.quorate_begin();
    PERFORM FROM {schema}.quorate_apps WHERE app = _app FOR SHARE;
    PERFORM {schema}.quorate_check(_app, _cluster);
    WITH taken AS (
        INSERT INTO {schema}.quorate_slots AS s SELECT _app, * FROM unnest(_components, _slots, _epochs)
        ON CONFLICT (app, component, slot) DO UPDATE SET epoch = greatest(s.epoch, excluded.epoch) RETURNING *
    ) SELECT array_agg(epoch ORDER BY component, slot) INTO _epochs FROM taken;
    COMMIT;
END $$;

-- Hands an app to a cluster, whose epochs start anew.
CREATE PROCEDURE {schema}.quorate_assign(_app integer, _cluster text, _is_complete boolean) LANGUAGE plpgsql AS $$
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        COMMIT;
        SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    END IF;
    PERFORM {schema}.quorate_begin();
    UPDATE {schema}.quorate_apps SET cluster = _cluster, is_complete = _is_complete WHERE app = _app;
    DELETE FROM {schema}.quorate_slots WHERE app = _app;
    COMMIT;
END $$;

-- Writes the heads whose slot and version are current, and returns for each whether it did. NULL keeps a head.
CREATE FUNCTION {schema}.quorate_write_heads(
    _app integer, _cluster text, _components text[], _slots text[], _keys bytea[], _epochs bigint[],
    _versions bigint[], _new_versions bigint[], _heads bytea[]
) RETURNS boolean[] LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET jit = off SET enable_seqscan = off
    SET enable_bitmapscan = off SET enable_sort = off AS $$
DECLARE
    _accepted boolean[];
    _updated bigint[];
    _commit record;
BEGIN
    -- The fence. The next owner cannot raise an epoch, and so cannot load, until this transaction has ended.
    _accepted := ARRAY(
        SELECT coalesce(r.epoch >= (
            SELECT epoch FROM {schema}.quorate_slots s
            WHERE (s.app, s.component, s.slot) = (_app, r.component, r.slot) FOR SHARE
        ), false) FROM unnest(_components, _slots, _epochs) r (component, slot, epoch)
    );
    PERFORM {schema}.quorate_check(_app, _cluster);

    -- The usual case, for all keys at once: a head replaces another.
    WITH updated AS (
        UPDATE {schema}.quorate_heads h SET version = r.new_version, head = r.head
        FROM unnest(_accepted, _components, _keys, _versions, _new_versions, _heads)
        WITH ORDINALITY r (accepted, component, key, version, new_version, head, n), LATERAL (
            SELECT ctid FROM {schema}.quorate_heads h
            WHERE (h.app, h.component, h.key) = (_app, r.component, r.key) LIMIT 1
        ) place
        WHERE r.accepted AND r.version % 2 = 1 AND r.head <> '' AND h.ctid = place.ctid AND h.version = r.version
        RETURNING r.n
    ) SELECT array_agg(n) INTO _updated FROM updated;
    IF cardinality(_updated) = cardinality(_keys) THEN
        RETURN _accepted;
    END IF;

    FOR _commit IN
        SELECT * FROM unnest(_accepted, _components, _keys, _versions, _new_versions, _heads)
        WITH ORDINALITY r (accepted, component, key, version, new_version, head, n)
        WHERE r.accepted AND r.n NOT IN (SELECT unnest(_updated))
    LOOP
        IF _commit.version % 2 = 0 THEN  -- the key has no head, and perhaps a tombstone
            INSERT INTO {schema}.quorate_heads AS h VALUES (
                _app, _commit.component, _commit.key, _commit.new_version, coalesce(_commit.head, ''),
                CASE WHEN _commit.new_version % 2 = 0 THEN now() END
            ) ON CONFLICT (app, component, key) DO UPDATE
            SET version = excluded.version, head = excluded.head, deleted_at = excluded.deleted_at
            WHERE h.version = _commit.version;
        ELSIF _commit.head IS NULL THEN
            PERFORM FROM {schema}.quorate_heads
            WHERE (app, component, key, version) = (_app, _commit.component, _commit.key, _commit.version) FOR UPDATE;
        ELSE
            UPDATE {schema}.quorate_heads
            SET version = _commit.new_version, head = _commit.head,
                deleted_at = CASE WHEN _commit.head = '' THEN now() END
            WHERE (app, component, key, version) = (_app, _commit.component, _commit.key, _commit.version);
        END IF;
        _accepted[_commit.n] := FOUND;
    END LOOP;

    -- Tombstones are removed faster than they are added.
    DELETE FROM {schema}.quorate_heads WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {schema}.quorate_heads WHERE deleted_at < now() - interval '1 hour'
        ORDER BY deleted_at LIMIT 16 + cardinality(_keys) FOR UPDATE SKIP LOCKED
    ));
    RETURN _accepted;
END $$;

-- Writes the accepted entries. NULL deletes an entry.
CREATE FUNCTION {schema}.quorate_write_entries(
    _app integer, _accepted boolean[], _components text[], _keys bytea[], _kinds text[], _slots text[], _names bytea[],
    _values bytea[], _dues float8[]
) RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET jit = off SET enable_seqscan = off
    SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    DELETE FROM {schema}.quorate_entries WHERE ctid = ANY (ARRAY(
        SELECT (
            SELECT ctid FROM {schema}.quorate_entries e
            WHERE e.app = _app
                AND (e.component, e.key, e.kind, e.slot, e.name) = (r.component, r.key, r.kind, r.slot, r.name)
        ) FROM unnest(_accepted, _components, _keys, _kinds, _slots, _names, _values)
            r (accepted, component, key, kind, slot, name, value)
        WHERE r.accepted AND r.value IS NULL
    ));
    INSERT INTO {schema}.quorate_entries SELECT _app, component, key, kind, slot, name, value, due
    FROM unnest(_accepted, _components, _keys, _kinds, _slots, _names, _values, _dues)
        r (accepted, component, key, kind, slot, name, value, due)
    WHERE r.accepted AND r.value IS NOT NULL
    ON CONFLICT (app, component, key, kind, slot, name) DO UPDATE SET value = excluded.value, due = excluded.due;
END $$;

-- Stores a group of commits. _numbers has the number of the commit to which each entry belongs.
CREATE PROCEDURE {schema}.quorate_commit(
    INOUT _accepted boolean[], _app integer, _cluster text, _components text[], _slots text[], _keys bytea[],
    _epochs bigint[], _versions bigint[], _new_versions bigint[], _heads bytea[],
    _numbers bigint[], _entry_components text[], _entry_keys bytea[], _kinds text[], _entry_slots text[],
    _names bytea[], _values bytea[], _dues float8[]
) LANGUAGE plpgsql AS $$
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        COMMIT;
        SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    END IF;
    PERFORM {schema}.quorate_begin();
    _accepted := {schema}.quorate_write_heads(
        _app, _cluster, _components, _slots, _keys, _epochs, _versions, _new_versions, _heads
    );
    IF _numbers IS NOT NULL THEN
        PERFORM {schema}.quorate_write_entries(
            _app, ARRAY(SELECT _accepted[n] FROM unnest(_numbers) n), _entry_components, _entry_keys, _kinds,
            _entry_slots, _names, _values, _dues
        );
    END IF;
    COMMIT;
END $$;

-- Writes or deletes rows of a stopped app, in the form that quorate_dump returns.
CREATE FUNCTION {schema}.quorate_restore(
    _app integer, _cluster text, _components text[], _keys bytea[], _kinds text[], _slots text[], _names bytea[],
    _values bytea[], _dues float8[]
) RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET jit = off SET enable_seqscan = off
    SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    PERFORM {schema}.quorate_begin();
    PERFORM FROM {schema}.quorate_apps WHERE app = _app FOR SHARE;
    PERFORM {schema}.quorate_check(_app, _cluster);
    DELETE FROM {schema}.quorate_heads WHERE ctid = ANY (ARRAY(
        SELECT (
            SELECT ctid FROM {schema}.quorate_heads h WHERE (h.app, h.component, h.key) = (_app, r.component, r.key)
        ) FROM unnest(_components, _keys, _kinds) r (component, key, kind) WHERE r.kind = 'head'
    ));
    INSERT INTO {schema}.quorate_heads SELECT _app, component, key, 1, value
    FROM unnest(_components, _keys, _kinds, _values) r (component, key, kind, value)
    WHERE kind = 'head' AND value IS NOT NULL;
    PERFORM {schema}.quorate_write_entries(
        _app, ARRAY(SELECT kind <> 'head' FROM unnest(_kinds) kind), _components, _keys, _kinds, _slots, _names,
        _values, _dues
    );
END $$;

END $create$
