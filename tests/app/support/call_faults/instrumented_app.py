"""The component and the store of a story's worker. Both pass a named point at every await."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import quorate.app as q
from app.support.call_faults.workload import ATOMIC
from app.support.fault_rig import PATIENCE
from quorate import ConnectionLost, NoQuorum, QuorateError

SLOTS = 2
ENTRIES_MAX = 12
SCHEDULED = ENTRIES_MAX + 1
"""How many reminders the action ``schedule`` sets: more than fit into one commit."""
RAISED = {"raise": ValueError, "exit": SystemExit, "stray cancel": asyncio.CancelledError}


def declare(story, worker=None):
    """Return a new app and its component, as one process would declare them."""
    app, plot, referee = q.App(story.name), story.plot, story.referee

    async def point(name):
        fault = await story.pass_point(worker, name)
        if fault in RAISED:
            raise RAISED[fault](f"injected at {name}")

    @app.sharded(slots=SLOTS, **plot.options)
    class Ledger(q.Component[str]):
        async def on_activate(self) -> None:
            self.session = worker.session
            with referee.running(worker, self, "activation"):
                await point(f"activate {self.key}")
                self.log = await self.state.get(list[str], default=[])
                await self.hook("activated")

        async def on_deactivate(self, reason: str, deadline: float) -> None:
            with referee.running(worker, self, "deactivation"):
                await point(f"deactivate {self.key}")
                if hasattr(self, "log"):
                    await self.hook("deactivated")

        async def hook(self, token):
            if plot.hooks_write and not story.is_over:
                await self.append(token)
            await point(f"{token} {self.key}")

        async def append(self, token):
            log = [*self.log, token]
            await self.state.put(log)
            self.log = log

        async def compare(self):
            stored = await self.state.get(list[str], default=[])
            referee.expect(self.log == stored, f"attributes of {self.key} are {self.log}, and its state is {stored}")

        async def compare_items(self):
            items = [name async for name, _ in self.state.map("items", int).items()]
            is_right = items == plot.expected_items(self.log) or worker.is_cut_off(self.session)
            referee.expect(is_right, f"the map of {self.key} has {items} after {self.log}")

        async def perform(self, id):
            invocation = plot.invocations[id]
            with referee.running(worker, self, invocation.kind, id):
                await self.compare()
                before = self.log
                await point(f"start {id}")
                for step in invocation.steps:
                    await self.act(step)
                    if step.action == "call":
                        referee.shown.append((self.key, before, f"the nested call {step.token}"))
                    if step.action != "put":
                        await point(f"{step.action} {step.token}")
                    await self.append(step.token)
                    if invocation.kind not in ATOMIC:
                        referee.shown.append((self.key, self.log, f"the write {step.token}"))
                    await point(f"put {step.token}")
                if invocation.kind == "read" or id % 3 == 0:
                    await self.compare_items()
                return self.log

        async def act(self, step):
            child = step.child
            if step.action == "item":
                await self.state.map("items", int).put(step.token, 1)
            elif step.action == "clear":
                await self.state.map("items", int).clear()
            elif step.action == "erase":
                await self.state.erase()
            elif step.action == "schedule":
                for number in range(SCHEDULED):
                    await self.remind(f"{step.token}/{number}", after=3600)
            elif step.action == "remind":
                await self.remind(str(child.id), after=0)
            elif step.action == "send":
                await self.send(Ledger.at(child.key).idempotent, child.id)
            elif step.action == "call":
                log = await getattr(Ledger.at(child.key, timeout=PATIENCE), child.kind)(child.id)
                referee.answered(child, log)
            elif step.action == "every":

                async def tick():
                    if not story.is_over:
                        await self.perform(child.id)
                    timer.cancel()

                timer = self.every(0.002, tick)

        async def on_reminder(self, name: str) -> None:
            await self.perform(int(name))

        @q.call
        async def call(self, id: int) -> list[str]:
            return await self.perform(id)

        @q.call(idempotent=True)
        async def idempotent(self, id: int) -> list[str]:
            return await self.perform(id)

        @q.call(idempotent=True, timeout=story.timeout())
        async def limited(self, id: int) -> list[str]:
            return await self.perform(id)

        @q.cast(timeout=story.timeout())
        async def cast(self, id: int) -> None:
            await self.perform(id)

        @q.read
        async def read(self, id: int) -> list[str]:
            return await self.perform(id)

        @q.call
        def thread(self, id: int) -> list[str]:
            async def perform():
                try:
                    return await self.perform(id)
                except BaseException as error:  # belongs to the thread, not to this task
                    return error

            outcome = q.wait(perform())
            if isinstance(outcome, BaseException):
                raise outcome
            return outcome

        @q.stream
        async def stream(self, id: int) -> AsyncIterator[list[str]]:
            for number in range(3):
                await point(f"yield {id}.{number}")
                yield await self.state.get(list[str], default=[])

        @q.call
        async def audit(self) -> list[str]:
            with referee.running(worker, self, "call"):
                await self.compare()
                await self.compare_items()
                return self.log

    return app, Ledger


class FaultyStore:
    """A :class:`StateStore` that does everything that the protocol allows."""

    entries_max = ENTRIES_MAX

    def __init__(self, store, story, worker):
        self._store = store
        self._story = story
        self._worker = worker
        self.value_max = store.value_max

    async def _point(self, name, error=NoQuorum):
        fault = await self._story.pass_point(self._worker, f"store {name}")
        if fault == "raise" or (self._worker.has_crashed and fault != "crash"):
            raise error(f"injected at store {name}")
        return fault

    async def _read(self, name, address, *arguments):
        value = await getattr(self._store, name)(address, *arguments)
        await self._point(f"{name} {address.key.decode()}")
        return value

    async def take(self, slot_id, epoch):
        await self._point(f"take {slot_id[1]}")
        await self._store.take(slot_id, epoch)

    async def load(self, address):
        head = await self._read("load", address)
        # The worst moment for a commit that was given up: just after its key has been read again.
        for commit in self._story.late_commits.pop(address, ()):
            with contextlib.suppress(QuorateError):
                await self._store.commit(commit)
        return head

    async def get(self, address, *arguments):
        return await self._read("get", address, *arguments)

    async def scan(self, address, *arguments):
        return await self._read("scan", address, *arguments)

    async def entries(self, component, kind, of, *arguments):
        rows = await self._store.entries(component, kind, of, *arguments)
        await self._point(f"entries {of.key.decode()}")
        return rows

    async def due(self, slot_id, until):
        entries = [entry async for entry in self._store.due(slot_id, until)]
        await self._point(f"due {slot_id[1]}")
        for entry in entries:
            yield entry

    def commit(self, commit):
        return asyncio.shield(self._story.spawn(self._commit(commit)))  # a request that was sent cannot be recalled

    async def _commit(self, commit):
        key = commit.address.key.decode()
        self._story.referee.expect(len(commit.entries) <= ENTRIES_MAX, f"a commit has {len(commit.entries)} entries")
        fault = await self._point(f"commit {key}")
        if fault == "late":
            self._story.late_commits.setdefault(commit.address, []).append(commit)
        if fault in ("lose", "late"):
            raise ConnectionLost(f"injected at store commit {key}")
        version = await self._store.commit(commit)
        await self._point(f"acknowledge {key}", ConnectionLost)
        return version
