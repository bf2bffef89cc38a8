"""Each kind of code that has attempts, with a request that the cluster at ``url`` refuses every time."""

import quorate
import quorate.aio
import quorate.app as q

app = q.App("refused")
twice = q.Retry(attempts=2, pause=0.01)
LARGE = 3 << 20


def note_effect(file: str) -> None:
    with open(file, "a", encoding="utf-8") as effects:
        effects.write("x")


def put(url: str, file: str) -> None:
    note_effect(file)
    with quorate.connect(url) as client:
        client.put("key", bytes(LARGE))


async def aput(url: str, file: str) -> None:
    note_effect(file)
    async with quorate.aio.connect(url) as client:
        await client.put("key", bytes(LARGE))


@app.task(retry=twice)
def in_thread(url: str, file: str) -> None:
    put(url, file)


@app.task(retry=twice)
async def in_loop(url: str, file: str) -> None:
    await aput(url, file)


@app.task(retry=twice, process=True)
def in_child(url: str, file: str) -> None:
    put(url, file)


@app.sharded(slots=1)
class Uploader(q.Component[str]):
    @q.call(idempotent=True, retry=twice)
    async def upload(self, url: str, file: str) -> None:
        await aput(url, file)


@app.workflow
class Upload(q.Workflow[tuple[str, str, str], None]):
    async def run(self, input: tuple[str, str, str]) -> None:
        kind, url, file = input
        await (self.upload(url, file) if kind == "step" else Uploader.at("a").upload(url, file))

    @q.step(retry=twice)
    async def upload(self, url: str, file: str) -> None:
        await aput(url, file)
