"""A small app with all that an operator can act on, and its console."""

import contextlib
from collections import Counter
from types import SimpleNamespace

import quorate.app as q
from cli.running import PATIENCE, until
from console.test_pages import visit
from quorate.app.sync import SyncRunning


@contextlib.contextmanager
def open_desk(url):
    """A run of Order ends when it gets the signal "close". The job "report" runs until ``is_report_held`` is false."""
    app, desk = q.App("desk"), SimpleNamespace(url=url, effects=Counter(), is_report_held=False)
    mail = app.queue("mail")

    @app.workflow(slots=2)
    class Order(q.Workflow[str, str]):
        paid = q.Signal(int)
        close = q.Signal(bool)

        async def run(self, text: str) -> str:
            await self.close.wait(timeout=3600)
            return text

    @app.task(queue=mail)
    async def letter(to: str) -> None: ...

    @app.sharded(slots=2)
    class Note(q.Component[str]):
        @q.call
        async def write(self, text: str) -> None:
            await self.state.put(text)
            await self.state.map("pages", str).put(self.key, text)

    @app.cron("0 3 1 1 *")
    def report() -> None:
        desk.effects["report"] += 1
        until(lambda: not desk.is_report_held)

    def start(id, text="tea"):
        desk.call(Order.at(id, timeout=PATIENCE).start(text))
        until(lambda: desk.status(id).waits)

    def complete(id):
        desk.call(Order.at(id, timeout=PATIENCE).signal(Order.close, True))
        until(lambda: desk.status(id).status == "completed")

    with SyncRunning(lambda: app.run(url, name="w1")) as running, visit(url) as http:
        desk.app, desk.mail, desk.letter, desk.Note, desk.call, desk.http = app, mail, letter, Note, running.call, http
        desk.start, desk.complete, desk.stop_worker = start, complete, running.close
        desk.status = lambda id: running.call(Order.at(id, timeout=PATIENCE).status())
        until(lambda: http.get("/runs").status_code == 200)
        yield desk
