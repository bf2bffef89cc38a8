"""Upgrade 2 of the tables: indexes, reverse scans, and the removal of tombstones.

Index rows have a table of their own, so the upgrade neither reads nor locks an existing one. An error message quotes
the upgrade on one line, so its SQL has no comments.

quorate_write_entries   writes the accepted entries; NULL deletes one
quorate_assign          hands an app to a cluster, whose epochs start anew
quorate_search          returns index rows with their heads, and then a row with the seal
"""

from __future__ import annotations

from typing import Final

__all__ = ["ROUTINES", "TABLES"]

TABLES: Final = """
CREATE TABLE {schema}.quorate_indexed (
    app integer, component text COLLATE "C", place bytea, name_bytes integer NOT NULL,
    PRIMARY KEY (app, component, place)
);
CREATE TABLE {schema}.quorate_seals (
    app integer, component text COLLATE "C", name text COLLATE "C", seal bytea NOT NULL,
    PRIMARY KEY (app, component, name)
);
"""

_SEARCH: Final = """
RETURN QUERY (
    SELECT substr(i.place, 1, i.name_bytes), substr(i.place, i.name_bytes + 1), coalesce((
        SELECT h.head FROM {schema}.quorate_heads h
        WHERE (h.app, h.component, h.key) = (_app, _component, substr(i.place, i.name_bytes + 1))
    ), '') FROM {schema}.quorate_indexed i
    WHERE (i.app, i.component) = (_app, _component) AND i.place >= _start AND i.place < _end
    ORDER BY i.place ASC LIMIT _limit
) UNION ALL SELECT s.seal, NULL::bytea, NULL::bytea FROM {schema}.quorate_seals s
WHERE (s.app, s.component, s.name) = (_app, _component, _index);
"""

