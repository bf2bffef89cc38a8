"""Tasks that other processes enqueue: web servers, forks, and the children of ``process=True``."""

import multiprocessing
import os
import time

import quorate.app as q

app = q.App("mail")
app.queue("default", concurrency=4)
sent = []
"""What ``send`` has sent in this process."""


@app.task
async def send(text: str) -> str:
    sent.append(text)
    return text


@app.task(process=True, retry=q.Retry(attempts=2, pause=0.01))
def fan_out(count: int) -> list[str]:
    ids = [send.enqueue("one"), send.at(priority=1).enqueue("urgent")]
    send.enqueue_many((f"many {number}",) for number in range(count))
    if q.attempt() == 1:
        raise OSError("try again")
    try:
        send.enqueue("x" * 1_000_000)
    except Exception as error:
        return [*ids, type(error).__name__]
    return ids


@app.task(process=True)
async def fan_out_on_a_loop() -> str:
    return await send.aenqueue("from a loop")


@app.task(process=True, grace=60)
def enqueue_until_canceled() -> None:
    try:
        for number in range(100_000):
            send.enqueue(f"busy {number}")
            time.sleep(0.001)
    finally:
        send.enqueue("cleaned up")


@app.task(process=True)
def fan_out_in_forks() -> None:
    for _ in range(3):
        enqueue_in_fork("fork")


@app.task(process=True)
def name_run() -> str:
    return q.run_id()


def enqueue_in_fork(text: str) -> None:
    fork = multiprocessing.get_context("fork").Process(target=send.enqueue, args=[text])
    fork.start()
    fork.join()
    assert fork.exitcode == 0, f"the fork of {os.getpid()} has failed"
