"""The tables of a store, and the functions through which workers use them. docs/internals/state.md describes both.

Workers refuse another ``VERSION``. A change that keeps the columns and signatures of the present one is an
*upgrade*: it raises ``UPGRADES``, and extends ``UPGRADE``.
"""

from __future__ import annotations

from typing import Final

from quorate.app.stores.postgres import schema_indexes as indexes
from quorate.app.stores.postgres import schema_tasks as tasks
from quorate.postgres.rights import owned_like, without_public_rights
from quorate.postgres.sql import CREATE_SCHEMA, exclusively, has_table

__all__ = ["CREATE", "REWRITE", "TABLES", "UPGRADE", "UPGRADES", "VERSION", "WRITER_DAYS"]

VERSION: Final = 1
UPGRADES: Final = 3
"""How many upgrades of the schema this release knows."""
WRITER_DAYS: Final = 30
"""How long a row of ``quorate_writers`` stays after its last write."""

TABLES: Final = (
    "quorate_version", "quorate_apps", "quorate_slots", "quorate_heads", "quorate_entries", "quorate_upgrades",
    "quorate_writers", "quorate_indexed", "quorate_seals", *tasks.NAMES,
)  # fmt: skip

_TABLES: Final = """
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
"""

_CHECK: Final = """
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
"""

_READS: Final = """
CREATE FUNCTION {schema}.quorate_load(_app integer, _cluster text, _components text[], _keys bytea[])
RETURNS TABLE (number bigint, version bigint, head bytea) {settings} AS $$
BEGIN
    PERFORM {schema}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT r.n, h.* FROM unnest(_components, _keys) WITH ORDINALITY r (component, key, n), LATERAL (
        SELECT h.version, h.head FROM {schema}.quorate_heads h
        WHERE (h.app, h.component, h.key) = (_app, r.component, r.key) LIMIT 1
    ) h;
END $$;

CREATE FUNCTION {schema}.quorate_get(
    _app integer, _cluster text, _components text[], _keys bytea[], _kinds text[], _slots text[], _names bytea[]
) RETURNS TABLE (number bigint, value bytea, due float8) {settings} AS $$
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
) RETURNS TABLE (number bigint, name bytea, value bytea, due float8) {settings} AS $$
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
RETURNS SETOF bytea {settings} AS $$
BEGIN
    PERFORM {schema}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT key FROM {schema}.quorate_heads
    WHERE app = _app AND component = _component AND key >= _start AND deleted_at IS NULL ORDER BY key LIMIT _limit;
END $$;

CREATE FUNCTION {schema}.quorate_list(
    _app integer, _cluster text, _component text, _kind text, _key bytea, _slot text, _name bytea,
    _last_key bytea, _last_slot text, _limit bigint
) RETURNS TABLE (key bytea, slot text, name bytea, value bytea, due float8) {settings} AS $$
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
) RETURNS TABLE (key bytea, kind text, name bytea, due float8) {settings} AS $$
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
) RETURNS TABLE (component text, key bytea, kind text, slot text, name bytea, value bytea, due float8) {settings} AS $$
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
"""

# Writes are procedures that commit by themselves. A plain statement commits only when the client's Sync message
# arrives, so a client that is paused before the last five bytes of its request would keep its locks.
_WRITES: Final = """
-- Raises the epochs of slots, and returns them. Callers sort slots, so that all lock them in the same order.
CREATE PROCEDURE {schema}.quorate_take(
    _app integer, _cluster text, _components text[], _slots text[], INOUT _epochs bigint[]
) LANGUAGE plpgsql AS $$
BEGIN
    {read_committed}
    PERFORM {schema}.quorate_begin();
    PERFORM FROM {schema}.quorate_apps WHERE app = _app FOR SHARE;
    PERFORM {schema}.quorate_check(_app, _cluster);
    WITH taken AS (
        INSERT INTO {schema}.quorate_slots AS s SELECT _app, * FROM unnest(_components, _slots, _epochs)
        ON CONFLICT (app, component, slot) DO UPDATE SET epoch = greatest(s.epoch, excluded.epoch) RETURNING *
    ) SELECT array_agg(epoch ORDER BY component, slot) INTO _epochs FROM taken;
    COMMIT;
END $$;

-- Writes the heads whose slot and version are current, and returns for each whether it did. NULL keeps a head.
CREATE FUNCTION {schema}.quorate_write_heads(
    _app integer, _cluster text, _components text[], _slots text[], _keys bytea[], _epochs bigint[],
    _versions bigint[], _new_versions bigint[], _heads bytea[]
) RETURNS boolean[] {settings} AS $$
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

-- Stores a group of commits. _numbers has the number of the commit to which each entry belongs.
CREATE PROCEDURE {schema}.quorate_commit(
    INOUT _accepted boolean[], _app integer, _cluster text, _components text[], _slots text[], _keys bytea[],
    _epochs bigint[], _versions bigint[], _new_versions bigint[], _heads bytea[],
    _numbers bigint[], _entry_components text[], _entry_keys bytea[], _kinds text[], _entry_slots text[],
    _names bytea[], _values bytea[], _dues float8[]
) LANGUAGE plpgsql AS $$
BEGIN
    {read_committed}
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
) RETURNS void {settings} AS $$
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
"""

