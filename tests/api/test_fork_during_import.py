"""A child that is forked while another thread imports a part of Quorate can use that part."""

import subprocess
import sys

import pytest

from api.faces import url_of

PROGRAM = """
import faulthandler, os, sys, threading
import quorate

url, module, call = sys.argv[1:]
is_importing, is_forking, has_forked = threading.Event(), threading.Event(), threading.Event()
announcements = []

def pause_import(frame, event, argument):
    if frame.f_globals.get("__name__") == module:
        sys.settrace(None)
        is_importing.set()
        is_forking.wait()

def work():
    sys.settrace(pause_import)
    eval(call)
    has_forked.wait()

thread = threading.Thread(target=work)
thread.start()
assert is_importing.wait(60), "the call does not import the module"
os.register_at_fork(before=is_forking.set)  # the newest hook runs first
os.register_at_fork(before=lambda: announcements.append("fork"))
if os.fork() == 0:
    faulthandler.dump_traceback_later(30, exit=True)
    eval(call)
    os._exit(0)
has_forked.set()
thread.join()
assert announcements == ["fork"], "a hook that takes a lock would wait for itself"
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.native
@pytest.mark.parametrize(
    ("module", "call"),
    [
        ("quorate.api.connect", "quorate.connect"),
        ("quorate.client.remote", "quorate.connect(url).get('key')"),
        ("quorate.recipes.lock", "quorate.connect(url).lock('name')"),
    ],
)
def test_child_can_use_what_another_thread_was_importing(one_node, module, call):
    command = [sys.executable, "-W", "ignore:This process", "-c", PROGRAM, url_of(one_node), module, call]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (result.returncode, result.stderr) == (0, "")


LOGGING_PROGRAM = """
import faulthandler, os, sys, threading
from loguru import logger  # its fork hook runs after ours, and waits for the sink

is_logging, is_forking = threading.Event(), threading.Event()
os.register_at_fork(before=is_forking.set)
import quorate

def sink(message):
    is_logging.set()
    is_forking.wait()
    with client.lock("a"):
        print("locked", flush=True)

faulthandler.dump_traceback_later(60, exit=True)
client = quorate.connect(sys.argv[1], timeout=60)
logger.add(sink)
threading.Thread(target=logger.info, args=["hello"]).start()
is_logging.wait()
if os.fork() == 0:
    os._exit(0)
os.wait()
"""


@pytest.mark.native
def test_fork_hook_of_another_library_can_wait_for_a_thread_that_uses_quorate(one_node):
    assert subprocess.check_output([sys.executable, "-c", LOGGING_PROGRAM, url_of(one_node)]) == b"locked\n"
