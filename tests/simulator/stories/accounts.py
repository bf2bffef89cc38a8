"""The components that the simulator's test cases call. Each write appends one *effect* to a component's stored list.

An effect is a pair of unique texts. The *label* identifies the request, and the *token* identifies one execution of the
method for that request. So a request that takes effect twice shows up as two effects with the same label.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from datetime import timedelta

import quorate.app as q
from simulator.stories.library import Broken, Declined, with_options

Effects = list[tuple[str, str]]


def declare_accounts(
    witness, names, app, order_class, *, slots=2, pipeline=False, passivate=600, expire=None, max_active=100,
    has_others=False, keeps_order=True,
):  # fmt: skip
    """Declare the sharded component ``Account``, and return its class.

    With ``has_others``, also declare the singleton ``Bank`` and the daemon ``Branch``, and add them to ``names``, which
    holds the globals of the generated program.
    """

    class AccountMethods:
        """The methods of ``Account``, ``Bank`` and ``Branch``. The argument ``label`` identifies the request."""

        schema = 1

        async def on_activate(self):
            self.effects = await self.state.get(Effects, default=[])
            self.feed, self.running = q.Feed(limit=4, overflow="drop"), 0
            self.every(7, self.tick)

        async def on_deactivate(self, reason, deadline):
            self.feed.close()

        async def tick(self):
            await self.state.get(Effects, default=[])

        async def health(self):
            pass

        @contextlib.contextmanager
        def detect_overlap(self, label):
            """Report ``label`` to ``witness`` if another call of this instance is already inside this block."""
            if self.running:
                witness.overlapping_labels.append(label)
            self.running += 1
            try:
                yield
            finally:
                self.running -= 1

        async def store(self, label, seconds=0.0, plan=()):
            """Append the pair of ``label`` and a new token to the stored list, and return the token.

            ``plan`` lists how each execution with this ``label`` behaves, for example "fail" or "crash".

            ``self.effects`` changes before the write. If Quorate drops the write, it must also drop this instance.
            Otherwise the next call stores the dropped effect along with its own, and the checks notice that effect.
            """
            token, behavior = witness.token("c"), witness.next_behavior(plan, label)
            witness.world.on_cue("call", f"Account/{self.key}", witness.world.current)
            with self.detect_overlap(label):
                if seconds:
                    await asyncio.sleep(seconds)
                if behavior == "crash":
                    await witness.crash()
                if behavior == "decline":
                    witness.declined_at.setdefault(label, witness.world.now)
                    raise Declined(label)
                self.effects = [*self.effects, (label, token)]
                await self.state.put(self.effects)
                if behavior == "fail":
                    raise Broken(label)
            return token

        @q.call(
            idempotent=True, retry=q.Retry(attempts=3, pause=0.3, keep_order=keeps_order), timeout=20, retention=86_400
        )
        async def add(
            self, label: str, seconds: float = 0.0, plan: tuple[str, ...] = (), order: order_class | None = None,
            nests: bool = False,
        ) -> str:  # fmt: skip
            if nests:
                await Account.at("c").add(f"{label} nested")
            return await self.store(label, seconds, plan)

        @q.call
        async def add_plainly(self, label: str, seconds: float = 0.0) -> str:
            return await self.store(label, seconds)

        @q.cast(timeout=20)
        async def add_later(self, label: str, seconds: float = 0.0) -> None:
            await self.store(label, seconds)

        @q.read
        async def newest(self) -> str:
            return self.effects[-1][1] if self.effects else ""

        @q.stream
        async def follow(self) -> AsyncIterator[str]:
            async for _ in self.feed.subscribe(None):
                effects = await self.state.get(Effects, default=[])
                yield effects[-1][1] if effects else ""

        @q.call(idempotent=True)
        async def announce(self, label: str) -> str:
            self.feed.publish(label)
            return await self.store(label)

        @q.call(idempotent=True)
        async def nest(self, label: str, to: str) -> str:
            await Account.at(to).add(f"{label} nested")
            return await self.store(label)

        @q.call(idempotent=True)
        async def hold(self, label: str, seconds: float, group: str | None, timeout: float | None) -> str:
            async with witness.hold_permit(names.get("pool"), group, 1, timeout):
                return await self.store(label, seconds)

        @q.call(idempotent=True)
        async def start_task(self, label: str, task: str) -> str:
            await names[task].start(order_class(token=label))
            return await self.store(label)

        # Messages

        @q.call(idempotent=True)
        async def forward(self, label: str, to: str, count: int, plan: tuple[str, ...], nests: bool = False) -> str:
            for number in range(count):
                options = {"plan": plan, "nests": nests} if number == 0 else {}
                await self.send(Account.at(to).add, f"{label} message {number}", **options)
            return await self.store(label)

        @q.call(idempotent=True)
        async def send_to_run(self, label: str, how: str, workflow: str, id: str, value: str, options: dict) -> str:
            run, options = with_options(names[workflow], id, options)
            if how == "start":
                await self.send(run.start, order_class(token=value), **options)
            elif how == "signal":
                await self.send(run.signal, names[workflow].go, value)
            else:
                await self.send(run.cancel)
            return await self.store(label)

        # Reminders

        @q.call(idempotent=True)
        async def set_reminder(self, label: str, seconds: float, is_absolute: bool) -> str:
            witness.reminders.setdefault(label, q.now().timestamp() + seconds)
            witness.reminders[label] = min(witness.reminders[label], q.now().timestamp() + seconds)
            if is_absolute:
                await self.remind(label, at=q.now() + timedelta(seconds=seconds))
            else:
                await self.remind(label, after=seconds)
            return await self.store(label)

        @q.call(idempotent=True)
        async def forget_reminders(self, label: str) -> str:
            for name in list(witness.reminders):
                await self.forget(name)
            return await self.store(label)

        async def on_reminder(self, name):
            # Names look like "[k.13]". So about one reminder in ten fails at its first delivery.
            if witness.next_behavior(["fail"] if name.endswith("3]") else [], "reminder", name) == "fail":
                raise Broken(name)
            witness.delivered_reminders.append((name, witness.world.now, q.now().timestamp()))

        # Maps and erasure

        @q.call(idempotent=True)
        async def edit_map(self, label: str, how: str, name: str) -> str:
            notes = self.state.map("notes", int)
            if how == "put":
                await notes.put(name, await notes.get(name, default=0) + 1)
            else:
                await (notes.delete(name) if how == "delete" else notes.clear())
            return await self.store(label)

        @q.read
        async def list_map(self) -> list[tuple[str, int]]:
            notes = self.state.map("notes", int)
            names = [name async for name in notes.keys("", after=None, reverse=False, limit=50)]
            values = [value async for value in notes.values("", after=None, reverse=False, limit=50)]
            items = [item async for item in notes.items(prefix="", after=None, reverse=True, limit=50)]
            return items[::-1] if items[::-1] == list(zip(names, values, strict=True)) else [("they differ", 0)]

        @q.call(idempotent=True)
        async def close(self, label: str, erases: bool) -> str:
            witness.closed_effects += self.effects
            self.effects = []
            await (self.state.erase() if erases else self.state.delete())
            return ""

    @app.sharded(name="Account", slots=slots, pipeline=pipeline, passivate=passivate, expire=expire,
                 max_active=max_active)  # fmt: skip
    class Account(AccountMethods, q.Component[str]):
        by_size = q.Index(Effects, len, version=1)

    if has_others:
        names["Bank"] = app.singleton(name="Bank")(type("Bank", (AccountMethods, *_keyless_bases()), {}))
        names["Branch"] = app.daemon(per="worker", name="Branch")(
            type("Branch", (AccountMethods, *_keyless_bases()), {})
        )
    return Account


def _keyless_bases():
    """Return the base classes for a component that has no key."""

    class Keyless(q.Component[None]):
        pass

    return (Keyless,)