ROUTINES: Final = """
CREATE FUNCTION {schema}.quorate_write_entries(
    _app integer, _accepted boolean[], _components text[], _keys bytea[], _kinds text[], _slots text[], _names bytea[],
    _values bytea[], _dues float8[]
) RETURNS void {settings} AS $$
BEGIN
    IF 'index' = ANY (_kinds) THEN
        WITH r AS MATERIALIZED (
            SELECT component, name || key AS place, length(name) AS name_bytes, value
            FROM unnest(_accepted, _components, _keys, _kinds, _names, _values)
                r (accepted, component, key, kind, name, value)
            WHERE r.accepted AND r.kind = 'index'
        ), deleted AS (
            DELETE FROM {schema}.quorate_indexed WHERE ctid = ANY (ARRAY(
                SELECT (
                    SELECT ctid FROM {schema}.quorate_indexed i
                    WHERE (i.app, i.component, i.place) = (_app, r.component, r.place)
                ) FROM r WHERE r.value IS NULL
            ))
        ) INSERT INTO {schema}.quorate_indexed SELECT _app, component, place, name_bytes FROM r WHERE value IS NOT NULL
        ON CONFLICT DO NOTHING;
        IF 'index' = ALL (_kinds) THEN
            RETURN;
        END IF;
    END IF;
    DELETE FROM {schema}.quorate_entries WHERE ctid = ANY (ARRAY(
        SELECT (
            SELECT ctid FROM {schema}.quorate_entries e
            WHERE e.app = _app
                AND (e.component, e.key, e.kind, e.slot, e.name) = (r.component, r.key, r.kind, r.slot, r.name)
        ) FROM unnest(_accepted, _components, _keys, _kinds, _slots, _names, _values)
            r (accepted, component, key, kind, slot, name, value)
        WHERE r.accepted AND r.value IS NULL AND r.kind <> 'index'
    ));
    INSERT INTO {schema}.quorate_entries SELECT _app, component, key, kind, slot, name, value, due
    FROM unnest(_accepted, _components, _keys, _kinds, _slots, _names, _values, _dues)
        r (accepted, component, key, kind, slot, name, value, due)
    WHERE r.accepted AND r.value IS NOT NULL AND r.kind <> 'index'
    ON CONFLICT (app, component, key, kind, slot, name) DO UPDATE SET value = excluded.value, due = excluded.due;
END $$;

CREATE PROCEDURE {schema}.quorate_assign(_app integer, _cluster text, _is_complete boolean) LANGUAGE plpgsql AS $$
BEGIN
    {read_committed}
    PERFORM {schema}.quorate_begin();
    UPDATE {schema}.quorate_apps SET cluster = _cluster, is_complete = _is_complete WHERE app = _app;
    DELETE FROM {schema}.quorate_slots WHERE app = _app;
    DELETE FROM {schema}.quorate_seals WHERE app = _app;
    COMMIT;
END $$;

CREATE FUNCTION {schema}.quorate_search(
    _app integer, _cluster text, _component text, _index text, _start bytea, _end bytea, _limit bigint, _back boolean
) RETURNS TABLE (name bytea, key bytea, head bytea) {settings} AS $$
BEGIN
    PERFORM {schema}.quorate_check(_app, _cluster);
    IF _back THEN {search_back} ELSE {search_forward} END IF;
END $$;

CREATE FUNCTION {schema}.quorate_count_indexed(
    _app integer, _cluster text, _component text, _index text, _start bytea, _end bytea
) RETURNS TABLE (number bigint, seal bytea) {settings} AS $$
BEGIN
    PERFORM {schema}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT count(*), coalesce((
        SELECT s.seal FROM {schema}.quorate_seals s WHERE (s.app, s.component, s.name) = (_app, _component, _index)
    ), '') FROM {schema}.quorate_indexed i
    WHERE (i.app, i.component) = (_app, _component) AND i.place >= _start AND i.place < _end;
END $$;

CREATE FUNCTION {schema}.quorate_dump_indexed(_app integer, _cluster text, _component text, _place bytea)
RETURNS TABLE (component text, place bytea, name_bytes integer) {settings} AS $$
BEGIN
    PERFORM {schema}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT i.component, i.place, i.name_bytes FROM {schema}.quorate_indexed i
    WHERE i.app = _app AND (i.component, i.place) > (_component, _place) ORDER BY 1, 2 LIMIT 2000;
END $$;

CREATE FUNCTION {schema}.quorate_scan_back(
    _app integer, _cluster text, _component text, _key bytea, _kind text, _slot text, _start bytea, _end bytea,
    _limit bigint
) RETURNS TABLE (name bytea, value bytea, due float8) {settings} AS $$
BEGIN
    PERFORM {schema}.quorate_check(_app, _cluster);
    RETURN QUERY SELECT e.name, e.value, e.due FROM {schema}.quorate_entries e
    WHERE (e.app, e.component, e.key, e.kind, e.slot) = (_app, _component, _key, _kind, _slot)
        AND e.name >= _start AND e.name < _end
    ORDER BY e.name DESC LIMIT _limit;
END $$;

CREATE PROCEDURE {schema}.quorate_seal(
    INOUT _result boolean, _server text, _writer text, _number bigint,
    _app integer, _cluster text, _component text, _index text, _seal bytea
) LANGUAGE plpgsql AS $$
BEGIN
    {read_committed}
    PERFORM {schema}.quorate_count(_server, _writer, _number);
    PERFORM {schema}.quorate_check(_app, _cluster);
    IF _seal = '' THEN
        DELETE FROM {schema}.quorate_seals WHERE (app, component, name) = (_app, _component, _index);
    ELSE
        INSERT INTO {schema}.quorate_seals VALUES (_app, _component, _index, _seal)
        ON CONFLICT (app, component, name) DO UPDATE SET seal = excluded.seal;
    END IF;
    COMMIT;
END $$;

CREATE PROCEDURE {schema}.quorate_purge(
    INOUT _deleted bigint, _server text, _writer text, _number bigint,
    _app integer, _cluster text, _now float8, _limit integer
) LANGUAGE plpgsql AS $$
BEGIN
    {read_committed}
    PERFORM {schema}.quorate_count(_server, _writer, _number);
    PERFORM {schema}.quorate_check(_app, _cluster);
    DELETE FROM {schema}.quorate_heads WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {schema}.quorate_heads WHERE deleted_at < to_timestamp(_now) - interval '1 hour' AND app = _app
        ORDER BY deleted_at LIMIT _limit FOR UPDATE SKIP LOCKED
    ));
    GET DIAGNOSTICS _deleted = ROW_COUNT;
    COMMIT;
END $$;
""".replace("{search_forward}", _SEARCH).replace("{search_back}", _SEARCH.replace(" ASC ", " DESC "))
