"""``quorate app runs check`` reports the unread signals and the stored fields that new code would ignore."""

import asyncio

from app.admin.conftest import on_every_store
from app.support.apps import renamed_app
from app.support.apps.renamed_app import first
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate.app.workflows.operations.ignored import PAGE_ROWS

SOURCES = [
    "the input", "the result of write()", "the result of Office.fetch()", "the result of Office.peek()",
    "the result of Draft", "the signal reply",
]  # fmt: skip


async def start_runs(url, store):
    Post = first.Post
    async with first.app.run(url, ttl=PATIENCE, store=store):
        full, unread, plain = (Post.at(id, timeout=PATIENCE) for id in ("full", "unread", "plain"))
        await full.start(first.letter())
        await full.signal(Post.reply, first.letter())
        await plain.start(None)
        await unread.start(None)
        for run in (full, unread):
            await run.signal(Post.note, "fragile")
        await unread.signal(Post.count, 3)
        for _ in range(PAGE_ROWS):  # they have no address, so only a later page has the field
            await unread.signal(Post.later, first.Letter([]))
        for _ in range(PAGE_ROWS):
            await unread.signal(Post.later, first.letter())

        async def waits():
            return [(await run.status()).waits for run in (full, unread, plain)]

        await until(waits, [("signal done",)] * 3)


@on_every_store
@in_event_loop
async def test_check_names_each_ignored_signal_and_field_and_still_succeeds(url, store, shell):
    await start_runs(url, store)
    command = f"runs check --store {store} {renamed_app.__name__}"
    report = await asyncio.to_thread(shell.json, f"{command}:extended")
    assert (report["open"], report["would_ignore"], report["groups"]) == (3, 0, [])

    report = await asyncio.to_thread(shell.json, f"{command}:reduced")
    assert (report["would_be_stuck"], report["would_ignore"]) == (0, 2)
    assert {group["outcome"] for group in report["groups"]} == {"ignored"}
    assert {group["reason"].partition(":")[0]: sorted(group["ids"]) for group in report["groups"]} == {
        **{f"{source} has the field to.city, which its type lacks": ["full"] for source in SOURCES},
        "the signal later has the field to.city, which its type lacks": ["unread"],
        "the signal note is unread, and the code does not declare it": ["full", "unread"],
        "the signal count is unread, and does not fit its type": ["unread"],
    }
    text = (await asyncio.to_thread(shell.run, f"{command}:reduced")).stdout
    assert "would ignore a stored value: 2 runs of Post\n  the signal note is unread" in text
    assert text.endswith("0 of 3 open runs would be stuck; 2 would ignore a stored value\n")

    text = (await asyncio.to_thread(shell.run, f"{command}:renamed", code=1)).stdout
    assert "it has the field 'city', which Address lacks, and no field 'town'" in text
