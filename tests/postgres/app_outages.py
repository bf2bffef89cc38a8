"""Random rows of an outbox and transactional steps, while the standby of their database pauses and takes over.

Each piece of work has a *token*. A transaction that sends a token to an account also inserts it into the table
``ledger``, whether it is that of a sender or of a step. So in the end, the accounts must hold exactly the tokens that
the surviving database has.
"""

import asyncio
import contextlib
import itertools
import random
from types import SimpleNamespace

import asyncpg

import quorate.app as q
from app.support.fault_rig import until
from postgres.ledger import PATIENCE
from postgres.standbys import patient_url, paused, promote_paused
from postgres.teams import open_team_on_pair
from quorate.errors import QuorateError

ACCOUNTS = ("anna", "ben", "cleo")
STEPS = 16
STEP_SECONDS = 0.04
"""How long a step may run before the next one begins beside it."""
LOST_CONNECTION = (OSError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError)


def create_bank():
    app = q.App("bank")
    database = app.database("db")

    @app.sharded(slots=4)
    class Account(q.Component[str]):
        by_size = q.Index(list[int], len)

        @q.call(idempotent=True)
        async def add(self, token: int) -> None:
            await self.state.put([*await self.tokens(), token])

        @q.read
        async def tokens(self) -> list[int]:
            return await self.state.get(list[int], default=[])

    async def transfer(connection, token):
        await connection.execute("INSERT INTO ledger VALUES ($1)", token)
        await database.send(connection, Account.at(ACCOUNTS[token % len(ACCOUNTS)]).add, token)

    @app.task(name="book", transaction=database, retry=q.Retry(attempts=None, pause=0.1, pause_max=0.5))
    async def book(connection, token: int) -> None:
        await transfer(connection, token)

    return SimpleNamespace(app=app, database=database, Account=Account, transfer=transfer, book=book)


class AppOutages:
    """Senders, callers and an observer of one app. Their work goes on from one outage to the next."""

    def __init__(self, pair, rng, bank, team):
        self.pair, self.rng, self.bank, self.team = pair, rng, bank, team
        self.tokens, self.tasks = itertools.count(1), []
        self.promised = set()
        """The tokens of the tasks that were started directly, each of which has to commit."""
        self.searched = {name: [] for name in ACCOUNTS}
        """The longest list of tokens that a search has returned for each account."""

    async def send(self):
        """Send tokens, or start the tasks that send them. The transaction may fail, or be lost in a failover."""
        with contextlib.suppress(*LOST_CONNECTION):
            async with self.team.transaction() as transaction:
                for token in itertools.islice(self.tokens, self.rng.choice([1, 1, 20])):
                    if token % 5:
                        await self.bank.transfer(transaction.connection, token)
                    else:
                        await transaction.execute("INSERT INTO orders VALUES (?)", token)
                        await transaction.send(self.bank.database, self.bank.book.start, token)

    async def execute(self):
        self.promised.add(token := next(self.tokens))
        task = self.bank.book.at(f"task-{token}", timeout=PATIENCE)
        await task.start(token)
        await task.result(timeout=2 * PATIENCE)

    async def search(self):
        with contextlib.suppress(QuorateError):
            async for name, tokens in self.bank.Account.by_size.find():
                shorter, self.searched[name] = sorted([self.searched[name], tokens], key=len)
                assert self.searched[name][: len(shorter)] == shorter, "a search has shown a commit that was lost"

    async def cancel(self):
        cause = self.rng.choice(["pg_cancel_backend", "pg_terminate_backend"])
        query = f"SELECT {cause}(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        await asyncio.to_thread(self.pair.primary.sql, query)

    async def start(self, work):
        self.tasks.append(task := asyncio.create_task(work()))
        await (task if work == self.cancel else asyncio.sleep(self.rng.random() * STEP_SECONDS))

    async def play(self, ending):
        work = [self.send, self.execute, self.search]
        for step in self.rng.choices(work, [3, 2, 1], k=STEPS // 2):
            await self.start(step)
        with paused(self.pair.standby):
            steps = self.rng.choices([*work, self.cancel], [2, 1, 1, 4], k=STEPS)
            for step in [*steps, self.cancel, self.search, self.cancel]:
                await self.start(step)
            if ending == "crash":
                await asyncio.to_thread(self.pair.primary.kill)
                await asyncio.to_thread(self.pair.primary.restart)
                await self.start(self.search)
            elif ending == "promotion":
                await promote_paused(self.pair)
        await asyncio.gather(*self.tasks)
        await self.check()

    async def read_table(self, table):
        rows = await asyncio.to_thread(self.pair.primary.sql, f"TABLE {self.team.schema}.{table}")
        return rows.split()

    async def read_tokens(self, table):
        return sorted(map(int, await self.read_table(table)))

    async def check(self):
        async def has_booked_all():
            return booked.issubset(await self.read_tokens("ledger"))

        booked = self.promised.union(await self.read_tokens("orders"))
        assert self.promised.issubset(await self.read_tokens("ledger")), "a step has returned, but its SQL is lost"
        await until(has_booked_all)
        # A receiver gets its rows in order. So once it has a last token, it has all earlier ones, and any duplicates.
        last_tokens = list(itertools.islice(self.tokens, len(ACCOUNTS)))
        await until(lambda: self.read_table("quorate_outbox"), [])
        async with self.team.transaction() as transaction:
            for token in last_tokens:
                await self.bank.transfer(transaction.connection, token)
        await until(lambda: self.count_delivered(last_tokens), len(last_tokens))
        ledger, accounts = await self.read_tokens("ledger"), await self.read_accounts()
        assert len(ledger) == len(set(ledger)), "a step has committed twice"
        assert sorted(itertools.chain(*accounts.values())) == ledger, "a row has not taken effect exactly once"
        for name, tokens in self.searched.items():
            assert accounts[name][: len(tokens)] == tokens, "a search has shown a commit that was lost"

    async def read_accounts(self):
        return {name: await self.bank.Account.at(name, timeout=PATIENCE).tokens() for name in ACCOUNTS}

    async def count_delivered(self, tokens):
        return len(set(tokens).intersection(itertools.chain(*(await self.read_accounts()).values())))


async def play_app_outages(pair, cluster_url, seed, endings):
    """With an odd seed, two workers keep the app's state in the same database. Otherwise it is in the cluster."""
    banks, store = [create_bank() for _ in range(1 + seed % 2)], patient_url(pair) if seed % 2 else "cluster"
    async with open_team_on_pair("asyncpg", pair) as team, contextlib.AsyncExitStack() as stack:
        for table in ("ledger", "orders"):
            await team.execute(f"CREATE TABLE {table} (token integer)")
        for bank in banks:
            await stack.enter_async_context(
                bank.app.run(cluster_url, store=store, provide={"db": team.pool}, ttl=PATIENCE)
            )
        outages = AppOutages(pair, random.Random(seed), banks[0], team)
        for ending in endings:
            await outages.play(ending)
