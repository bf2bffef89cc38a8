"""Nodes with ``peers`` as processes of `quorate serve`. A file stands for their DNS and their network."""

import contextlib
import itertools
import json
import shutil
import sys
from pathlib import Path

from cli.running import Command, invoke
from polling import until
from quorate.engine.addresses import parse_address
from quorate.errors import QuorateError
from quorate.node.cluster.bulletin import read_bulletin
from quorate.testing.processes import reserve_port

NAME = "nodes.test"


class Processes(contextlib.ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder, self.nodes, self.hosts = folder, {}, {}
        self.port = self.enter_context(reserve_port()).getsockname()[1]
        self._numbers, self._network = itertools.count(2), {"answers": {}, "unreachable": {}}
        self._python = folder / "python"  # takes the place of `python -m quorate`
        program = Path(__file__).with_name("node_program.py")
        self._python.write_text(f'#!/bin/sh\nshift 2\nexec "{sys.executable}" "{program}" "$@"\n')
        self._python.chmod(0o755)

    def place(self, names):
        """Give nodes new addresses, which the name yields from now on."""
        self.hosts |= {name: f"127.0.0.{next(self._numbers)}" for name in names}
        self._write()

    def resolve(self, asker, hosts):
        """Let the name yield these hosts for a node. None restores the true answer."""
        self._network["answers"][asker] = hosts
        self._write()

    def cut(self, callers, others):
        """Keep nodes from reading the bulletins of others. Different clusters exchange nothing else."""
        self._network["unreachable"] |= {name: [self.hosts[other] for other in others] for name in callers}
        self._write()

    def _write(self):
        (self.folder / "network.new").write_text(json.dumps({**self._network, "hosts": list(self.hosts.values())}))
        (self.folder / "network.new").replace(self.folder / "network")

    def start(self, names, *options, listens=True):
        self.place([name for name in names if name not in self.hosts])
        for name in names:
            own = [] if "--durability=memory" in options else ["--data-dir", name]
            own += ["--listen", self.address(name)] if listens else []
            own += [] if (self.folder / name / "IDENTITY").exists() else ["--name", name]
            arguments = "serve", *own, *(() if "--peers" in options else ("--peers", f"{NAME}:{self.port}")), *options
            command = Command(*arguments, cwd=self.folder, python=str(self._python), NODE=name, PORT=str(self.port))
            self.nodes[name] = self.enter_context(command)

    def run(self, names, *options):
        self.start(names, *options)
        self.wait_ready(names)

    def kill(self, names):
        for name in names:
            self.nodes.pop(name).__exit__()

    def lose(self, names):
        self.kill(names)
        for name in names:
            shutil.rmtree(self.folder / name)

    def address(self, name):
        return f"{self.hosts[name]}:{self.port}"

    def url(self, names):
        return f"quorate://{','.join(map(self.address, names))}"

    def bulletin(self, name):
        assert self.nodes[name].process.poll() is None, list(self.nodes[name].lines())
        with contextlib.suppress(QuorateError, OSError):
            return read_bulletin(parse_address(self.address(name)), None, 10)[1]
        return {}

    def card(self, name):
        return until(lambda: self.bulletin(name).get("peers"))

    def waits(self, name, words):
        until(lambda: words in self.card(name)["waits_for"])

    def wait_ready(self, names):
        for name in names:
            until(lambda name=name: not self.card(name)["waits_for"])
            assert not self.bulletin(name).get("pilot_errors", {}).get("count")

    def command(self, names, *arguments):
        return invoke(*arguments, "--url", self.url(names), "--timeout=60", cwd=self.folder)
