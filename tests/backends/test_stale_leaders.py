"""A leader of a service that has been replaced without knowing it gives no lock a second holder."""

from __future__ import annotations

import contextlib
import selectors
import socket
import threading
import time

import pytest

import quorate
from backends.servers import CONSUL, ETCD
from backends.setups import PATIENCE, SETTINGS, cluster_of
from polling import until
from quorate.errors import QuorateError

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ZOOKEEPER = "zookeeper-3.8"


class Contender(threading.Thread):
    """A client that keeps trying to get a lock, and then keeps it as long as it can."""

    def __init__(self, url, name, lease):
        super().__init__(daemon=True)
        self.client = quorate.connect(url, timeout=2)
        self.lock = None
        self.token = 0
        self._name, self._lease = name, lease
        self._stopping = threading.Event()
        self.start()

    @property
    def holds(self):
        return self.lock is not None and self.lock.held

    def run(self):
        while not self._stopping.wait(0.02):
            if not self.holds:
                lock = self.client.lock(self._name, lease=self._lease)
                with contextlib.suppress(QuorateError):
                    if lock.acquire(timeout=2):
                        self.token, self.lock = lock.token, lock

    def close(self):
        self._stopping.set()
        self.join(PATIENCE)
        self.client.close()


def watch_holders(pairs, seconds):
    """Check for some time that no lock has two holders."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for first, second in pairs:
            lock = first.lock
            assert not (first.holds and second.holds and lock is first.lock and lock.held), "a lock has two holders"
        time.sleep(0.002)


@pytest.mark.parametrize(
    ("name", "settings", "lease", "pause", "rounds"),
    [
        (ETCD, {}, 10, 13, 7),
        (ZOOKEEPER, {"syncLimit": 10}, 8, 11, 3),
        (CONSUL, SETTINGS[CONSUL], 6, 15, 3),  # Consul ends a session after two leases
    ],
    ids=[ETCD, ZOOKEEPER, CONSUL],
)
def test_leader_that_is_paused_for_longer_than_a_lease(name, settings, lease, pause, rounds):
    """Each lock has a holder and a waiter, and only the end of the holder's session lets the waiter in."""
    with cluster_of(name, 3, settings=settings) as cluster, contextlib.ExitStack() as stack:
        pairs = [
            [stack.enter_context(contextlib.closing(Contender(cluster.url, f"lock{number}", lease))) for _ in range(2)]
            for number in range(3)
        ]

        def tokens():
            return [until(lambda pair=pair: max(one.token * one.holds for one in pair)) for pair in pairs]

        changes = 0
        for _ in range(rounds):
            leader, before = cluster.leader(), tokens()
            leader.pause()
            try:
                watch_holders(pairs, pause)
            finally:
                leader.resume()
            watch_holders(pairs, 4)
            changes += sum(old != new for old, new in zip(before, tokens(), strict=True))
        print(f"{changes} of {rounds * len(pairs)} holders have lost their lock")


class Relay(threading.Thread):
    """Forwards connections to a port, until it ends them in a way that only their callers notice."""

    def __init__(self, port):
        super().__init__(daemon=True)
        self._target = port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._callers, self._peers = [], {}
        self._stopping = threading.Event()
        self.start()

    def run(self):
        with selectors.DefaultSelector() as selector:
            selector.register(self._listener, selectors.EVENT_READ)
            while not self._stopping.is_set():
                for key, _ in selector.select(0.05):
                    if key.fileobj is self._listener:
                        self._accept(selector)
                    elif not self._forward(key.fileobj):
                        selector.unregister(key.fileobj)

    def _accept(self, selector):
        caller, _ = self._listener.accept()
        try:
            target = socket.create_connection(("127.0.0.1", self._target))
        except OSError:
            caller.close()
            return
        self._callers.append(caller)
        self._peers |= {caller: target, target: caller}
        for side in (caller, target):
            selector.register(side, selectors.EVENT_READ)

    def _forward(self, side):
        with contextlib.suppress(OSError):
            if data := side.recv(1 << 16):
                self._peers[side].sendall(data)
                return True
        with contextlib.suppress(OSError):
            self._peers[side].shutdown(socket.SHUT_RDWR)
        return False

    def refuse_callers(self):
        self._stopping.set()
        self.join()
        for side in (self._listener, *self._callers):
            side.close()

    def close(self):
        self.refuse_callers()
        for side in self._peers:
            side.close()


@pytest.mark.parametrize("name", [ZOOKEEPER])
def test_leader_that_its_followers_have_left_renews_no_session(name):
    """ZooKeeper's leader answers `sync` without a quorum, and notices silent followers only after `syncLimit`."""
    cluster = cluster_of(name, 3, settings={"syncLimit": 300})
    with contextlib.ExitStack() as stack:
        relays = {member: stack.enter_context(contextlib.closing(Relay(member.ports[1]))) for member in cluster.members}
        for member, relay in relays.items():
            member.peer_port = relay.port
        leader = stack.enter_context(cluster).leader()
        others = ",".join(member.address for member in cluster.members if member is not leader)
        lock = stack.enter_context(quorate.connect(f"zookeeper://{leader.address}", timeout=PATIENCE)).lock(
            "x", lease=4
        )
        assert lock.acquire()
        relays[leader].refuse_callers()
        seconds = 5 * PATIENCE  # the followers may try to return to that leader until it steps down
        with quorate.connect(f"zookeeper://{others}", timeout=seconds) as rival, rival.lock("x", timeout=seconds):
            assert not lock.held
