"""Three members that run as `quorate serve`, for tests that read their logs and replace their directories."""

import contextlib
import shutil
import sys

import quorate
from cli.running import PATIENCE, Command, invoke
from polling import until
from quorate.cli.commands.status import query_members
from quorate.testing.processes import reserve_port

SHORT_LOGS = ("snapshot_log_bytes=4096", "compaction_tail=0")


class Served(contextlib.ExitStack):
    def __init__(self, folder, settings=()):
        super().__init__()
        self.folder, self.settings, self.nodes = folder, settings, {}
        self.addresses = {name: f"127.0.0.1:{self.enter_context(reserve_port()).getsockname()[1]}" for name in "abc"}
        self.url = f"quorate://{','.join(self.addresses.values())}"

    def start(self, names, python=sys.executable, joining=()):
        members = ",".join(f"{name}={address}" for name, address in self.addresses.items())
        for name in names:
            options = ["--name", name, "--data-dir", name, *(joining or ["--members", members])]
            options += [f"--raft={setting}" for setting in self.settings]
            self.nodes[name] = self.enter_context(Command("serve", *options, cwd=self.folder, python=python))
        for name in names:
            self.nodes[name].line("started")

    def stop(self, names):
        for name in names:
            assert self.nodes[name].end() == 0

    def copy(self, name):
        self.stop(name)
        shutil.copytree(self.folder / name, self.folder / f"{name}.copy")
        self.start(name)

    def restore(self, name):
        shutil.rmtree(self.folder / name)
        shutil.copytree(self.folder / f"{name}.copy", self.folder / name)

    def put(self, key, count=1):
        with quorate.connect(self.url, timeout=PATIENCE) as client:
            for _ in range(count):
                client.put(key, b"value" * 100)

    def statuses(self, names):
        def answered():
            members = {member["name"]: member for member in query_members(self.url, 0.5) if "term" in member}
            return [members[name] for name in names] if set(names) <= set(members) else None

        return until(answered)

    def settle(self, names):
        """Wait until these members have the same leader and have applied its whole log. Return its name."""

        def leader():
            statuses = self.statuses(names)
            views = {(status["leader"], status[index]) for status in statuses for index in ("applied", "last_index")}
            return len(views) == 1 and statuses[0]["leader"] in tuple(names) and statuses[0]["leader"]

        return until(leader)

    def logged(self, name, part):
        """Wait for a line of a node's log. It may have come before the line that `start` has waited for."""
        node = self.nodes[name]
        return next((line for line in node.seen if part in line), None) or node.line(part)

    def verify(self):
        """Assert that all members have the same state. During an election, they cannot be compared."""
        result = until(lambda: (result := self.command("status", "--verify")).exit_code != 1 and result)
        assert result.exit_code == 0, result.output

    def command(self, *arguments):
        return invoke(*arguments, cwd=self.folder, QUORATE_URL=self.url)
