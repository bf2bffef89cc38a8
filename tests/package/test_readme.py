"""The README's first example, as a reader runs it: three processes, of which the lock's holder is killed."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from package.pages import blocks, reserved_ports
from polling import until

TREE = Path(__file__).parents[2]
README = (TREE / "README.md").read_text(encoding="utf-8")
PROGRAM, OUTPUT = [block for block in blocks(README) if block.language != "sh"]


class Terminals(ExitStack):
    """The reader's terminals, by the name of the node. Leaving the context kills their processes."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str) -> None:
        assert f"`python billing.py {name}`" in README
        environment = {key: value for key, value in os.environ.items() if not key.startswith("QUORATE_")}
        with (self.folder / f"{name}.log").open("wb") as log:
            command = [sys.executable, "-u", "billing.py", name]
            process = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=log, stderr=log)
        self.processes[name] = self.enter_context(process)
        self.callback(process.kill)
        until(lambda: f"{name} is waiting for the lock" in self.output(name) or process.poll() is not None)

    def kill(self, name: str) -> None:
        """Kill a holder by the process id that it has printed."""
        os.kill(int(re.findall(r"pid (\d+)\)", self.output(name))[0]), signal.SIGKILL)
        assert self.processes.pop(name).wait() == -signal.SIGKILL

    def output(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(encoding="utf-8")

    def holders(self) -> list[str]:
        for name, process in self.processes.items():
            assert process.poll() is None, self.output(name)
        return [name for name in self.processes if re.search(r"holds the lock .*\n", self.output(name))]


def test_another_process_takes_over_the_lock(tmp_path: Path) -> None:
    assert PROGRAM.mark == "file: billing.py"
    with reserved_ports(3) as first_port, Terminals(tmp_path) as terminals:
        program, count = re.subn(r":750([123])", lambda port: f":{first_port + int(port[1]) - 1}", PROGRAM.text)
        assert count == 3
        (tmp_path / "billing.py").write_text(program, encoding="utf-8")
        for name in "abc":
            terminals.start(name)

        [first] = until(terminals.holders)
        printed = re.sub(r"pid \d+", "pid 4711", terminals.output(first)).replace(f"{first} ", "b ")
        assert set(OUTPUT.text.splitlines()) <= set(printed.splitlines())
        terminals.kill(first)
        [second] = until(terminals.holders)

        # After the next kill, there is a majority only if the first holder has rejoined.
        terminals.start(first)
        assert terminals.holders() == [second]
        terminals.kill(second)
        [third] = until(terminals.holders)

        # Ctrl-C ends a process without a traceback.
        [waiter] = terminals.processes.keys() - {third}
        terminals.processes[waiter].send_signal(signal.SIGINT)
        assert terminals.processes[waiter].wait(60) == 0
        assert "Traceback" not in terminals.output(waiter)


def test_every_example_is_named_by_a_page() -> None:
    manual = README + "".join(page.read_text(encoding="utf-8") for page in (TREE / "docs").rglob("*.md"))
    names = [path.name for path in (TREE / "examples").iterdir() if not path.name.startswith((".", "__"))]
    assert [name for name in names if not re.search(rf"examples/{re.escape(name)}\b", manual)] == []
