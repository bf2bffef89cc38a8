"""`quorate app queues`, with and without workers."""

import asyncio

import quorate.app as q
from app.admin.conftest import on_every_store
from polling import until
from quorate.app.sync import SyncRunning

STAGES = ("incoming", "delayed", "waiting", "executing", "retrying", "failed")
MARKUP = "<b>[red]\x1b"


class Shop:
    """The queue ``pdf`` executes one task at a time, and its task ``render`` never ends."""

    def __init__(self, url, store="cluster", **options):
        self.url, self.store, self.app = url, store, q.App("shop")
        self.pdf = self.app.queue("pdf", concurrency=1, **options)

        async def render(order: int) -> None:
            await asyncio.Event().wait()

        async def mail(order: int) -> None:
            raise q.GiveUp("no such address") if order else OSError("try later")

        self.render = self.app.task(queue=self.pdf)(render)
        self.mail = self.app.task(retry=q.Retry(pause=3600, pause_max=3600))(mail)

    def worker(self, name="w1", **options):
        return SyncRunning(lambda: self.app.run(self.url, name=name, store=self.store, stop_seconds=0.01, **options))

    def caller(self):
        return SyncRunning(lambda: self.app.connect(self.url))


def stages(shell, *options):
    document = shell.json("queues shop", *options)
    return {queue["name"]: tuple(queue[stage] for stage in STAGES) for queue in document["queues"]}


async def fill(shop):
    await shop.render.at(MARKUP).start(0)
    for order in range(1, 4):
        await shop.render.start(order)
    await shop.render.at(after=3600).start(4)
    for order in range(3):
        await shop.mail.start(order)


@on_every_store
def test_queues_are_counted_with_workers_and_without_them(shell, url, store, monkeypatch):
    shop = Shop(url, store)
    with shop.worker() as running:
        running.call(fill(shop))
        until(lambda: stages(shell) == {"default": (0, 0, 0, 0, 1, 2), "pdf": (0, 1, 3, 1, 0, 0)})
        status, document = running.call(shop.pdf.status()), shell.json("queues shop pdf")
        [queue], [attempt] = document["queues"], document["attempts"]
        assert [getattr(status, stage) for stage in STAGES] == [queue[stage] for stage in STAGES]
        render = status.tasks["render"]
        assert [getattr(render, stage) for stage in STAGES] == [queue["tasks"][0][one] for one in STAGES]
        assert 0 < status.oldest_wait <= queue["oldest_wait"] < queue["behind"] == 300
        assert (attempt["task"], attempt["id"], attempt["worker"], queue["workers"]) == ("render", MARKUP, "w1", ["w1"])
        shown = shell.run("queues shop pdf").stdout
        lines = [line.split() for line in shown.splitlines()]
        assert [line[:8] for line in (lines[1], lines[3])] == [["pdf", "ok", *"013100"], ["render", "-", *"013100"]]
        assert ("<b>[red]" in shown, "\x1b" in shown) == (True, False)
        shell.run("queues shop pdf --pause")

    with shop.caller() as caller:
        shop.render.enqueue_many((order,) for order in range(5))
        counts = stages(shell, "--store", store)
        assert (counts["default"], counts["pdf"][:2], sum(counts["pdf"])) == ((0, 0, 0, 0, 1, 2), (0, 1), 10)
        monkeypatch.setenv("QUORATE_APP_STORE", store)
        status = caller.call(shop.pdf.status())
        assert (tuple(getattr(status, stage) for stage in STAGES), status.workers) == (counts["pdf"], ())
    assert "`quorate app run MODULE:APP --queue default`\nthe same applies to: pdf" in shell.run("queues shop").stderr
    if store != "cluster":
        assert (
            "pass the URL of that database with --store" in shell.run("queues shop --store=cluster", code=None).output
        )


def test_pause_needs_no_worker(shell, url):
    shop = Shop(url)
    with shop.worker():
        pass
    assert shell.run("queues shop pdf --pause").stdout == "the queue pdf is paused\n"
    done = {"done": True, "queue": "default", "task": "mail", "paused": True}
    assert shell.json("queues shop default --pause --task mail") == done
    with shop.worker() as running:
        running.call(fill(shop))
        assert stages(shell) == {"default": (0, 0, 3, 0, 0, 0), "pdf": (0, 1, 4, 0, 0, 0)}
        states = [line.split()[:2] for line in shell.run("queues shop").stdout.splitlines()[1:]]
        assert states == [["default", "partly-paused"], ["pdf", "paused"]]
        assert "but its queue pdf still is" in shell.run("queues shop pdf --resume --task render").stdout
        assert shell.run("queues shop pdf --resume").stdout == "the queue pdf is not paused\n"
        shell.run("queues shop default --resume --task mail")
        until(lambda: stages(shell) == {"default": (0, 0, 0, 0, 1, 2), "pdf": (0, 1, 3, 1, 0, 0)})
    for arguments, text in [
        ("pfd", "expected one of default, pdf"), ("pfd --pause", "expected one of default, pdf"),
        ("a/b --resume", "invalid name of a queue"), ("pdf --pause --task mail", "expected one of render"),
        ("--pause", "QUEUE --pause"), ("pdf --task render", "QUEUE --pause"), ("pdf --pause --resume", "exclude"),
    ]:  # fmt: skip
        result = shell.run(f"queues shop {arguments}", code=None)
        assert (result.exit_code != 0, text in result.output) == (True, True), result.output


def test_queue_of_a_task_follows_deployments_and_removals(shell, url):
    with Shop(url).worker():
        pass
    later = q.App("shop")

    @later.task(queue=later.queue("print"))
    def render(order: int) -> None: ...

    with SyncRunning(lambda: later.run(url)):
        assert list(stages(shell)) == ["default", "print"], "runs of the task mail may still wait"
    assert list(stages(shell)) == ["default", "print"]
    shell.run("remove shop mail --yes")
    assert list(stages(shell)) == ["print"]


def test_tasks_enqueued_before_the_first_worker_are_reported(shell, url):
    shop = Shop(url)
    with shop.caller() as caller:
        shop.render.enqueue(1)
        assert caller.call(shop.pdf.status()).waiting == 1
    assert "the task render is in no queue" in shell.run("queues shop").stderr
    assert [run["task"] for run in shell.json("runs list shop --arguments 1")["runs"]] == ["render"]
    assert "conversion" not in shell.run("status shop", code=None).stdout
    shell.run("queues shop pdf --pause")
    with shop.worker():
        until(lambda: stages(shell)["pdf"] == (0, 0, 1, 0, 0, 0))
