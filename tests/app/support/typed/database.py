"""``send`` knows the arguments of its method. The marked lines are wrong."""

import quorate.app as q

app = q.App("typed")
shop = app.database("shop")


@app.task
def resize(path: str, width: int = 800) -> str:
    return path


@app.workflow
class Checkout(q.Workflow[int, int]):
    async def run(self, cents: int) -> int:
        return cents


async def main(connection: object) -> None:
    run = await shop.send(connection, resize.start, "a.png", width=400)
    url: str = await run.result(missing="wait")
    await shop.send(connection, Checkout.at("o1").start, 5, after=60)
    await shop.send(connection, resize.start, 5)  # wrong: the path is a str
    await shop.send(connection, Checkout.at("o1").start, "five")  # wrong: the input is an int
    shop.send_sync(connection, resize.at("b").start, "b.png", height=3)  # wrong: there is no such parameter
    print(url)
