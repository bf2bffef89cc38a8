"""The table in which packets wait for their receiver, and its statements.

Any role may listen and notify. So a notification is empty, and only makes its receiver read the table. The table is
unlogged, and its commits wait for neither the disk nor a standby. A crash empties it, which streams notice as a gap.

A receiver deletes the rows that it reads. While a long transaction is open, those rows stay in the index, and each read
would step over all of them. So a row has the id of its transaction, and a receiver reads only the transactions that had
not ended at its previous read.
"""

from __future__ import annotations

from typing import Final

from quorate.postgres.rights import copy_rights_sql, owned_like, without_public_rights
from quorate.postgres.sql import exclusively, has_table

__all__ = [
    "CHANNEL",
    "CREATE",
    "EXCHANGE",
    "FIND_ROW",
    "INSPECT",
    "SIGN",
    "SWEEP",
    "TABLE",
    "UNANSWERED_MS",
]

TABLE: Final = "quorate_tunnel"
CHANNEL: Final = "quorate_tunnel_"
"""The prefix of the channel on which a process listens. The process's id follows."""
SIGN: Final = "quorate tunnel "
"""The prefix of the ``application_name`` of a connection that is a sign of life; see ``signs.py``."""
UNANSWERED_MS: Final = 4000
"""The ``tcp_user_timeout`` of a connection that is a sign of life.

The server closes the connection if the client's kernel has acknowledged no data for this long.
"""
BUFFERED_BYTES: Final = 16 << 10
"""The size of the largest answer that is assumed to fit into the socket buffer of a frozen process.

For a larger answer, ``UNANSWERED_MS`` is turned off until the next exchange. Otherwise a full buffer would make the
server close the connection, and the process would seem dead.
"""

_TABLE: Final = """
CREATE UNLOGGED TABLE {schema}.quorate_tunnel (
    receiver text COLLATE "C",
    txid bigint DEFAULT txid_current(),
    sent_at timestamptz NOT NULL DEFAULT now(),
    packets bytea NOT NULL,
    PRIMARY KEY (receiver, txid)
) WITH (vacuum_truncate = off);
ALTER TABLE {schema}.quorate_tunnel ALTER packets SET STORAGE EXTERNAL;
"""

# The procedure commits by itself, so a caller that freezes holds no transaction open.
_PROCEDURE: Final = f"""
CREATE PROCEDURE {{schema}}.quorate_tunnel_exchange(
    _own text, _receivers text[], _woken text[], INOUT _rows bytea[], INOUT _snapshot text, INOUT _notifies boolean
) LANGUAGE plpgsql AS $$
DECLARE
    _previous txid_snapshot := _snapshot;
    _timeout text;
BEGIN
    {{read_committed}}
    PERFORM set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true),
        set_config('jit', 'off', true), set_config('plan_cache_mode', 'force_generic_plan', true),
        set_config('synchronous_commit', 'off', true);
    -- A listener that stops reading lets the queue grow, and a full queue would refuse commits.
    _notifies := pg_notification_queue_usage() < 0.1;
    FOR _at IN 1..cardinality(_receivers) LOOP
        INSERT INTO {{schema}}.quorate_tunnel (receiver, packets) VALUES (_receivers[_at], _rows[_at]);
        IF _notifies AND _receivers[_at] = ANY (_woken) THEN
            PERFORM pg_notify('{CHANNEL}' || _receivers[_at], '');
        END IF;
    END LOOP;
    WITH taken AS (
        DELETE FROM {{schema}}.quorate_tunnel WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM {{schema}}.quorate_tunnel WHERE receiver = _own AND txid >= txid_snapshot_xmax(_previous)
            UNION ALL SELECT (SELECT ctid FROM {{schema}}.quorate_tunnel WHERE receiver = _own AND txid = unfinished)
            FROM txid_snapshot_xip(_previous) unfinished
        )) RETURNING txid, packets
    )
    SELECT array_agg(packets ORDER BY txid), txid_current_snapshot(),
        CASE WHEN sum(length(packets)) > {BUFFERED_BYTES} THEN 0 ELSE {UNANSWERED_MS} END
    INTO _rows, _snapshot, _timeout FROM taken;
    IF current_setting('application_name') = '{SIGN}' || _own AND current_setting('tcp_user_timeout') <> _timeout THEN
        PERFORM set_config('tcp_user_timeout', _timeout, false);
    END IF;
    COMMIT;
END $$;
"""

# Check the procedure's source too: after the schema was renamed, it still refers to the old name.
_EXISTS: Final = f"""{has_table(TABLE)} AND EXISTS (
    SELECT FROM pg_proc WHERE pronamespace = to_regnamespace('{{schema}}') AND proname = 'quorate_tunnel_exchange'
        AND strpos(prosrc, '{{schema}}.quorate_tunnel') > 0
)"""

CREATE: Final = exclusively(
    f"""IF NOT {has_table(TABLE)} THEN {_TABLE}{copy_rights_sql("quorate_kv_rows", TABLE)} END IF;
    {owned_like(TABLE, without_public_rights(_PROCEDURE, [TABLE]))}""",
    unless=_EXISTS,
)
INSPECT: Final = f"""
SELECT quote_ident(current_user), {_EXISTS}, has_schema_privilege(to_regnamespace('{{schema}}'), 'CREATE'), (
    SELECT bool_and(has_table_privilege(to_regclass('{{schema}}.quorate_tunnel'), privilege))
    FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) privilege
)"""
"""Returns the role, whether the table exists, whether the role may create it, and whether it may use it."""
EXCHANGE: Final = "CALL {schema}.quorate_tunnel_exchange($1, $2, $3, $4, $5, NULL)"
FIND_ROW: Final = "SELECT max(txid) FROM {schema}.quorate_tunnel WHERE receiver = $1"
SWEEP: Final = """
DELETE FROM {schema}.quorate_tunnel WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM {schema}.quorate_tunnel WHERE abs(extract(epoch FROM now() - sent_at)) > $1::float8
    FOR UPDATE SKIP LOCKED
))"""
"""Deletes rows older than $1 seconds, whose receivers are gone. ``abs()`` allows for a clock that was set back."""
