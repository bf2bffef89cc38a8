"""A sealed machine for container runtimes. Needs root, cgroups 1, mmdebstrap and micromamba.

The box has its own network, mounts, process ids and child cgroups. It has no link to the outside, and the kernel's
settings are read-only in it. Inside, /src is the checkout, /w the work folder, and /w/state what lasts for one run.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
TREE = HERE.parents[1]
PATIENCE = 300
NAMESPACES = ["--net", "--mount", "--pid", "--uts", "--ipc", "--cgroup"]
ENVIRONMENT = {"PATH": "/w/k8s/bin:/usr/sbin:/usr/bin", "HOME": "/run", "KUBECONFIG": "/run/kube/config"}


class CommandFailed(AssertionError):
    pass


def until[T](condition: Callable[[], T | None], what: str) -> T:
    """Return the first true result of a condition, whose commands may fail until then."""
    deadline = time.monotonic() + PATIENCE
    while True:
        failure = ""
        try:
            if result := condition():
                return result
        except CommandFailed as error:
            failure = f": {error}"
        assert time.monotonic() < deadline, f"timed out waiting for {what}{failure}"
        time.sleep(2)


class Box:
    def __init__(self, work: Path, entry: list[str]) -> None:
        self.state = work / "state"
        self._entry = entry

    def spawn(self, script: str, **streams: Any) -> subprocess.Popen[str]:
        command = [*self._entry, "bash", "-eo", "pipefail", "-c", f"cd /src; {script}"]
        return subprocess.Popen(command, env=ENVIRONMENT, text=True, stdin=subprocess.PIPE, **streams)

    def run(self, script: str, stdin: str = "", seconds: float = 2 * PATIENCE) -> str:
        """Run a script in the checkout, and return its output. Raises CommandFailed."""
        process = self.spawn(script, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        output, errors = process.communicate(stdin, seconds)
        if process.returncode:
            raise CommandFailed(f"$ {script}\n{output}{errors}")
        return output


@contextmanager
def open_box(work: Path | None) -> Iterator[Box]:
    """Start a box. A given work folder keeps the downloads and Docker's images for the next run."""
    assert Path("/sys/fs/cgroup/memory").is_dir(), "the box needs cgroups 1"
    with ExitStack() as stack:
        work = Path(work or stack.enter_context(tempfile.TemporaryDirectory())).resolve()
        (work / "state").mkdir(parents=True)  # fails if another box uses the folder
        (work / "state/log").mkdir()
        stack.callback(shutil.rmtree, work / "state")
        subprocess.run(["bash", HERE / "prepare.sh"], cwd=work, check=True)
        groups = dict(map(stack.enter_context, map(child_cgroup, Path("/proc/self/cgroup").read_text().splitlines())))
        moves = "".join(f"echo $$ > {shlex.quote(str(group))}/cgroup.procs; " for group in groups.values())
        in_groups = ["sh", "-ec", moves + 'exec "$@"', "sh"]
        seal = [*in_groups, "unshare", *NAMESPACES, "--kill-child", "bash", HERE / "seal.sh", work, TREE, *groups]
        parent = subprocess.Popen(seal, env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.enter_context(parent)
        assert parent.stdout.readline() == b"sealed\n", "the box did not start"
        first = int(subprocess.check_output(["pgrep", "--parent", str(parent.pid)]))
        box = Box(work, [*in_groups, "nsenter", f"--target={first}", *NAMESPACES])
        assert box.run("ip route; ip -6 route") == "", "the box has a link to the outside"
        box.run("test ! -w /proc/sys/kernel/panic; test ! -w /sys/kernel")
        print(f"to look inside: nsenter --target={first} {shlex.join(NAMESPACES)}", flush=True)
        yield box


@contextmanager
def child_cgroup(line: str) -> Iterator[tuple[str, Path]]:
    """Yield the hierarchy of a line of /proc/self/cgroup, and a new group below ours, so that our limits still hold."""
    _, controllers, path = line.split(":", 2)
    hierarchy = controllers.removeprefix("name=") or "unified"
    group = Path(f"/sys/fs/cgroup/{hierarchy}/{path}/quorate-box-{os.getpid()}")
    group.mkdir()
    try:
        for name in ("cpuset.cpus", "cpuset.mems") if hierarchy == "cpuset" else ():
            (group / name).write_text((group.parent / name).read_text())
        if (group / "cpu.shares").exists():  # by default, all processes of the box together would weigh as one
            (group / "cpu.shares").write_text(str(6 * 1024))
        yield hierarchy, group
    finally:
        remove = ["find", group, "-type", "d", "-delete"]
        until(lambda: subprocess.run(remove, capture_output=True).returncode == 0, f"the end of {group}")
