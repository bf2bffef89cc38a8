"""``manage.py quorate_worker`` in a process that its parent or its host has configured."""

import subprocess

import pytest

from app.support.django_project import PATIENCE, TWO_SETTINGS, new_project

pytestmark = pytest.mark.slow

PREPARE = """
import os, signal, threading, django
from django.core.management import call_command, execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
django.setup()
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
signal.signal(signal.SIGTERM, print)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
"""
IS_UNCHANGED = """
assert (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGCHLD)) == (print, signal.SIG_IGN)
assert signal.pthread_sigmask(signal.SIG_BLOCK, []) == {signal.SIGTERM}
"""
WAYS = {
    "command line": """
execute_from_command_line(["manage.py", "quorate_worker"])
assert os.waitstatus_to_exitcode(os.system("exit 7")) == 7
""",
    "call": f"call_command('quorate_worker'){IS_UNCHANGED}",
    "supervisor": f"call_command('quorate_worker', workers=2){IS_UNCHANGED}",
    "thread": """
threading.Thread(target=call_command, args=["quorate_worker"], daemon=True).start()
signal.sigwait([signal.SIGTERM])
os._exit(0)
""",
}


@pytest.mark.parametrize("way", WAYS)
def test_worker_starts_and_stops(way):
    with new_project() as project:
        project.configure(TWO_SETTINGS)
        project.manage("migrate")
        with project.start("-c", PREPARE + WAYS[way], stderr=subprocess.PIPE, text=True) as host:
            assert "worker started" in next(line for line in host.stderr if "worker started" in line or "Error" in line)
            host.terminate()
            _, errors = host.communicate(timeout=PATIENCE)
            assert host.returncode == 0, errors


@pytest.mark.parametrize("option", ["--workers=2", "--reload", "--queue=unknown"])
def test_supervisor_and_failed_start_hide_the_password_in_the_command_line(option):
    with new_project() as project:
        project.configure(f"{TWO_SETTINGS}import atexit, sys; atexit.register(print, sys.argv)")
        words = ["quorate_worker", option, "--http=invalid address", "--url=zk://anna:swordfish@127.0.0.1:1"]
        with project.start("manage.py", *words, stdout=subprocess.PIPE, text=True) as host:
            assert "--url=zk://***@" in host.communicate(timeout=PATIENCE)[0]
