"""Tables in a schema whose default privileges serve a public API, as on Supabase."""

import asyncio
import contextlib
import itertools

import pytest

from postgres.ledger import deposit
from postgres.test_upgrade import create_old_tables
from quorate.errors import AccessDenied, ConfigError

NUMBERS = itertools.count()
OPEN_RIGHTS = """
SELECT name FROM unnest(ARRAY['anon', 'authenticated', 'stranger']) role, LATERAL (
    SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace AND CASE relkind
        WHEN 'r' THEN has_table_privilege(role, oid, 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE, REFERENCES, TRIGGER')
        WHEN 'S' THEN has_sequence_privilege(role, oid, 'USAGE, SELECT, UPDATE') END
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
    roles = ["anon", "authenticated", "stranger", '"Reports"', "workers"]
    roles += [f'team {login} IN ROLE anon, authenticated, "Reports"', f"second {login} IN ROLE workers"]
    postgres.sql(*(f"DO $$ BEGIN CREATE ROLE {role}; EXCEPTION WHEN duplicate_object THEN END $$" for role in roles))


@pytest.fixture
def project(postgres, roles):
    return Project(postgres)


def test_only_the_new_objects_lose_their_default_rights(project):
    from quorate.postgres.database import Database
    from quorate.postgres.rights import without_public_rights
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
            await database.fetch(
                exclusively(without_public_rights(create("quorate_new") + replace, ["quorate_new", "quorate_old"]))
            )
            await database.fetch("INSERT INTO {schema}.quorate_new VALUES ({schema}.quorate_new_count())")
            assert len(before) == 6
            assert project.open_objects() == before

    asyncio.run(main())


def warnings(caplog):
    messages = [message for message in caplog.messages if "other roles can read" in message]
    caplog.clear()
    return messages


def test_new_tables_give_open_roles_no_rights(project, caplog):
    assert deposit(project.url(), "cluster") == 1
    assert project.open_objects() == set()
    assert warnings(caplog) == []


def test_lists_of_tables_are_complete(project):
    from quorate.app.stores.postgres import schema as store
    from quorate.app.tunnel import table as tunnel
    from quorate.backends.postgres import schema as coordination

    deposit(project.url(), "cluster")
    tables = project.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'public'").split()
    assert sorted(tables) == sorted([*store.TABLES, *coordination.TABLES, tunnel.TABLE])


def test_role_with_default_rights_on_tables_may_call_the_routines(project, caplog):
    project.sql("ALTER DEFAULT PRIVILEGES FOR ROLE team GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO workers")
    assert deposit(project.url(), "cluster") == 1
    assert len(warnings(caplog)) == 1
    assert deposit(project.url("second"), "cluster") == 2
    assert warnings(caplog) == [], "a worker is not told to revoke its own rights"


def test_rights_on_the_tables_suffice_for_a_further_role(project):
    url = project.url().replace("=public", "=quorate")
    assert deposit(url, "cluster") == 1
    project.sql(
        "GRANT USAGE ON SCHEMA quorate TO second",
        "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA quorate TO second",
    )
    assert deposit(url.replace("//team:", "//second:"), "cluster") == 2


def test_routines_lend_no_rights_to_a_role_without_rights_on_the_tables(project):
    deposit(project.url(), "cluster")
    with pytest.raises(AccessDenied, match="permission denied for table"):
        deposit(project.url("second"), "cluster")
    definers = project.sql("SELECT proname FROM pg_proc WHERE prosecdef AND pronamespace = 'public'::regnamespace")
    assert definers.split() == ["quorate_kv_place"]
    project.sql(
        "SET ROLE anon",
        "DO $$ BEGIN PERFORM quorate_kv_place(); RAISE 'it has answered'; "
        "EXCEPTION WHEN insufficient_privilege THEN END $$",
    )


def test_role_is_told_about_routines_that_are_closed_to_it(project):
    deposit(project.url(), "cluster")
    project.sql("REVOKE ALL ON ALL ROUTINES IN SCHEMA public FROM PUBLIC")  # as in a schema of Quorate 0.5
    project.sql("GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO second")
    with pytest.raises(AccessDenied, match="run: GRANT EXECUTE") as caught:
        deposit(project.url("second"), "cluster")
    project.sql(str(caught.value).partition("run: ")[2].replace("the role", "second"))
    assert deposit(project.url("second"), "cluster") == 2


def test_upgrade_refuses_open_tables_and_opens_nothing_new(project, url):
    create_old_tables(project, project.url(), "team")
    project.sql("GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO second")
    before = project.open_objects()
    with pytest.raises(ConfigError, match="public roles can read") as refusal:
        deposit(url, project.url())
    assert project.open_objects() == before != set()
    project.sql("SET ROLE team", str(refusal.value).partition("run: ")[2])
    assert (deposit(url, project.url()), deposit(url, project.url("second"))) == (1, 2)


@pytest.mark.parametrize("use", ["both", "store", "coordination"])
def test_worker_names_readers_once_with_a_statement_that_stops_them(project, url, caplog, use):
    target, store = {
        "both": (project.url(), "cluster"),
        "store": (url, project.url()),
        "coordination": (project.url(), project.server.store_url()),
    }[use]
    deposit(target, store)
    table = "quorate_heads (head)" if use == "store" else "quorate_kv_rows (value)"
    project.sql(
        "CREATE TABLE orders ()",
        "GRANT SELECT ON ALL TABLES IN SCHEMA public TO anon, PUBLIC",
        'GRANT SELECT {1} ON {0} TO "Reports"'.format(*table.split()),
    )
    with pytest.raises(ConfigError, match=r"public roles can read .*: PUBLIC, anon\. ") as refusal:
        deposit(target, store)
    project.sql("SET ROLE team", str(refusal.value).partition("run: ")[2])
    deposit(target, store)
    [warning] = warnings(caplog)
    assert ': "Reports". ' in warning
    project.sql("SET ROLE team", warning.partition("run: ")[2])
    assert deposit(target, store) == 3
    assert warnings(caplog) == []
    assert project.open_objects() == {"orders"}
