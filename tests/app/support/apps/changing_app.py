"""Tasks with one attempt in child processes. Tests append lines to a copy of this file, as a deployment would."""

import multiprocessing
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import quorate.app as q

app = q.App("deployed")
task = {"process": True, "retry": q.Retry(attempts=1), "grace": 0.1, "queue": app.queue("default", concurrency=4)}
kept = []


@app.task(**task)
def double(number: int) -> int:
    return 2 * number


@app.task(**task)
def evaluate(expression: str) -> str:
    return str(eval(expression, globals(), {"signal": signal, "sys": sys}))


@app.task(**task, timeout=3)
def evaluate_briefly(expression: str) -> str:
    return evaluate(expression)


def start_program():
    kept.append(subprocess.Popen(["sleep", "600"]))
    return kept[-1].pid


def start_orphan():
    return subprocess.getoutput("sleep 600 > /dev/null 2>&1 & echo $!")


def start_pool():
    kept.append(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
    return kept[-1].submit(os.getpid).result()


def publish(path, value):
    Path(f"{path}.new").write_text(str(value))
    os.replace(f"{path}.new", path)


def wait_for(path):
    while not Path(path).exists():
        time.sleep(0.01)


def throw(error):
    raise error
