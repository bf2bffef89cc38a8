"""Behavior of release 8ff98b20 on which programs rely, and which its first checks did not cover."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
import warnings
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "8ff98b20/programs"))

from support import PATIENCE, QUORATE, at, becomes_async, cluster, has_runs, run_all, same, scratch

import quorate
import quorate.app as q


async def test_id_runs_again_without_retention():
    app, runs = q.App("reports"), []
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", RuntimeWarning)

        @app.task(retention=False)
        async def report() -> None:
            runs.append(q.run_id())

    with cluster():
        async with app.run(ttl=60):
            for count in 1, 2, 3:
                await at(report, "daily").aenqueue()
                await becomes_async("the runs of one id", lambda: len(runs), count)
                await has_runs(app, report, [])


async def test_plain_enqueue_on_the_loop_raises_in_an_outage():
    app, outcome = q.App("chain"), asyncio.get_running_loop().create_future()

    @app.task
    def second() -> None: ...

    @app.task(timeout=2 * PATIENCE)
    async def first() -> None:
        node.stop()
        restart.start()
        try:
            outcome.set_result(second.enqueue())
        except quorate.QuorateError:
            outcome.set_result("raised")
        finally:
            restart.cancel()
            node.start()

    with scratch(), quorate.Node("a", listen="127.0.0.1:0", data_dir="data") as node:
        node.wait_ready(PATIENCE)
        restart = threading.Timer(PATIENCE, node.start)
        async with app.run(f"quorate://{node.address}", ttl=60):
            await at(first).start()
            same("enqueue during the outage", await outcome, "raised")


async def test_node_runs_under_flock_of_its_directory():
    def serve(socket):
        return [*QUORATE, "serve", "--name=a", "--data-dir=data", f"--listen=unix:{os.path.abspath(socket)}"]

    with scratch():
        os.mkdir("data")
        with subprocess.Popen(["flock", "-n", "data", *serve("first")], start_new_session=True) as first:
            try:
                with quorate.connect(f"unix:{os.path.abspath('first')}", timeout=PATIENCE) as client:
                    client.put("key", b"value")
                second = subprocess.run(serve("second"), capture_output=True, text=True, timeout=PATIENCE)
                message = " ".join(second.stderr.split())
                same("a second node", (second.returncode, "open in another process" in message), (2, True))
            finally:
                os.killpg(first.pid, signal.SIGKILL)


async def test_flock_gets_the_directory_of_a_running_node():
    with scratch(), cluster(data_dir="data"):
        subprocess.run(["flock", "-n", "data", "true"], check=True)


async def test_attributes_of_a_refusal_are_json():
    with cluster(), quorate.connect() as holder, quorate.connect() as other, holder.lock("lock", timeout=PATIENCE):
        try:
            with other.lock("lock", timeout=0):
                raise AssertionError("the lock was granted twice")
        except quorate.NotHappened as error:
            same("vars() of the error", json.dumps(vars(error)), "{}")


if __name__ == "__main__":
    run_all(globals())
