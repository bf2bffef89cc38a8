"""Keeps public roles, which anybody can use, from accessing Quorate's tables.

The tables hold the secret of an app, and may be in a schema whose default privileges serve a public API, as ``public``
does on Supabase. Roles that an administrator has chosen keep their rights, because they may be those of other workers.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from quorate.errors import ConfigError

if TYPE_CHECKING:
    from quorate.postgres.database import Database

__all__ = ["check_readers", "copy_rights_sql", "owned_like", "without_public_rights"]

# `grantee` is a column of aclexplode(), where 0 stands for PUBLIC.
_GRANTEE: Final = "CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END"
_PUBLIC_ROLES: Final = ("PUBLIC", "anon", "authenticated")
_IS_PUBLIC: Final = f"{_GRANTEE} IN {_PUBLIC_ROLES}"

# Existing tables and replaced routines keep their rights, because running workers may depend on them. PostgreSQL lets
# PUBLIC execute a new routine. That stays, because the routines need their caller's rights on the tables, and so those
# rights suffice for a further role. In case the default privileges differ, the tables' roles get that right too.
_WITHOUT_PUBLIC_RIGHTS: Final = f"""
DECLARE
    _former oid[] := ARRAY(SELECT oid FROM pg_proc WHERE pronamespace = to_regnamespace('{{schema}}'));
    _former_tables oid[] := ARRAY(SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace('{{schema}}'));
    _change text;
BEGIN
    {{statements}}
    FOR _change IN
        WITH tables AS (
            SELECT * FROM pg_class WHERE relnamespace = to_regnamespace('{{schema}}') AND relname IN ({{names}})
        ), routines AS (
            SELECT * FROM pg_proc WHERE pronamespace = to_regnamespace('{{schema}}') AND oid <> ALL (_former)
                AND starts_with(proname, 'quorate_')
        ), objects (name, owner, rights) AS (
            SELECT 'TABLE ' || oid::regclass, relowner, relacl FROM tables WHERE oid <> ALL (_former_tables)
            UNION ALL SELECT 'SEQUENCE ' || s.oid::regclass, s.relowner, s.relacl FROM tables t
            JOIN pg_depend d ON (d.refclassid, d.refobjid, d.classid) = ('pg_class'::regclass, t.oid, d.refclassid)
            JOIN pg_class s ON s.oid = d.objid AND s.relkind = 'S' AND s.oid <> ALL (_former_tables)
        )
        SELECT format('REVOKE ALL ON %s FROM %s', name, {_GRANTEE}) FROM objects, aclexplode(rights)
        WHERE grantee <> owner AND {_IS_PUBLIC}
        UNION SELECT format('GRANT EXECUTE ON ROUTINE %s TO %s', r.oid::regprocedure, {_GRANTEE})
        FROM routines r, tables, aclexplode(relacl) WHERE grantee <> proowner AND NOT {_IS_PUBLIC}
    LOOP
        EXECUTE _change;
    END LOOP;
END;
"""

# Gives the new {table} the owner and the rights of the existing table {model}. It first revokes what the creator's
# default privileges have granted. If the creator may not transfer the ownership, it remains the owner.
_COPY_RIGHTS: Final = f"""
DECLARE
    _model regclass := '{{schema}}.{{model}}';
    _table regclass := '{{schema}}.{{table}}';
    _owner regrole;
    _change text;
BEGIN
    BEGIN
        SELECT relowner::regrole INTO _owner FROM pg_class WHERE oid = _model;
        EXECUTE format('ALTER TABLE %s OWNER TO %s', _table, _owner);
    EXCEPTION WHEN insufficient_privilege THEN
        NULL;
    END;
    FOR _change IN
        SELECT format('REVOKE ALL ON %s FROM %s', _table, {_GRANTEE}) FROM pg_class, aclexplode(relacl)
        WHERE oid = _table AND grantee <> relowner
    LOOP
        EXECUTE _change;
    END LOOP;
    FOR _change IN
        SELECT format('GRANT %s ON %s TO %s', privilege_type, _table, {_GRANTEE})
            || CASE WHEN is_grantable OR grantee = relowner THEN ' WITH GRANT OPTION' ELSE '' END
        FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner))) WHERE oid = _model AND NOT {_IS_PUBLIC}
    LOOP
        EXECUTE _change;
    END LOOP;
