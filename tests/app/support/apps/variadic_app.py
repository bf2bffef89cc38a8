"""Tasks that take ``*args`` and ``**kwargs``, and return what they have got."""

from datetime import date

import quorate.app as q

app = q.App("variadic")
schedules = app.schedules()
shop = app.database("shop")


@app.task
def typed(first: int, /, second: int = 2, *days: date, mail: str = q.resource(), unit: str = "m", **sizes: int) -> str:
    return repr((first, second, days, mail, unit, sizes))


@app.task(process=True)
def child(*args, **kwargs):
    return repr((args, kwargs))


@app.task
async def untyped(*args, **kwargs):
    return repr((args, kwargs))


@app.task(transaction=shop)
def book(connection, *cents: int, **notes: str) -> str:
    assert connection.in_transaction()
    return repr((cents, notes))


@app.workflow(slots=1)
class Fan(q.Workflow[list[int], list[str]]):
    async def run(self, numbers: list[int]) -> list[str]:
        return [*await q.map(untyped.execute, numbers, window=2), await untyped.execute(*numbers, self=1)]