# An error message quotes the upgrade on one line, so its SQL has no comments.
#
# quorate_begin    lets the client see the warning about a standby that has not confirmed the commit
# quorate_server   identifies one run of one server with one copy of the tables; while it lasts, no commit gets lost
# quorate_place    identifies a copy of the tables; standbys share it, and a restored dump does not
# quorate_on       returns its second argument, or raises if the first is not this server
# quorate_count    records the number of a write in that write's transaction; see continuity.py
_UPGRADED: Final = """
CREATE FUNCTION {schema}.quorate_begin() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    {durably}
END $$;

CREATE FUNCTION {schema}.quorate_server() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    RETURN concat_ws(
        '/', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint,
        (SELECT oid FROM pg_database WHERE datname = current_database()), to_regclass('{schema}.quorate_apps')::oid
    );
END $$;

CREATE FUNCTION {schema}.quorate_place() RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    _tables text := substring({schema}.quorate_server() FROM '/.*');
BEGIN
    RETURN (SELECT system_identifier FROM pg_control_system()) || _tables;
EXCEPTION WHEN insufficient_privilege OR feature_not_supported THEN
    RETURN _tables;
END $$;

CREATE FUNCTION {schema}.quorate_on(_server text, _cluster text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    IF _server <> {schema}.quorate_server() THEN
        RAISE 'it was restarted or replaced' USING ERRCODE = 'QR003';
    END IF;
    RETURN _cluster;
END $$;

CREATE FUNCTION {schema}.quorate_count(_server text, _writer text, _number bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM {schema}.quorate_begin(), {schema}.quorate_on(_server, '');
    INSERT INTO {schema}.quorate_writers AS w VALUES (_writer, _number, now())
    ON CONFLICT (writer) DO UPDATE SET number = greatest(w.number, _number), written_at = now();
    IF _number = 1 THEN
        DELETE FROM {schema}.quorate_writers WHERE writer IN (
            SELECT writer FROM {schema}.quorate_writers WHERE written_at < now() - interval '{writer_days} days'
            FOR UPDATE SKIP LOCKED
        );
    END IF;
END $$;

CREATE PROCEDURE {schema}.quorate_take(
    INOUT _result bigint[], _server text, _writer text, _number bigint,
    _app integer, _cluster text, _components text[], _slots text[], _epochs bigint[]
) LANGUAGE plpgsql AS $$
BEGIN
    {read_committed}
    PERFORM {schema}.quorate_count(_server, _writer, _number);
    _result := _epochs;
    CALL {schema}.quorate_take(_app, _cluster, _components, _slots, _result);
END $$;

CREATE PROCEDURE {schema}.quorate_commit(
    INOUT _accepted boolean[], _server text, _writer text, _number bigint,
    _app integer, _cluster text, _components text[], _slots text[], _keys bytea[],
    _epochs bigint[], _versions bigint[], _new_versions bigint[], _heads bytea[],
    _numbers bigint[], _entry_components text[], _entry_keys bytea[], _kinds text[], _entry_slots text[],
    _names bytea[], _values bytea[], _dues float8[]
) LANGUAGE plpgsql AS $$
BEGIN
    {read_committed}
    PERFORM {schema}.quorate_count(_server, _writer, _number);
    CALL {schema}.quorate_commit(
        _accepted, _app, _cluster, _components, _slots, _keys, _epochs, _versions, _new_versions, _heads,
        _numbers, _entry_components, _entry_keys, _kinds, _entry_slots, _names, _values, _dues
    );
END $$;
""".replace("{writer_days}", str(WRITER_DAYS))

