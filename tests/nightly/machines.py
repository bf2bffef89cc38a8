"""Throwaway machines for the scripts `production` and `containers`. Needs root, overlayfs, `ip` and util-linux.

A machine has its own network, host name and mounts. Its root is an overlay on this computer's, so commands can use the
paths, ports and addresses of the manual without changing anything outside. Volumes are on a real disk.
"""

import os
import shlex
import signal
import subprocess
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

TREE = Path(__file__).resolve().parents[2]
DEPLOY = TREE / "examples" / "deploy"
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
PATIENCE = 180


def until(condition, what):
    deadline = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.5)
    return result


def stop(process, seconds):
    process.terminate()
    assert process.wait(seconds) == 0, f"{process.args} exited with {process.returncode}"


def kill(process):
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Network(ExitStack):
    """A closed network, 10.0.0.0/24. Leaving it ends its machines, and prints their logs after a failure."""

    def __enter__(self):
        self.disk = Path(self.enter_context(tempfile.TemporaryDirectory()))
        # The layers of an overlay must not contain each other, so they need another file system than the root.
        self.layers = Path(self.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        self.push(self.print_logs)
        self.switch = self.hold(["--net"], "ip link add name switch up type bridge; echo ready; exec cat")
        return self

    def print_logs(self, failure, *_):
        for log in sorted(self.disk.glob("*.log")) if failure else ():
            print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n")

    def hold(self, namespaces, script):
        """Run a script in new namespaces, and return the id of the process that keeps them alive."""
        command = ["unshare", *namespaces, "sh", "-ec", script]
        process = self.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert process.stdout.readline() == b"ready\n", f"failed: {script}"
        return process.pid

    def volume(self, name):
        (self.disk / name).mkdir(exist_ok=True)
        return self.disk / name


class Machine:
    """A machine that starts with the files of ``image``. Without an address it shares this computer's network, for pip.

    ``volumes`` are triples of a source, a target, and "ro" or "rw".
    """

    def __init__(self, network, name, address=None, image=None, volumes=()):
        self.network, self.name, self.log = network, name, network.disk / f"{name}.log"
        self.user, self.directory = (image.user, image.directory) if image else ("0:0", "/")
        self.environment = dict(image.environment) if image else {"PATH": PATH}
        if address is None:
            self.environment |= {key: value for key, value in os.environ.items() if key.startswith(("PIP_", "SSL_"))}
        self.layer, work, root = (network.layers / name / part for part in ("upper", "work", "root"))
        lower = f"{image.layer}:/" if image else "/"
        script = [
            f"hostname {name}; mkdir -p {self.layer} {work} {root}",
            f"mount -t overlay overlay -o lowerdir={lower},upperdir={self.layer},workdir={work} {root}",
        ]
        for source, target, mode in (("/dev", "/dev", "rw"), ("/proc", "/proc", "rw"), *volumes):
            script.append(f"mkdir -p {root}{target}; mount --rbind -o {mode} {source} {root}{target}")
        script.append(f"exec chroot {root} sh -c 'echo ready; exec cat'")
        self.pid = network.hold(["--mount", "--uts", *(["--net"] if address else [])], "\n".join(script))
        if address:
            link = f"ip link add name v{self.pid} up master switch type veth peer name eth0 netns {self.pid}"
            setup = f"ip address add {address}/24 dev eth0; ip link set eth0 up; ip link set lo up"
            for pid, command in ((network.switch, link), (self.pid, setup)):
                subprocess.run(["nsenter", f"--target={pid}", "--net", "sh", "-ec", command], check=True)

    def path(self, name):
        """Return the path under which this process sees a file of the machine."""
        return Path(f"/proc/{self.pid}/root{name}")

    def spawn(self, words, *, user=None, directory=None, environment=None, **streams):
        uid, gid = (user or self.user).split(":")
        command = ["nsenter", f"--target={self.pid}", "--mount", "--uts", "--net", "--root", "-S", uid, "-G", gid]
        process = subprocess.Popen(
            [*command, "env", f"--chdir={directory or self.directory}", *words],
            env=environment or self.environment, stdin=subprocess.DEVNULL, text=True, start_new_session=True, **streams,
        )  # fmt: skip
        self.network.callback(kill, process)
        return process

    def start(self, words, **options):
        """Start a program that writes to the machine's log."""
        with self.log.open("a") as log:
            return self.spawn(words, stdout=log, stderr=log, **options)

    def run(self, command):
        """Run a shell command, which must succeed, and return its output."""
        process = self.spawn(["sh", "-ec", command], stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        output, errors = process.communicate(timeout=5 * PATIENCE)
        assert process.returncode == 0, f"{self.name}$ {command}\n{output}{errors}"
        return output

    def wait_for(self, words):
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        until(lambda: self.spawn(words, **quiet).wait(PATIENCE) == 0, f"{self.name}$ {shlex.join(words)}")
