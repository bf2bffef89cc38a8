"""A call that has had an effect never raises an error that says that nothing has happened."""

import importlib

import pytest

import quorate
from quorate import Indeterminate, LimitExceeded, NoQuorum, NotHappened, Rejected, SessionLost, op
from quorate.errors import having_done
from quorate.store import Store, commands


@pytest.fixture
def client():
    with quorate.local() as client:
        yield client


def answer_to_a_repetition(transaction):
    """Send a transaction twice with the same number, as a client does whose first answer was lost."""
    store = Store()
    store.apply(1, 1, commands.put("large", bytes(70_000)))
    session = store.apply(2, 1, commands.session_open(bytes(16), 10_000)).number
    command = commands.transaction([], [part.part(b"") for part in transaction._then], session=session, number=1)
    store.apply(3, 1, command)
    return transaction._committed(store.apply(4, 1, command), b"")


def test_results_that_were_not_kept_do_not_invite_a_retry(client):
    done = answer_to_a_repetition(client.transaction().then(op.increment("charged"), op.get("large")))
    assert (done.succeeded, done.revision) == (True, 3)
    with pytest.raises(Indeterminate, match="applied at revision 3"):
        _ = done.results
    with pytest.raises(Rejected, match="only read"):
        _ = answer_to_a_repetition(client.transaction().then(op.get("large"))).results


@pytest.mark.parametrize("reads", [[op.get("a"), op.get("b")], [op.range("a", "c")]], ids=["get", "range"])
def test_transaction_that_writes_and_reads_too_much_is_reported_as_applied(client, reads):
    client.put_many(dict.fromkeys("ab", bytes(600_000)))
    with pytest.raises(LimitExceeded, match="too long"):
        client.transaction().then(*reads).commit()
    done = client.transaction().then(op.increment("charged"), *reads).commit()
    assert done.revision == client.get("charged").mod_revision
    with pytest.raises(Indeterminate, match="applied"):
        _ = done.results


def test_put_many_raises_not_happened_only_if_it_wrote_nothing(client):
    def release_after_the_first(commands, timeout, session):
        first = yield from backend.write_many(commands[:1], timeout, session)
        yield from backend.write(force_release, timeout)
        return first + (yield from backend.write_many(commands[1:], timeout, session))

    backend, force_release = client._core.backend, commands.force_release("lock", "test")

    class Core(type(client._core)):
        def _send_many(self, encoded, session, timeout):
            return release_after_the_first(encoded, timeout, session)

    lock = client.lock("lock")
    assert lock.acquire(timeout=30)
    fence = ("lock", lock.token)
    with pytest.raises(Indeterminate, match="1 of 2 pairs") as caught:
        client._runner.run(Core(backend).put_many({"a": b"", "b": b""}, 30, fence, None))
    assert caught.value.outcomes[0] == client.get("a").mod_revision
    assert isinstance(caught.value.outcomes[1], Rejected)
    with pytest.raises(Rejected, match="0 of 2 pairs"):
        client.put_many({"a": b"", "b": b""}, if_fence=fence)


def test_no_error_is_both_not_happened_and_indeterminate():
    def subclasses(cls):
        return {cls}.union(*map(subclasses, cls.__subclasses__()))

    importlib.import_module("quorate.app.calling.caller")
    assert not subclasses(NotHappened) & subclasses(Indeterminate)


def test_later_step_changes_only_errors_that_deny_an_effect():
    with pytest.raises(Indeterminate, match="done, and then: no leader"), having_done("done"):
        raise NoQuorum("no leader")
    shared = SessionLost(outcome=NotHappened("nothing was sent"))
    with pytest.raises(SessionLost) as caught, having_done("done"):
        raise shared
    assert isinstance(caught.value.outcome, Indeterminate)
    assert isinstance(shared.outcome, NotHappened)
