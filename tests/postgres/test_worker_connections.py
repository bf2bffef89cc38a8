"""With PostgreSQL alone, workers encrypt what leaves their machine, and obey the rights of a caller's role."""

import pytest

from app.support.event_loop import in_event_loop
from app.transport.test_encryption import ARGUMENT, mirror, port_of, redirect, wiretap
from postgres.ledger import PATIENCE, make_app
from quorate import AccessDenied, Unreachable, aio
from quorate.app.admin.connection import open_admin
from quorate.app.admin.requests import Keys

pytestmark = pytest.mark.usefixtures("patient_handshakes")


@pytest.mark.parametrize(
    ("listen", "encrypt", "is_encrypted"),
    [("0.0.0.0:0", None, True), ("127.0.0.1:0", None, False), ("0.0.0.0:0", False, False)],
)
@in_event_loop
async def test_worker_encrypts_beyond_loopback(postgres, listen, encrypt, is_encrypted):
    url, (app, _), (other, component) = postgres.store_url(), mirror(encrypt), mirror()
    async with (
        other.connect(url) as caller,  # before the certificate exists
        app.run(url, listen=listen, ttl=30) as worker,
        wiretap(port_of(worker)) as (port, seen),
    ):
        while not caller.watcher.table.workers:
            await caller.watcher.change(PATIENCE)
        await redirect(caller, port)
        assert await component.at("a", timeout=PATIENCE).show(ARGUMENT) == ARGUMENT
        assert len(seen) > 2 * len(ARGUMENT)
        assert (ARGUMENT in seen) is not is_encrypted


@in_event_loop
async def test_workers_with_and_without_encryption_call_each_other(postgres):
    url, (first, _), (second, _) = postgres.store_url(), make_app(), make_app()
    async with (
        aio.connect(url) as client,
        first.run(url, name="local", ttl=30) as local,
        second.run(url, name="open", listen="0.0.0.0:0", ttl=30) as open,
    ):
        while "open" not in local.watcher.table.workers:
            await local.watcher.change(PATIENCE)
        assert [one.membership.worker.encrypted for one in (local, open)] == [False, True]
        assert await local.caller.ping("open", PATIENCE)
        assert await open.caller.ping("local", PATIENCE)
        async with open_admin(client, "ledger") as admin:
            for worker in admin.table.workers.values():
                assert await admin.ask(worker, Keys("Account", b"", 1), list[bytes], PATIENCE) == []


@in_event_loop
async def test_role_changes_state_only_once_it_may_write(postgres):
    url, (app, account), (other, far_account) = postgres.store_url("guarded"), make_app(), make_app()
    async with app.run(url, ttl=30):
        await account("anna").deposit(100)
        postgres.sql(
            f"CREATE ROLE auditor LOGIN PASSWORD '{postgres.password}'; GRANT USAGE ON SCHEMA guarded TO auditor;"
            "GRANT SELECT ON ALL TABLES IN SCHEMA guarded TO auditor"
        )
        async with other.connect(url.replace("//postgres:", "//auditor:")):
            assert await far_account("anna").balance() == 100
            with pytest.raises(AccessDenied, match="may only read"):
                await far_account("anna").deposit(1)
            postgres.sql("GRANT INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA guarded TO auditor")
            while True:
                try:
                    assert await far_account("anna").deposit(1) == 101
                    break
                except AccessDenied:  # each refusal makes the process try its proof again
                    pass


@pytest.mark.slow
@in_event_loop
async def test_caller_with_read_only_transactions_reads(postgres):
    url, (app, account), (other, far_account) = postgres.store_url(), make_app(), make_app()
    async with app.run(url, ttl=30), other.connect(f"{url}&default_transaction_read_only=on"):
        await account("anna").deposit(100)
        assert await far_account("anna").balance() == 100
        with pytest.raises(Unreachable, match="right to write"):
            await far_account("anna", timeout=0.5).deposit(1)