# Gives new objects the owner and the grants of the existing tables, whichever role runs the upgrade. See also
# without_public_rights() in postgres/rights.py.
_COPY_OWNER_AND_GRANTS: Final = """
DECLARE
    _heads pg_class := (SELECT c FROM pg_class c WHERE oid = '{schema}.quorate_heads'::regclass);
    _command text;
BEGIN
    FOR _command IN
        SELECT format(
            'GRANT %s ON {schema}.%s TO %s', privilege_type, name,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        ) FROM aclexplode(_heads.relacl), unnest(ARRAY{tables}) name
        UNION ALL SELECT format('ALTER TABLE {schema}.%s OWNER TO %s', name, _heads.relowner::regrole)
        FROM unnest(ARRAY{tables}) name
        UNION ALL SELECT format('ALTER ROUTINE %s OWNER TO %s', oid::regprocedure, _heads.relowner::regrole)
        FROM pg_proc WHERE pronamespace = _heads.relnamespace AND proowner <> _heads.relowner
            AND starts_with(proname, 'quorate_') AND NOT starts_with(proname, 'quorate_kv_')
    LOOP
        EXECUTE _command;
    END LOOP;
END;
"""

_UPGRADE_1: Final = f"""
CREATE TABLE {{schema}}.quorate_upgrades (number integer PRIMARY KEY);
INSERT INTO {{schema}}.quorate_upgrades VALUES (1);
CREATE TABLE {{schema}}.quorate_writers (
    writer text COLLATE "C" PRIMARY KEY, number bigint NOT NULL, written_at timestamptz NOT NULL
) WITH (fillfactor = 20);
{_UPGRADED}{_COPY_OWNER_AND_GRANTS.replace("{tables}", "['quorate_upgrades', 'quorate_writers']")}
"""

_UPGRADE_2: Final = f"""
INSERT INTO {{schema}}.quorate_upgrades VALUES (2);
{indexes.TABLES}{indexes.ROUTINES}{_COPY_OWNER_AND_GRANTS.replace("{tables}", "['quorate_indexed', 'quorate_seals']")}
"""

_UPGRADE_3: Final = f"""
INSERT INTO {{schema}}.quorate_upgrades VALUES (3);
{tasks.TABLES}{tasks.ROUTINES}{_COPY_OWNER_AND_GRANTS.replace("{tables}", str(list(tasks.NAMES)))}
"""

_EVERYTHING: Final = without_public_rights(
    _TABLES + _CHECK + _READS + _WRITES + _UPGRADE_1 + _UPGRADE_2 + _UPGRADE_3, TABLES
)

CREATE: Final = exclusively(
    CREATE_SCHEMA + owned_like("quorate_kv_head", _EVERYTHING, only_members=True),
    unless=has_table("quorate_version"),
)
"""One statement that creates everything, unless it exists."""

_UPGRADE_ONCE: Final = f"""
    IF NOT {has_table("quorate_upgrades")} THEN {without_public_rights(_UPGRADE_1, TABLES)} END IF;
    IF NOT {has_table("quorate_indexed")} THEN {without_public_rights(_UPGRADE_2, TABLES)} END IF;
    IF NOT {has_table("quorate_tasks")} THEN {without_public_rights(_UPGRADE_3, TABLES)} END IF;
"""

UPGRADE: Final = " ".join(exclusively(_UPGRADE_ONCE).split())
"""One statement that makes the upgrades that the tables lack. It locks none of them, so workers keep running."""

REWRITE: Final = exclusively(f"{_CHECK}{_READS}{_WRITES}{_UPGRADE_ONCE}{_UPGRADED}{indexes.ROUTINES}{tasks.ROUTINES}")
"""One statement that makes the functions of a renamed schema use its new name."""
