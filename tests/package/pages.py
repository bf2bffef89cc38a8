"""Run the examples of a Markdown page as a reader would type them.

A fenced block is run according to its language:

``python``
    A program, run with ``QUORATE_URL`` set. Blocks with ``>>>`` are left to pytest's own doctest collection.
``console``
    Each line after ``$`` is a shell command, and the lines below it are its output. ``...`` stands for any text, and
    widths of columns do not matter. A command must succeed, unless the next one is ``echo $?``. A name before the ``$``
    is a machine with directories of its own; ``each$`` stands for `a`, `b` and `c`. ``^C`` in the output interrupts
    the command, and a last line ``Killed`` says that it ends by SIGKILL. ``sudo`` is left out, and ``systemctl`` starts
    and stops a node with the machine's configuration.
``sh``
    Shell commands whose output does not matter.

A comment on the line before the block says otherwise:

``<!-- file: NAME -->``
    The block is written to this file, and not run.
``<!-- figures vary -->``
    Numbers in the output are examples, and so is the node that leads.
``<!-- eventually -->``
    Figures vary, and a command with output is repeated until it prints that output.
``<!-- replaces the workers -->``
    Each ``quorate app run`` that is still running is interrupted first.
``<!-- not run: REASON -->``
    The block is not run.
``<!-- command: NAME -->``
    `.ci/run` runs the block.
"""

from __future__ import annotations

import doctest
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

PATIENCE = 60.0
"""Seconds to wait for a command on a busy machine."""

SECRET = f"quorate1 cluster {64 * '5'}\n"
"""The secret that readers copy to each machine."""
BLOCK = re.compile(r"(?:^<!-- ([^\n]*?) -->\n)?^```(\w+)\n(.*?)^```$", re.M | re.S)
EACH = "abc"
MACHINES = "abcd"
"""The machines that can run a node, in the order of their addresses."""
PROMPT = re.compile(r"^(\w*)\$ (.*)$")
SERVER = re.compile(r"^quorate (serve|up|app run)\b(?!.* -- )")
SYSTEMCTL = re.compile(r"^systemctl (enable --now|start|stop|restart) quorate$")


@dataclass(frozen=True)
class Block:
    """A fenced block: the comment before it, its language, its text, and its line number."""

    mark: str
    language: str
    text: str
    line: int


@dataclass
class Step:
    """A command of a ``console`` block, and the output that the page shows."""

    machine: str
    command: str
    output: list[str] = field(default_factory=list)


def blocks(page: str) -> Iterator[Block]:
    for match in BLOCK.finditer(page):
        yield Block(match[1] or "", match[2], match[3], page.count("\n", 0, match.start()) + 1)


def is_run(block: Block) -> bool:
    """Return whether this file runs a block. Doctest and `.ci/run` run others."""
    if block.mark.startswith(("not run:", "command:", "file:")):
        return False
    return block.language in ("sh", "console") or (block.language == "python" and ">>>" not in block.text)


def steps(text: str) -> list[Step]:
    results: list[Step] = []
    for line in text.splitlines():
        if prompt := PROMPT.match(line):
            results.append(Step(prompt[1], prompt[2]))
        elif results and not results[-1].output and results[-1].command.endswith("\\"):
            results[-1].command = results[-1].command[:-1] + line.strip()
        else:
            results[-1].output.append(line)
    return results


