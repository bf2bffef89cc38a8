"""Two versions of an app, of which the second has a new signal.

Labels decide which worker has the children, and which has the senders.
"""

from types import SimpleNamespace

import quorate.app as q


def build(has_signal: bool) -> SimpleNamespace:
    app = q.App("family")

    @app.workflow(slots=1, where=["children"])
    class Child(q.Workflow[None, str]):
        done = q.Signal(str)
        if has_signal:
            hint = q.Signal(str)

        async def run(self, _: None) -> str:
            done = await self.done.wait()
            return await self.hint.wait() if done == "hint" else done

    @app.workflow(slots=1, where=["senders"])
    class Parent(q.Workflow[str, None]):
        async def run(self, way: str) -> None:
            child = Child.at(self.id)
            if way == "compensation":
                self.on_failure(child.signal, Child.hint, way)
                await self.fail()
            await child.signal(Child.hint, way)

        @q.step(retry=q.Retry(attempts=1))
        async def fail(self) -> None:
            raise OSError

    @app.sharded(slots=1, where=["senders"])
    class Sender(q.Component[str]):
        @q.call
        async def send_hint(self, child: str) -> None:
            await self.send(Child.at(child).signal, Child.hint, "message")

        @q.call
        async def send_done(self, child: str) -> None:
            await self.send(Child.at(child).signal, Child.done, "message")

    return SimpleNamespace(app=app, Child=Child, Parent=Parent, Sender=Sender)
