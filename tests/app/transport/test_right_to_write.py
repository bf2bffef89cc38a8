"""A process that can only read the app's rows can only read through its workers."""

import asyncio
import contextlib

import msgspec
import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.transport.test_stamps import fill
from node.secret_files import quorate_secret
from quorate import AccessDenied, aio
from quorate.app.admin import requests
from quorate.app.admin.connection import open_admin
from quorate.app.core.records.wire import ADMIN, Call, Failure, HandOver, Publish
from quorate.app.placement.table import WRITERS
from quorate.app.state.store import Address
from quorate.app.transport.stamps import OtherCopy
from quorate.app.transport.tokens import IN_TABLE, Proof
from quorate.app.workflows.operations.control import RunControl
from quorate.errors import CallFailed, LimitExceeded

pytestmark = pytest.mark.usefixtures("patient_handshakes")


class Bank:
    def __init__(self):
        self.app = app = q.App("bank")
        self.limit = app.limit("tellers", concurrency=1)

        @app.sharded(slots=1)
        class Account(q.Component[str]):
            @q.call(idempotent=True)
            async def set(self, cents: int) -> None:
                await self.state.put(cents)

            @q.cast
            async def set_later(self, cents: int) -> None:
                await self.state.put(cents)

            @q.call
            async def close(self) -> None:
                await self.state.erase()

            @q.call
            async def audit(self) -> None:
                pass

            @q.read
            async def balance(self) -> int:
                return await self.state.get(int, default=0)

            @q.read
            async def balance_with_fee(self) -> None:
                await Account.at("fees").set(1)

        @app.workflow(slots=1)
        class Loan(q.Workflow[int, str]):
            signed = q.Signal(str)

            async def run(self, cents: int) -> str:
                return await self.signed.wait()

        @app.on("news")
        async def read_news(text: str) -> None:
            pass

        self.Account, self.Loan = Account, Loan


@contextlib.asynccontextmanager
async def secured_bank(folder):
    """Yield a running bank, its worker, and the URLs of a grant that reads and of one that writes."""
    quorate_secret("new", key := folder / "cluster")
    for right in ("read", "write"):
        quorate_secret("grant", right, "--secret", key, f"--{right}", ".quorate/app/bank/", "-o", folder / right)
    bank = Bank()
    async with (
        aio.Node("a", listen="127.0.0.1:0", durability="memory", secret=key) as node,
        bank.app.run(node, name="w", ttl=60) as worker,
    ):
        await bank.Account.at("anna").set(100)
        await bank.Loan.at("first").start(5)
        yield bank, worker, *(f"quorate://{node.address}?secret={folder / right}" for right in ("read", "write"))


@in_event_loop
async def test_grant_that_reads_changes_nothing(tmp_path):
    other = Bank()
    async with secured_bank(tmp_path) as (bank, _, reading, writing):
        async with other.app.connect(reading):
            anna = other.Account.at("anna")
            assert (await anna.balance(), (await other.Loan.at("first").status()).status) == (100, "running")
            for change in (
                anna.set(1), anna.set_later(1), anna.close(), other.app.broadcast("news", "sold"),
                other.Loan.at("second").start(1), other.Loan.at("first").cancel(),
            ):  # fmt: skip
                with pytest.raises(AccessDenied, match="may only read the app: grant 'read' does not allow"):
                    await change
            with pytest.raises(CallFailed, match="may only read"):
                await anna.balance_with_fee()
        assert [await bank.Account.at(name).balance() for name in ("anna", "fees")] == [100, 0]
        async with other.app.connect(writing):
            await other.Account.at("anna").set(7)
        assert await bank.Account.at("anna").balance() == 7


@in_event_loop
async def test_operator_proves_its_right_at_its_first_change(tmp_path):
    async with secured_bank(tmp_path) as (bank, worker, reading, writing):
        for url in (reading, writing):
            async with aio.connect(url, timeout=30) as client, open_admin(client, "bank") as admin:
                runs = RunControl("bank", admin.caller(), admin.table, 30)
                assert (await runs.status("Loan", "first")).status == "running"
                assert [row.version for row in await worker.client.range(prefix=WRITERS)] == [1]
                with pytest.raises(AccessDenied) if url == reading else contextlib.nullcontext():
                    await runs._reference("Loan", "first").cancel()
        with pytest.raises(q.Canceled):
            await bank.Loan.at("first").result()


@in_event_loop
async def test_worker_does_not_rely_on_the_checks_of_its_caller(tmp_path):
    other = Bank()
    async with secured_bank(tmp_path) as (bank, worker, reading, _), other.app.connect(reading) as reader:
        peer, digest = await reader.caller._connect("w"), worker.membership.worker.digest
        for token in (digest.encode(), bytes.fromhex(digest), b""):  # all that a reader knows
            assert not any([await peer.show_proof(Proof(token, row)) for row in (IN_TABLE, 0)])
        erase = msgspec.msgpack.encode(requests.Erase(Address("Account", 0, b"anna")))
        for message in (
            Call(0, ADMIN, b"", 0, 0, 30.0, erase), Publish(0, "news", msgspec.Raw(b"\xa0")), HandOver(0, ()),
            Call(0, f"{bank.limit.definition.name}.grant_directly", b"", 0, 0, 30.0, b""),
        ):  # fmt: skip
            answer = await peer.ask(message, asyncio.get_running_loop().time() + 30)
            assert isinstance(answer, Failure)
            assert "write" in answer.message
        assert await bank.Account.at("anna").balance() == 100


@in_event_loop
async def test_caller_whose_row_was_taken_writes_another(monkeypatch):
    monkeypatch.setattr("quorate.app.placement.writers.random_bits", lambda count: 1)
    first, second = Bank(), Bank()
    async with aio.local() as client, first.app.connect(client) as one, second.app.connect(client) as two:
        for name in ("w1", "w2"):
            async with Bank().app.run(client, name=name, ttl=60):
                await first.Account.at("anna").set(1)
                await second.Account.at("anna").set(2)
        assert one.caller._peers.prover.row == two.caller._peers.prover.row == 1


@in_event_loop
async def test_caller_proves_its_right_in_a_store_whose_reserve_is_full():
    bank, other = Bank(), Bank()
    async with aio.local() as client, bank.app.run(client, ttl=60):
        await bank.Account.at("anna").set(1)
        await client.set_limits(store_bytes=1 << 20)
        for size in (100_000, 1000, 0):
            with pytest.raises(LimitExceeded):
                await fill(client, size)
        async with other.app.connect(client):
            await other.Account.at("anna").audit()


@in_event_loop
async def test_copy_does_not_reach_a_worker_that_has_no_room_for_its_stamp():
    bank, other = Bank(), Bank()
    async with aio.local() as production, aio.local() as copy, bank.app.run(production, name="w", ttl=60) as worker:
        await bank.Account.at("anna").set(100)
        for row in await production.range(prefix=".quorate/app/"):
            await copy.put(row.key, row.value)
        worker.membership.write_stamp = lambda stamp: asyncio.sleep(0)
        async with other.app.connect(copy) as caller, open_admin(copy, "bank") as admin:
            with pytest.raises(OtherCopy):
                await caller.caller._connect("w")
            with pytest.raises(OtherCopy):
                await admin.ask(admin.table.workers["w"], requests.Keys("Account", b"", 1), list[bytes], 30)
