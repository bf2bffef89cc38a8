"""The coordination service changes many keys with one statement, and with the same results as for a few keys."""

import pytest

from postgres.ledger import PATIENCE
from postgres.setups import connect, role_of
from quorate.api import op
from quorate.store.views import EventKind


def count_inserts_into_history(postgres, schema):
    """Return a function for the number of such statements from now on."""
    postgres.sql(
        f"SET ROLE {schema}",
        f"CREATE SEQUENCE {schema}.inserts",
        f"CREATE FUNCTION {schema}.count() RETURNS trigger LANGUAGE plpgsql AS "
        f"$$ BEGIN PERFORM nextval('{schema}.inserts'); RETURN NULL; END $$",
        f"CREATE TRIGGER count AFTER INSERT ON {schema}.quorate_kv_history EXECUTE FUNCTION {schema}.count()",
    )
    return lambda: int(postgres.sql(f"SELECT last_value FROM {schema}.inserts"))


def test_claims_and_the_end_of_their_session_take_one_insert_each(postgres):
    url, keys = postgres.limited_url(), [b"k/%03d" % number for number in range(128)]
    with connect(url) as client:
        with client.session(ttl=60) as session:
            inserts = count_inserts_into_history(postgres, role_of(url))
            claims = client.transaction().when(*map(op.missing, keys))
            revision = claims.then(*(op.put(key, b"me", owned=True) for key in keys)).commit(session=session).revision
        with client.watch("k/", prefix=True, revision=revision) as watch:
            events = [watch.next(PATIENCE) for _ in keys]
        assert inserts() == 2
    assert sorted(event.key for event in events) == keys
    assert {(event.kind, event.value, event.session) for event in events} == {(EventKind.DELETE, b"me", session.id)}


@pytest.mark.parametrize("count", [1, 20], ids=["few", "many"])
def test_transaction_inserts_updates_and_deletes(postgres, count):
    new, changed, gone = ([b"k/%s%02d" % (name, number) for number in range(count)] for name in (b"n", b"c", b"g"))
    with connect(postgres.limited_url()) as client, client.session(ttl=60) as session:
        first = client.transaction().then(*(op.put(key, b"old") for key in changed + gone)).commit().revision
        writes = [*(op.put(key, key, owned=True) for key in new + changed), *map(op.delete, gone)]
        committed = client.transaction().then(*writes, *map(op.get, changed + new)).commit(session=session)
        expected = [(key, first, 2) for key in changed] + [(key, committed.revision, 1) for key in new]
        for rows in (committed.results[len(writes) :], client.range(prefix="k/")):
            assert [(row.value, row.create_revision, row.version) for row in rows] == expected
            assert {(row.mod_revision, row.session) for row in rows} == {(committed.revision, session.id)}
        with client.watch("k/", prefix=True, revision=first) as watch:
            events = [watch.next(PATIENCE) for _ in writes]
    deletions, puts = [(EventKind.DELETE, b"old")] * count, [(EventKind.PUT, key) for key in new + changed]
    assert [(event.kind, event.value) for event in events] == deletions + puts


def test_watch_gets_past_pages_of_other_keys(postgres):
    with connect(postgres.limited_url()) as client:
        start = client.put("k", b"")
        for _ in range(4):
            client.put("other", bytes(600_000))
        revision = client.put("k", b"")
        with client.watch("k", revision=start) as watch:
            assert watch.next(PATIENCE).revision == revision
