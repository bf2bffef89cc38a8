"""Tables in a schema whose default privileges serve a public API, as on Supabase."""

import asyncio
import contextlib
import itertools

import pytest

NUMBERS = itertools.count()
OPEN_RIGHTS = """
SELECT name FROM unnest(ARRAY['anon', 'authenticated', 'stranger']) role, LATERAL (
    SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace AND CASE relkind
        WHEN 'r' THEN has_table_privilege(role, oid, 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE, REFERENCES, TRIGGER')
        WHEN 'S' THEN has_sequence_privilege(role, oid, 'USAGE, SELECT, UPDATE') END
    UNION SELECT proname FROM pg_proc
    WHERE pronamespace = 'public'::regnamespace AND has_function_privilege(role, oid, 'EXECUTE')
) objects (name) GROUP BY name
"""


class Project:
    """A database that grants everything new in ``public`` to everybody. Its owner is a member of the API's roles."""

    def __init__(self, server):
        self.server, self.name = server, f"project_{next(NUMBERS)}"
        server.sql(f"CREATE DATABASE {self.name} OWNER team")
        self.sql(
            "GRANT CREATE ON SCHEMA public TO team",
            *(
                f"ALTER DEFAULT PRIVILEGES FOR ROLE team IN SCHEMA public GRANT ALL ON {kind} "
                "TO PUBLIC, anon, authenticated"
                for kind in ("TABLES", "SEQUENCES", "ROUTINES")
            ),
        )

    def url(self, role="team"):
        return f"postgresql://{role}:{self.server.password}@127.0.0.1:{self.server.port}/{self.name}?schema=public"

    def sql(self, *statements):
        return self.server.sql(rf"\connect {self.name}", *statements)

    def open_objects(self):
        return set(self.sql(OPEN_RIGHTS).split())


@pytest.fixture(scope="module")
def roles(postgres):
    login = f"LOGIN PASSWORD '{postgres.password}'"
    postgres.sql(
        'CREATE ROLE anon; CREATE ROLE authenticated; CREATE ROLE stranger; CREATE ROLE "Reports"; CREATE ROLE workers',
        f'CREATE ROLE team {login} IN ROLE anon, authenticated, "Reports"; CREATE ROLE second {login} IN ROLE workers',
    )


@pytest.fixture
def project(postgres, roles):
    return Project(postgres)


def test_only_the_new_objects_lose_their_default_rights(project):
    from quorate.postgres.database import Database
    from quorate.postgres.rights import privately
    from quorate.postgres.sql import exclusively
    from quorate.postgres.url import parse_url

    def create(name):
        return f"""CREATE TABLE {{schema}}.{name} (a serial, b integer GENERATED ALWAYS AS IDENTITY);
            CREATE FUNCTION {{schema}}.{name}_count() RETURNS integer LANGUAGE sql AS 'SELECT 1';"""

    async def main():
        with contextlib.closing(Database(parse_url(project.url()))) as database:
            await database.fetch(exclusively(create("quorate_old") + create("orders")))
            before = project.open_objects()
            replace = create("quorate_old").partition(";")[2]
            await database.fetch(exclusively(privately(create("quorate_new") + replace, ["quorate_new"])))
            await database.fetch("INSERT INTO {schema}.quorate_new VALUES ({schema}.quorate_new_count())")
            assert len(before) == 8
            assert project.open_objects() == before

    asyncio.run(main())
