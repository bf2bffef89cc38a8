"""``after_fork()`` with each kind of fork. tests/app/test_forks.py checks what the hooks renew."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import ctypes, os, signal, sys, threading
from concurrent.futures import ThreadPoolExecutor
from quorate._forks import after_fork, resume_in_child

def fork_in_each_way():
    for fork in 3 * [os.fork, ctypes.PyDLL(None).fork, ctypes.CDLL(None).fork]:
        if not (child := fork()):
            signal.alarm(30)
            thread = threading.Thread(target=calls.append, args=["thread"])  # it needs a sound GIL
            thread.start()
            thread.join()
            os._exit(calls != [ZeroDivisionError, "forget", "resume", "thread"])
        assert (os.waitpid(child, 0)[1], calls) == (0, [])

def spin():
    while True:
        pass

calls = []
sys.unraisablehook = lambda report: calls.append(report.exc_type)
after_fork(lambda: resume_in_child(lambda: calls.append("resume")))
after_fork(lambda: 1 / 0)
after_fork(lambda: calls.append("forget"))
fork_in_each_way()
threading.Thread(target=spin, daemon=True).start()
fork_in_each_way()
ThreadPoolExecutor().submit(fork_in_each_way).result()
"""


def test_hooks_run_once_and_in_order_with_and_without_other_threads() -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 0, result.stderr