END;
"""

# The creator has to inherit the rights of the new owner, or else it would lock itself out. Sequences and indexes follow
# their table.
_OWNED_LIKE: Final = """
DECLARE
    _heir regrole := (SELECT relowner FROM pg_class WHERE oid = to_regclass('{schema}.{model}'));
    _old_routines oid[] := ARRAY(SELECT oid FROM pg_proc WHERE pronamespace = to_regnamespace('{schema}'));
    _old_tables oid[] := ARRAY(SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace('{schema}'));
    _object text;
BEGIN
    {statements}
    IF pg_has_role(_heir, 'USAGE') AND {condition} THEN
        BEGIN
            FOR _object IN
                SELECT 'ROUTINE ' || oid::regprocedure FROM pg_proc WHERE pronamespace = to_regnamespace('{schema}')
                    AND oid <> ALL (_old_routines) AND starts_with(proname, 'quorate_')
                UNION ALL
                SELECT 'TABLE ' || oid::regclass FROM pg_class WHERE relnamespace = to_regnamespace('{schema}')
                    AND oid <> ALL (_old_tables) AND starts_with(relname, 'quorate_') AND relkind = 'r'
            LOOP
                EXECUTE format('ALTER %s OWNER TO %s', _object, _heir);
            END LOOP;
        EXCEPTION WHEN insufficient_privilege THEN
            NULL;
        END;
    END IF;
END;
"""

# Lists the roles that can read the tables, except their owner and this worker's role. A worker that does not own the
# tables may get its rights through a group, so its groups are then left out too.
_OTHER_READERS: Final = f"""
SELECT DISTINCT relname::text, {_GRANTEE} FROM pg_class c, LATERAL (
    SELECT relacl UNION ALL SELECT attacl FROM pg_attribute WHERE attrelid = c.oid
) acl (rights), aclexplode(rights)
WHERE relnamespace = to_regnamespace('public') AND relname = ANY ($1::text[]) AND privilege_type = 'SELECT'
    AND grantee <> relowner AND grantee <> to_regrole(quote_ident(current_user))
    AND CASE WHEN {_IS_PUBLIC} THEN true ELSE pg_has_role(relowner, 'USAGE') OR NOT pg_has_role(grantee, 'USAGE') END
"""

_log = logging.getLogger("quorate.postgres")


def without_public_rights(statements: str, tables: Sequence[str]) -> str:
    """Return a block of PL/pgSQL that runs ``statements``, which create or upgrade ``tables`` in ``{schema}``.

    PUBLIC, ``anon`` and ``authenticated`` get no rights on the new ones, or on their sequences. The block is for the
    body of :func:`~quorate.postgres.sql.exclusively`.
    """
    names = ", ".join(f"'{table}'" for table in tables)
    return _WITHOUT_PUBLIC_RIGHTS.replace("{names}", names).replace("{statements}", statements)


def copy_rights_sql(model: str, table: str) -> str:
    """Return a block of PL/pgSQL that gives a new table the owner and the rights of ``model``, except public ones."""
    return _COPY_RIGHTS.replace("{model}", model).replace("{table}", table)


def owned_like(model: str, statements: str, *, only_members: bool = False) -> str:
    """Return a block of PL/pgSQL that runs ``statements``, and gives what they create the owner of the table ``model``.

    The creator may be a temporary member of that role, whose own objects are dropped with it. Nothing changes if
    ``model`` does not exist, or if the creator is not a member. A superuser counts as one, unless ``only_members``.
    """
    condition = "current_setting('is_superuser') = 'off'" if only_members else "true"
    return _OWNED_LIKE.replace("{model}", model).replace("{condition}", condition).replace("{statements}", statements)


async def check_readers(database: Database, tables: Sequence[str]) -> None:
    """If the schema is ``public``, raise ConfigError if anybody can read one of these tables, and log other readers.

    Other schemas are not checked, because their rights were granted with Quorate in mind.
    """
    if database.url.schema != "public" or not (rows := await database.fetch(_OTHER_READERS, list(tables))):
        return
    public_rows = [row for row in rows if row[1] in _PUBLIC_ROLES]
    roles = ", ".join(sorted({role for _, role in public_rows or rows}))
    names = ", ".join(sorted({f"public.{table}" for table, _ in public_rows or rows}))
    subject = f"Quorate's tables in {database.url.shown}, which may hold the state and the secret of an app"
    remedy = f"have the owner of the tables run: REVOKE ALL ON {names} FROM {roles} CASCADE;"
    if public_rows:
        raise ConfigError(
            f"public roles can read {subject}: {roles}. Grant your workers' roles their rights, and {remedy}"
        )
    _log.warning("other roles can read %s: %s. Unless they belong to your workers, %s", subject, roles, remedy)
