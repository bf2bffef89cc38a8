"""In release 8cc7a125, a task in a child process uses up its attempts on a request that the cluster refuses."""

import importlib
import os
import sys
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "8cc7a125/programs"))

from support import PATIENCE, cluster, raises, run_all, same

import quorate

TASKS = """
import quorate
import quorate.app as q

app = q.App("uploads")
REQUESTS = {
    "large value": lambda client: client.put("key", bytes(3 << 20)),
    "long lease": lambda client: client.session(ttl=100_000),
    "busy lock": lambda client: client.lock("busy", timeout=0).__enter__(),
}


@app.task(process=True, retry=q.Retry(attempts=2, pause=0.01))
def send(request: str) -> None:
    with open(request, "a") as effects:
        effects.write("x")
    with quorate.connect() as client:
        REQUESTS[request](client)
"""


async def test_refused_request_fails_a_task_after_its_attempts():
    Path("uploads.py").write_text(TASKS)
    sys.path.insert(0, os.getcwd())
    code = importlib.import_module("uploads")
    with cluster(), quorate.connect() as holder, holder.lock("busy", timeout=PATIENCE):
        async with code.app.run(processes=1, ttl=60):
            for request in code.REQUESTS:
                run = await code.send.at(timeout=PATIENCE).start(request)
                with raises(request, quorate.CallFailed):
                    await run.result(timeout=PATIENCE)
                same(f"the effects of {request}", Path(request).read_text(), "xx")


if __name__ == "__main__":
    run_all(globals())
