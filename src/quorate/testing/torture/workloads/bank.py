"""Bank: transfers between 1,000 accounts, each a debit and a message that credits the other account."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, ClassVar, Final

from quorate.testing.torture.journal import OPENING, Line
from quorate.testing.torture.record import RecordedOperation
from quorate.testing.torture.workloads.base import Problem, Settings, User
from quorate.testing.torture.workloads.calls import AppWorkload

__all__ = ["Bank", "PipelinedBank"]

ACCOUNTS: Final = 1000
HOT_ACCOUNTS: Final = 4
"""These take part in most transfers, so that calls queue up and commits are merged."""
READERS: Final = 16


class Bank(AppWorkload):
    """Bursts of transfers from one account to another, with a read among them."""

    name = "bank"
    claim = "money is conserved: each transfer arrives once and in order, and no reply shows state that is then lost"
    users = 4
    pause = 0.2
    component: ClassVar = "Account"

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        self._ids = itertools.count(1)
        self._used: set[str] = set()

    async def make_calls(self, user: User) -> None:
        """See :class:`AppWorkload`."""
        sender, receiver = (str(user.random.randrange(user.random.choice((HOT_ACCOUNTS, ACCOUNTS)))) for _ in range(2))
        self._used |= {sender, receiver}
        await asyncio.gather(
            *(self._transfer(user, sender, receiver) for _ in range(user.random.choice((1, 2, 6)))),
            self.attempt(user, sender, "read", None, self.at(self.component, sender, user).look()),
        )

    async def _transfer(self, user: User, sender: str, receiver: str) -> None:
        """Make a transfer. Some are made twice under one idempotency key."""
        id, is_repeated = str(next(self._ids)), user.random.random() < 0.2
        order = (id, receiver, user.random.randint(1, 40))
        for _ in range(1 + is_repeated):
            account = self.at(self.component, sender, user, idempotency_key=id if is_repeated else None)
            await self.attempt(user, sender, "transfer", order, account.transfer(*order))

    async def read_back(self, user: User) -> None:
        """Read all journals when no money is under way any more."""
        await self.read_final(user, "all", "audit", self._audit, lambda audit: not any(_check_books(audit)))

    async def _audit(self) -> list[Any]:
        accounts = iter(self._used)

        async def read() -> list[Any]:
            return [(account, *await self.at(self.component, account).statement()) for account in accounts]

        return [row for rows in await asyncio.gather(*(read() for _ in range(READERS))) for row in rows]

    @classmethod
    def check(cls, history: Sequence[RecordedOperation]) -> list[Problem]:
        """Compare the journals with each other, and with every reply."""
        audits = [operation.result for operation in history if operation.kind == "audit" and operation.outcome == "ok"]
        if not audits:
            return [Problem("durability", "the accounts could not be read back")]
        return [*_check_books(audits[-1]), *_check_replies(history, _journals(audits[-1]))]


class PipelinedBank(Bank):
    """The same with accounts that merge their commits."""

    name = "pipelined_bank"
    component: ClassVar = "PipelinedAccount"


def _journals(audit: Iterable[Any]) -> dict[str, list[Line]]:
    return {account: [OPENING, *(Line(*line) for line in journal)] for account, _, journal in audit}


def _check_books(audit: Sequence[Any]) -> Iterator[Problem]:
    journals = _journals(audit)
    surplus = sum(Line(*last).balance - OPENING.balance for _, last, _ in audit)
    if surplus:
        yield Problem("constant sum", f"the sum of all accounts has changed by {surplus} cents")
    sent, received = defaultdict(list), defaultdict(list)
    for account, last, _ in audit:
        if journals[account][-1] != last:
            yield Problem("one commit", f"account {account} is at {last}, and its journal at {journals[account][-1]}")
        for before, line in itertools.pairwise(journals[account]):
            if (line.number, line.balance) != (before.number + 1, before.balance + line.cents):
                yield Problem("one commit", f"in account {account}, {line} does not follow from {before}")
            if line.cents < 0:
                sent[account, line.other].append((line.id, -line.cents))
            else:
                received[line.other, account].append((line.id, line.cents))
    for pair in sorted({*sent, *received}):
        for debit, credit in itertools.zip_longest(sent[pair], received[pair]):
            if debit != credit:
                yield Problem("once and in order", f"account {pair[0]} sent {debit} where {pair[1]} received {credit}")
                break


def _check_replies(history: Iterable[RecordedOperation], journals: dict[str, list[Line]]) -> Iterator[Problem]:
    possible, declined = set(), set()
    for operation in history:
        if operation.kind == "transfer" and operation.outcome != "fail":
            possible.add(operation.argument[0])
        if operation.kind != "audit" and operation.outcome == "ok":
            line = Line(*operation.result)
            if journals[operation.key][line.number : line.number + 1] != [line]:
                yield Problem("durability", f"a reply showed a line that is not in the journal: {operation}")
            if operation.kind == "transfer" and line.id != operation.argument[0]:
                declined.add(operation.argument[0])
    debits = Counter(line.id for journal in journals.values() for line in journal if line.cents < 0)
    for id, count in debits.items():
        if count > 1:
            yield Problem("exactly once", f"transfer {id} was debited {count} times")
        if id in declined or id not in possible:
            yield Problem("true errors", f"transfer {id} was debited, although its caller was told otherwise")
