"""A worker or the sender of a scenario: `python -m hosting.program MODULE work|send`.

The module of a system has four functions:

    work(name)                          runs a worker
    prepare()                           prepares the database and the sender; returns the system's name and settings
    enqueue(function, name, seconds)    returns when a task is stored
    count_open()                        returns how many tasks have not ended, according to the system
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import traceback
from pathlib import Path
from types import ModuleType

from hosting.log import LOG, PROCESS, note


def answer_requests(system: ModuleType) -> None:
    """Answer each line of JSON with another one, which is null if the request has failed."""

    def enqueue(function: str, name: str, seconds: float) -> None:
        note(os.environ[LOG], "sent", name)
        system.enqueue(function, name, seconds)
        note(os.environ[LOG], "accepted", name)

    requests = {"prepare": system.prepare, "enqueue": enqueue, "count_open": system.count_open}
    for line in sys.stdin:
        request, *arguments = json.loads(line)
        try:
            reply = requests[request](*arguments)
        except Exception:  # expected while the database is away
            traceback.print_exc(limit=0, chain=False)
            reply = None
        print(json.dumps(reply), flush=True)


if __name__ == "__main__":
    with Path(os.environ[LOG]).with_name(f"{os.environ[PROCESS]}.log").open("ab") as errors:
        os.dup2(errors.fileno(), sys.stderr.fileno())
    for variable in [variable for variable in os.environ if variable.startswith(("QUORATE_", "CELERY_"))]:
        del os.environ[variable]  # these would replace the defaults, or even the database
    module = importlib.import_module(sys.argv[1])
    if sys.argv[2] == "work":
        module.work(os.environ[PROCESS])
    else:
        answer_requests(module)
