"""``after_fork()`` with each kind of fork. tests/app/test_forks.py checks what the hooks renew."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import ctypes, os, signal, sys, threading, types
from concurrent.futures import ThreadPoolExecutor
sys.modules["uwsgi"] = types.ModuleType("uwsgi")  # only that host's forks may wait for the GIL
from quorate._process.forks import after_fork, resume_in_child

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


LIBRARY = """
#include <sys/wait.h>
#include <unistd.h>

static _Atomic int stage;

void start_helper(void) {
    for (stage = 1; stage != 2;) usleep(100);
    if (fork() == 0) _exit(0);
    wait(0);
    stage = 3;
}
void await_entry(void) { while (stage != 1) usleep(100); }
void await_helper(void) { for (stage = 2; stage != 3;) usleep(100); }
"""
LIBRARY_USER = """
import ctypes, sys, threading
import quorate._process.forks

threading.Thread(target=ctypes.CDLL(sys.argv[1]).start_helper).start()
ctypes.CDLL(sys.argv[1]).await_entry()
ctypes.PyDLL(sys.argv[1]).await_helper()
"""


def test_library_can_fork_while_the_holder_of_the_gil_waits_for_it(tmp_path) -> None:
    library = tmp_path / "library.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-x", "c", "-o", library, "-"], input=LIBRARY, text=True, check=True)
    assert subprocess.run([sys.executable, "-c", LIBRARY_USER, library], timeout=60, check=False).returncode == 0
