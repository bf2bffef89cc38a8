"""The project's own app."""

import gc

from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.core import mail

import quorate.app as q
import quorate.app.django

from . import tasks
from .tasks import switch_language

app = q.App("shop")
shop = quorate.app.django.database(app)
seen_by_job = []


@app.workflow
class Checkout(q.Workflow[str, int]):
    async def run(self, name: str) -> int:
        await self.sleep(3600 if name == "slow" else 0)
        return await self.book(name)

    @q.step(transaction=shop, retry=q.Retry(attempts=1))
    def book(self, connection, name: str) -> int:
        Group.objects.create(name=name)
        tasks.store.enqueue(f"receipt for {name}")
        if name == "refused":
            raise ValueError(name)
        return Group.objects.filter(name=name).count()


@app.task(retry=q.Retry(attempts=1))
def in_task() -> int:
    return tasks.server_process.call()


@app.task(retry=q.Retry(attempts=2, pause=0))
async def in_async_task() -> int:
    return await sync_to_async(tasks.server_process.func)()


@app.task(process=True, retry=q.Retry(attempts=1))
def store_in_child(name: str) -> None:
    Group.objects.create(name=name)


@app.task(process=True, retry=q.Retry(attempts=1))
def look_around_in_child() -> tuple[list[str], bool]:
    """Return the names of the groups, and whether mail stays in memory."""
    tasks.store.enqueue("from the child")
    return [group.name for group in Group.objects.filter(name="from the test")], hasattr(mail, "outbox")


@app.task
def note_whether_collector_scans_the_program() -> None:
    is_scanned = any(one is seen_by_job for one in gc.get_objects())
    Group.objects.create(name="scanned" if is_scanned else "frozen")


@app.singleton
class Probe(q.Component[None]):
    @q.call
    def in_method(self) -> int:
        return tasks.server_process.call()


@app.every(10**9, retry=0)
def in_job() -> None:
    seen_by_job.append(tasks.server_process.call())


@app.task(process=True)
def switch_language_in_child() -> str:
    return switch_language()
