"""Schedules. A type checker reports exactly the lines that are marked as wrong."""

from datetime import timedelta

import quorate.app as q

app = q.App("shop")
schedules = app.schedules()
DAILY = q.Cron("0 7 * * *", tz="Europe/Berlin", missed="all", group="acme")


@app.task
async def digest(tenant: str, *, days: int = 1) -> None: ...


@app.task(timeout=60)
def resize(width: int) -> str:
    return str(width)


@app.workflow
class Invoice(q.Workflow[int, str]):
    async def run(self, cents: int) -> str:
        return str(cents)


async def main() -> None:
    await schedules.set("a", DAILY, digest, "acme", days=7)
    await schedules.set("a", q.Every(timedelta(hours=1), overlap="queue"), resize, 800)
    await schedules.set("a", DAILY, Invoice, 1290)
    async for schedule in schedules.list(prefix="a"):
        print(schedule.name.upper(), schedule.when.overlap)
    await schedules.set("a", DAILY, digest, 7)  # wrong: the tenant is a str
    await schedules.set("a", DAILY, digest)  # wrong: the tenant is missing
    await schedules.set("a", DAILY, digest, "acme", weeks=1)  # wrong: there is no such parameter
    await schedules.set("a", DAILY, resize, "wide")  # wrong: also a plain function keeps its types
    await schedules.set("a", DAILY, Invoice, "much")  # wrong: the input is an int
    await schedules.set("a", "0 7 * * *", digest, "acme")  # wrong: an expression needs q.Cron
    await schedules.set("a", DAILY, print, "acme")  # wrong: it is not a task
    q.Every(60, overlap="never")  # wrong: there is no such policy
