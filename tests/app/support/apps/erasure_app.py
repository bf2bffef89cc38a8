"""The app of the tests of erasing, expiry and receipts."""

import contextlib

import quorate.app as q


def declare(**options):
    """Return a new app, its component, and a list of what its hooks have seen."""
    app, events = q.App("customers"), []

    retry = {"retry": q.Retry(attempts=2, pause=3600, pause_max=3600)} if hasattr(q, "Retry") else {}

    @app.sharded(slots=4, **options)
    class Customer(q.Component[str]):
        async def on_activate(self) -> None:
            self.address = await self.state.get(str, default="")

        async def on_deactivate(self, reason: str, deadline: float) -> None:
            events.append(f"{self.key} {reason}")
            if self.key.startswith("saver"):
                with contextlib.suppress(Exception):
                    await self.state.put(self.address)

        async def on_reminder(self, name: str) -> None:
            events.append(f"{self.key} reminded of {name}")
            if name == "leave":
                await self.state.erase()

        @q.call(idempotent=True)
        async def move(self, address: str) -> str:
            await self.state.put(address)
            self.address = address
            return address

        @q.call
        async def move_once(self, address: str) -> None:
            await self.state.put(address)

        @q.call(idempotent=True)
        async def note(self, names: str) -> None:
            for name in names.split():
                await self.state.map(name.partition(":")[0], str).put(name, f"note {name}")

        @q.call(idempotent=True)
        async def clear(self, map: str) -> None:
            await self.state.map(map, str).clear()

        @q.call(idempotent=True)
        async def wake(self, seconds: float, names: str) -> None:
            for name in names.split():
                await self.remind(name, after=seconds)

        @q.call(idempotent=True)
        async def pay(self, to: str, id: str) -> None:
            await self.send(Customer.at(to).receive, id)

        @q.call(idempotent=True, **retry)
        async def receive(self, id: str) -> None:
            if id.startswith("bad"):
                raise ValueError("bad payment")
            await self.state.map("payments", int).put(id, await self.state.map("payments", int).get(id, default=0) + 1)
            events.append(f"{self.key} received {id}")

        @q.call(idempotent=True)
        async def remove(self, fail: bool = False) -> None:
            await self.state.erase()
            if fail:
                raise ValueError("changed my mind")

        @q.call(idempotent=True)
        async def restart(self) -> list[str]:
            await self.state.map("notes", str).put("notes:before", "old")
            await self.remind("before", after=10)
            await self.send(Customer.at("ben").receive, "before")
            await self.state.erase()
            seen = [await self.state.get(str, default="nothing"), *await self.notes()]
            await self.state.put("new")
            await self.state.map("notes", str).put("notes:after", "new")
            await self.remind("after", after=10)
            await self.send(Customer.at("ben").receive, "after")
            return seen + await self.notes()

        @q.call
        def remove_in_thread(self) -> None:
            q.wait(self.state.erase())

        @q.read
        async def look(self) -> str:
            return self.address

        @q.read
        async def notes(self, map: str = "notes") -> list[str]:
            return [name async for name, _ in self.state.map(map, str).items()]

        @q.read
        async def payments(self) -> dict[str, int]:
            return {id: count async for id, count in self.state.map("payments", int).items()}

    return app, Customer, events
