"""A project from `django-admin startproject`, with the app of django_shop/, and its processes."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

PATIENCE = 120
TWO_SETTINGS = """
INSTALLED_APPS += ["quorate.app.django"]
TASKS = {"default": {"BACKEND": "quorate.app.django.Backend"}}
"""


class Project:
    def __init__(self, folder):
        self.folder = folder
        self._workers = []
        self.environment = {name: value for name, value in os.environ.items() if name != "QUORATE_URL"}
        self.environment["HOME"] = str(folder)

    def configure(self, text):
        with (self.folder / "mysite/settings.py").open("a", encoding="utf-8") as file:
            file.write(f"\n{text}\n")

    def manage(self, *arguments):
        """Run a command, which has to succeed, and return its output."""
        result = subprocess.run(
            [sys.executable, "manage.py", *arguments], cwd=self.folder, env=self.environment, timeout=5 * PATIENCE,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip
        assert result.returncode == 0, result.stdout
        return result.stdout

    @contextlib.contextmanager
    def start(self, *arguments, **options):
        """Run Python in the background. Its group is killed at the end."""
        command = [sys.executable, *arguments]
        with subprocess.Popen(
            command, cwd=self.folder, env=self.environment, start_new_session=True, **options
        ) as child:
            try:
                yield child
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)

    @contextlib.contextmanager
    def worker(self, *options, **streams):
        """Run a worker, which has to stop on SIGTERM unless the test has killed it."""
        with self.start("manage.py", "quorate_worker", *options, **streams) as child:
            self._workers.append(child)
            yield child
            self._workers.remove(child)
            if child.returncode is None:
                child.terminate()
                assert child.wait(PATIENCE) == 0

    @contextlib.contextmanager
    def shell(self):
        """Yield a function that evaluates an expression in one process of the project, and returns its repr."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        with self.start("manage.py", "shell", "-v0", "-c", SHELL, **pipes) as child:

            def evaluate(expression):
                assert all(worker.poll() is None for worker in self._workers), "a worker has ended"
                child.stdin.write(f"{expression}\n")
                return child.stdout.readline().strip()

            yield evaluate


SHELL = """
import sys
names = {}
exec("from django.db import connection; from shop import flows; from shop.tasks import *", names)
for line in sys.stdin:
    try:
        print(repr(eval(line, names)), flush=True)
    except Exception as error:
        print(type(error).__name__, flush=True)
        print(repr(error), file=sys.stderr)
"""


@contextlib.contextmanager
def new_project():
    """The path of pytest's folder would be too long for the socket of a node."""
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([sys.executable, "-m", "django", "startproject", "mysite", folder], check=True)
        shutil.copytree(Path(__file__).with_name("django_shop"), Path(folder, "shop"))
        project = Project(Path(folder))
        project.configure('INSTALLED_APPS += ["shop"]')
        yield project
