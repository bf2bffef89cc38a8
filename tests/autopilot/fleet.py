"""Real nodes in this process that all have the same settings, and find each other through one name."""

import itertools
import shutil
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import quorate
from node.clusters import PATIENT
from polling import until
from quorate.config import RaftConfig
from quorate.node.autopilot import network
from quorate.testing.processes import reserve_port

PATIENCE = 90.0
NAME = "nodes.test"
STEADY = RaftConfig(election_timeout_min_ms=2500, election_timeout_max_ms=3500)
"""For promises that hold only while the cluster keeps a leader."""


class Fleet:
    """Each start gives a node another loopback address, as it does for a pod."""

    def __init__(self, folder, monkeypatch, **settings):
        self.folder, self.settings = folder, settings
        self.nodes, self.hosts = {}, {}
        self.is_one_machine = False  # otherwise the nodes hide their boot id, and each address stands for a host
        self._reserved = reserve_port()
        self.port = self._reserved.getsockname()[1]
        self._numbers = itertools.count(2)
        look_up = socket.getaddrinfo

        def look_up_name(host, *arguments, **options):
            hosts = list(self.hosts.values()) if host == NAME else [host]
            if not hosts:
                raise socket.gaierror(socket.EAI_NONAME, "no such name")
            return [info for one in hosts for info in look_up(one, *arguments, **options)]

        monkeypatch.setattr(socket, "getaddrinfo", look_up_name)
        # A node that runs must not pass for a silent one, however busy the machine is.
        monkeypatch.setattr("quorate.cli.data.survey.GREETING_SECONDS", PATIENCE)
        monkeypatch.setattr(network, "read_card", partial(network.read_card, seconds=PATIENCE))

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        errors = [node._native.bulletin.topics.get("pilot_errors", {}).get("report") for node in self.nodes.values()]
        self.kill(list(self.nodes))
        self._reserved.close()
        assert not any(errors)

    def start(self, names, **settings):
        """Start nodes, whose addresses the name yields from the beginning. Return the last one."""
        self.hosts |= {name: f"127.0.0.{next(self._numbers)}" for name in names}
        for name in names:
            own = {"name": name, "listen": self.address(name), "data_dir": self.folder / name, "config": PATIENT}
            self.nodes[name] = quorate.Node(**{"peers": f"{NAME}:{self.port}", **own, **self.settings, **settings})
            if not self.is_one_machine:
                self.nodes[name]._native.boot_id = ""
            self.nodes[name].start()
        return self.nodes[names[-1]]

    def run(self, names, **settings):
        """Start nodes, and wait until they are ready."""
        self.start(names, **settings)
        self.wait_ready(names)

    def wait_ready(self, names):
        for name in names:
            self.nodes[name].wait_ready(PATIENCE)

    def stop(self, names):
        """Stop nodes in order, all at once."""
        with ThreadPoolExecutor(len(names)) as pool:
            list(pool.map(lambda name: self.nodes.pop(name).stop(), names))
        for name in names:
            del self.hosts[name]

    def kill(self, names):
        """End nodes without a word. The name still yields their addresses."""
        for name in names:
            self.nodes.pop(name)._native.stop(hand_over=0)

    def lose(self, names):
        self.kill(names)
        for name in names:
            shutil.rmtree(self.folder / name)

    def address(self, name):
        return f"{self.hosts[name]}:{self.port}"

    def url(self, names):
        return f"quorate://{','.join(map(self.address, names))}"

    def card(self, name):
        return self.nodes[name].status()["peers"]

    def waits(self, name, words):
        """Wait until a node says that it waits for this."""
        until(lambda: words in self.card(name)["waits_for"], PATIENCE)

    def has_read_card(self, reader, name):
        return self.nodes[reader]._native._runner.pilot.discovery.card_at(self.address(name)) is not None

    def members(self, asked):
        return self.nodes[asked]._native.members(timeout=PATIENCE, local=True)

    def roles(self, asked):
        """Return the names of the voters and those of the other members, as one node knows them."""
        members = sorted(self.members(asked), key=lambda member: member.name)
        voters = "".join(member.name for member in members if member.role == "voter")
        return voters, "".join(member.name for member in members if member.role != "voter")

    def settle(self, voters, learners=""):
        """Wait until these roles are committed. Before that, a former voter may still be needed for a majority."""

        def is_committed():
            node = self.nodes[voters[0]]._native
            view = node._manager().members(timeout=PATIENCE, local=True)
            return not view.joint and view.index <= node.status()["commit"]

        until(lambda: self.roles(voters[0]) == (voters, learners) and is_committed(), PATIENCE)

    def put(self, name, value):
        with self.nodes[name].client() as client:
            return client.put("key", value, timeout=PATIENCE)

    def get(self, name):
        with self.nodes[name].client() as client:
            return client.get("key", timeout=PATIENCE).value