class Page:
    """The machines of one page: their files, shells and servers. A context manager that ends every process."""

    def __init__(self, folder: Path, tree: Path, url: str, names: dict[str, str]) -> None:
        """``names`` maps addresses, directories and other names of the page to those of the test."""
        self.folder = folder
        self.names = names
        self.servers: dict[tuple[str, str], tuple[subprocess.Popen[bytes], Path]] = {}
        self.status = 0
        self.varies = False
        programs = folder / "bin"
        programs.mkdir()
        for name, command in (("quorate", "-m quorate "), ("python", "")):
            (programs / name).write_text(f'#!/bin/sh\nexec "{sys.executable}" {command}"$@"\n', encoding="utf-8")
            (programs / name).chmod(0o755)
        clean = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        self.environment = {**clean, "PATH": f"{programs}:{clean['PATH']}", "PYTHONUNBUFFERED": "1", "COLUMNS": "80"}
        if url:
            self.environment["QUORATE_URL"] = url
        (folder / "backup").mkdir()
        self.tree = tree

    def __enter__(self) -> Page:
        return self

    def __exit__(self, *exception: object) -> None:
        for process, _ in self.servers.values():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def machine(self, name: str) -> Path:
        """Return the working directory of a machine."""
        home = self.folder / f"machine-{name}"
        if not home.exists():
            home.mkdir()
            (home / "etc").mkdir()
            for key in ("cluster.key", "etc/cluster.key") if name else ():
                (home / key).write_text(SECRET, encoding="utf-8")
                (home / key).chmod(0o600)  # as `quorate secret new` writes it
            (home / "examples").symlink_to(self.tree / "examples")
        return home

    def to_test_names(self, text: str, machine: str) -> str:
        """Replace the names of the page by those of the test."""
        for written, real in self.names.items():
            text = text.replace(written, real.format(machine=self.machine(machine), shared=self.folder))
        return text

    def to_page_names(self, text: str, machine: str) -> str:
        """Replace the names of the test by those of the page."""
        for written, real in self.names.items():
            text = text.replace(real.format(machine=self.machine(machine), shared=self.folder), written)
        return text

    # Blocks

    def run(self, block: Block, place: str) -> None:
        """Run a block. ``place`` is its page and line for error messages."""
        try:
            self._run(block)
        except AssertionError as error:
            raise AssertionError(f"{place}: {error}") from None

    def _run(self, block: Block) -> None:
        if block.mark.startswith(("not run:", "command:")):
            return
        self.varies = block.mark in ("figures vary", "eventually")
        if block.mark == "replaces the workers":
            for machine, command in [key for key in self.servers if key[1].startswith("quorate app run")]:
                assert self.end(machine, command, signal.SIGINT) == 0, command
        if block.mark.startswith("file: "):
            for machine in ("", *MACHINES):
                path = self.machine(machine) / self.to_test_names(block.mark.removeprefix("file: "), machine)
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(self.to_test_names(block.text, machine), encoding="utf-8")
        elif block.language == "python" and ">>>" not in block.text:
            done = self.start("", [sys.executable, "-W", "error", "-c", self.to_test_names(block.text, "")])
            output = done.communicate(timeout=PATIENCE)[0].decode()
            assert done.returncode == 0, output
        elif block.language == "sh":
            for command in re.sub(r"\\\n\s*", "", block.text).splitlines():
                if command and not command.startswith("#"):
                    self.shell(Step("", command), checked=True)
        elif block.language == "console":
            listed = steps(block.text)
            for step, following in zip(listed, [*listed[1:], None], strict=True):
                for machine in EACH if step.machine == "each" else [step.machine]:
                    checked = following is None or following.command != "echo $?"
                    run = self.repeat if block.mark == "eventually" and step.output else self.shell
                    run(Step(machine, step.command, step.output), checked=checked)

    def repeat(self, step: Step, *, checked: bool) -> None:
        """Run a command again and again until it prints what the page shows."""
        deadline = time.monotonic() + PATIENCE
        while time.monotonic() < deadline:
            with suppress(AssertionError):
                self.shell(step, checked=checked)
                return
            time.sleep(0.05)
        self.shell(step, checked=checked)

    def start(self, machine: str, arguments: list[str], output: int = subprocess.PIPE) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            arguments,
            cwd=self.machine(machine),
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )

    def shell(self, step: Step, *, checked: bool) -> None:
        command = re.sub(r"\s+# .*$", "", step.command).replace("sudo ", "")
        if service := SYSTEMCTL.match(command):
            if service[1] in ("stop", "restart"):
                self.end(step.machine, "systemd", signal.SIGTERM)
            if service[1] != "stop":
                # The machines share one host, so each needs the name and the address that would be its defaults.
                own = f"--name {step.machine} --listen 10.0.0.{MACHINES.index(step.machine) + 1}:7400"
                command = f"quorate serve --config /etc/quorate/quorate.toml {own}"
                self.serve(step, "systemd", command, "/etc/quorate/cluster.key")
            return
        if SERVER.match(command) or "^C" in step.output:
            self.serve(step, command, command)
            if "^C" in step.output:
                assert self.end(step.machine, command, signal.SIGINT) == 0, step.command
            return
        home = self.machine(step.machine)
        kept = home / ".environment"
        kept.touch()
        translated = self.to_test_names(command, step.machine)
        script = f". {kept}; (exit {self.status}); {translated}\nstatus=$?; export -p >{kept}; exit $status"
        process = self.start(step.machine, ["bash", "-c", script])
        try:
            printed = process.communicate(timeout=PATIENCE)[0].decode()
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            raise AssertionError(f"$ {step.command}\ndoes not end: {process.communicate()[0].decode()}") from None
        self.status = process.returncode
        printed = self.to_page_names(printed, step.machine)
        expected = 128 + signal.SIGKILL if step.output[-1:] == ["Killed"] else 0
        if expected:  # a shell without a terminal also prints the process id and the command
            printed = re.sub(r"^bash: .* Killed .*", "Killed", printed, flags=re.M)
        assert not checked or self.status == expected, f"$ {step.command}\nended with {self.status}:\n{printed}"
        if step.output:
            assert self.same(step.output, printed), self.difference(step, printed)

    def serve(self, step: Step, name: str, command: str, secret: str = "") -> None:
        """Start a command that runs until it is ended, and wait for the output that the page shows."""
        home = self.machine(step.machine)
        log = home / f"{len(self.servers)}.log"
        with log.open("wb") as output:
            known = f"QUORATE_SECRET={secret} " if secret else ""
            arguments = ["bash", "-c", self.to_test_names(f"{known}exec {command}", step.machine)]
            process = self.start(step.machine, arguments, output.fileno())
        self.servers[step.machine, name] = process, log
        wanted = [line for line in step.output if line != "^C"]
        deadline = time.monotonic() + PATIENCE
        while True:
            printed = self.to_page_names(log.read_text(encoding="utf-8"), step.machine)
            if not wanted or self.same(wanted, printed):
                return
            ended = process.poll() is not None or time.monotonic() > deadline
            assert not ended, self.difference(step, printed)
            time.sleep(0.05)

    def end(self, machine: str, name: str, number: int) -> int:
        process, _ = self.servers.pop((machine, name))
        process.send_signal(number)
        return process.wait(PATIENCE)

    # Comparison

    def same(self, wanted: list[str], printed: str) -> bool:
        flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
        return doctest.OutputChecker().check_output(
            self.plain("\n".join(wanted)) + "\n", self.plain(printed).rstrip() + "\n", flags
        )

    def plain(self, text: str) -> str:
        text = re.sub("─+", "─", text)
        if self.varies:
            text = re.sub(r"\b(leader|follower|voter)\b", "member", re.sub(r"\d[\d.,]*", "0", text))
        return text

    def difference(self, step: Step, printed: str) -> str:
        return f"$ {step.command}\nthe page shows:\n" + "\n".join(step.output) + f"\nthe command prints:\n{printed}"


@contextmanager
def reserved_ports(count: int) -> Iterator[int]:
    """Reserve consecutive ports and yield the first one. The sockets do not listen, so a node can still bind them."""
    with ExitStack() as stack:
        while True:
            with ExitStack() as attempt:
                try:
                    first = 0
                    for number in range(count):
                        kept = attempt.enter_context(socket.socket())
                        kept.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                        kept.bind(("127.0.0.1", first and first + number))
                        first = first or kept.getsockname()[1]
                except OSError, OverflowError:
                    continue
                stack.push(attempt.pop_all())
                break
        yield first
