"""A node with the setting ``peers``.

An empty one runs its loop at once, on a log in memory and without a cluster. So it answers its peers, and its
program's calls wait as they do during an election. When the pilot has a cluster, the same run gets the real log.
"""

from __future__ import annotations

import logging
import math
import os
import re
import secrets
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from random import SystemRandom
from typing import Any, Final, final

from quorate._process.system import is_in_memory
from quorate.config import RaftConfig
from quorate.engine.addresses import parse_address
from quorate.engine.secret import read_secret
from quorate.errors import ConfigError, NodeFailed, NoQuorum, QuorateError
from quorate.node.autopilot import files
from quorate.node.autopilot.bootstrap import first_voters
from quorate.node.autopilot.documents import RANDOM_IDS, TOPIC, Card, Record
from quorate.node.autopilot.network import has_only_ipv6, read_card, resolve
from quorate.node.autopilot.pilot import Phase, hold_seconds, new_record
from quorate.node.autopilot.recovery import is_replaced_in_bulletins
from quorate.node.autopilot.runner import Runner
from quorate.node.autopilot.settings import PORT, parse_settings
from quorate.node.cluster.membership import Membership, encode_endpoint
from quorate.node.cluster.restore import recover_in_memory
from quorate.node.cluster.split_brain import SplitBrainGuard
from quorate.node.node import RETRY_SECONDS, NativeNode, address_of, stop_in_order_at_end
from quorate.raft import Entry
from quorate.storage import Storage
from quorate.storage.directory import DataDirectory, Identity

__all__ = ["PeerNode"]

NO_CLUSTER: Final = bytes(16)


@final
class PeerNode(NativeNode):
    """A node that forms or joins its cluster by itself. `quorate.Node` and `NativeNode` describe the arguments."""

    leaves_at_stop = True
    # Addresses pass from node to node, so members often call an empty node or a new one in place of a former member.
    _expected_refusals = ("connections.wrong_cluster", "connections.not_member")

    def __init__(
        self,
        name: str | None,
        peers: str | Sequence[str],
        *,
        members: Mapping[str, str] | None = None,
        join: str | Sequence[str] | None = None,
        size: int | None = None,
        cluster: str | None = None,
        replace_after: float | None = None,
        advertise: str | None = None,
        zone: str | None = None,
        voter: bool | None = None,
        listen: str | socket.socket | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        config: RaftConfig | None = None,
        **options: Any,
    ) -> None:
        if not _split("peers", peers):
            raise ConfigError("peers is empty; give the addresses of the nodes, or a name that resolves to all of them")
        name = name or _stored_name(data_dir) or socket.gethostname()
        listed_address = (members or {}).get(name)
        self.settings: Final = parse_settings(
            [*_split("peers", peers), *(members or {}).values(), *_split("join", join or ())],
            size=size,
            cluster=cluster,
            replace_after=replace_after,
            advertise=advertise or (listed_address if listen else None),
            zone=zone,
            voter=voter,
            is_durable=options.get("durability") != "memory" and not (data_dir and is_in_memory(data_dir)),
            election_seconds=(config or RaftConfig()).election_timeout_max_ms / 1000,
        )
        has_ipv6 = any(address.startswith("[") for address in (*self.settings.peers, self.settings.advertise))
        self._may_choose_ipv6 = not (listen or listed_address or has_ipv6)  # once the names in `peers` have resolved
        listen = listen or listed_address or (f"[::]:{PORT}" if has_ipv6 else f"0.0.0.0:{PORT}")
        own = {RANDOM_IDS.start: (name, listen if isinstance(listen, str) else address_of(listen))}
        self._guard: Final = SplitBrainGuard(guards_founding=False, is_replaced=is_replaced_in_bulletins)
        options |= {"listen": listen, "data_dir": data_dir, "config": config, "split_brain_guard": self._guard}
        super().__init__(name, RANDOM_IDS.start, own, **options)
        self._record = Record(self.id, name)
        self._runner: Runner | None = None
        self._reserved: DataDirectory | None = None  # locked while the node has no log there
        self._is_restarting = False
        self._failure: NodeFailed | None = None
        self._recovery_failure = ""
        self._remains: tuple[int, int, list[bytes], list[Entry]] | None = None  # during a recovery without files

    # Start and stop

    def wait_for_own_name(self, is_canceled: Callable[[], bool]) -> bool:
        """See `NativeNode`. The default address to listen on depends on the addresses of ``peers``."""
        if self._may_choose_ipv6 and not self.running and has_only_ipv6(resolve(self.settings.peers)[0]):
            self._choose_ipv6()
        return super().wait_for_own_name(is_canceled)

    def _choose_ipv6(self) -> None:
        self._may_choose_ipv6, self._listen = False, f"[::]:{PORT}"
        self.first_members[self.id] = self.name, parse_address(self._listen)

    def _open_storage(self, notify_fd: int) -> Storage:
        self._failure = None
        try:
            record = self._record = self._prepare()
            expected = self.settings.cluster
            lineage = record.cluster, *record.predecessors, *record.claims, *record.yielded
            if record.cluster and expected not in ("", *lineage):
                raise ConfigError(
                    f"the data directory belongs to the cluster {record.cluster}, but the setting `cluster` is "
                    f"{expected}; correct the setting, or choose an empty directory"
                )
            self.first_members[record.id] = self.first_members.pop(self.id)
            self.id = record.id
            if record.cluster:
                return self._open_log(record, notify_fd)
            return Storage(None, node=self.id, name=self.name, cluster=NO_CLUSTER, durability="memory")
        except BaseException:
            self._release_directory()
            raise

    def _prepare(self) -> Record:
        self._release_directory()
        if self.data_dir is None:
            if not self._is_restarting:
                return new_record(self.name, SystemRandom())
            if self._record.recovers:
                self._remains = self._run.remains()
                return files.recovered(self._record, secrets.token_hex(len(NO_CLUSTER)))
            return self._record._replace(abandons="")
        self._recovery_failure = files.finish_recovery(Path(self.data_dir))
        self._reserved = DataDirectory(self.data_dir, node=None if self._is_old() else self.id, name=self.name)
        return files.prepare(self._reserved, self.name, SystemRandom())

    def _open_log(self, record: Record, notify_fd: int) -> Storage:
        self._release_directory()
        storage = self._storage_of(bytes.fromhex(record.cluster), notify_fd)
        remains, self._remains = self._remains, None
        try:
            if remains is not None:
                recover_in_memory(storage, *remains)
            if not record.has_log:
                self.save(record._replace(has_log=True))
        except BaseException:
            storage.close()
            raise
        return storage

    def _release_directory(self) -> None:
        if self._reserved is not None:
            self._reserved.close()

    def _first_configuration(self) -> tuple[list[int], dict[int, bytes]]:
        founders = first_voters(self._record)
        endpoints = {founder.id: encode_endpoint(founder.name, founder.address) for founder in founders}
        return [founder.id for founder in founders], {self.id: encode_endpoint(self.name, self.address), **endpoints}

    def _address_as_copy(self) -> None:
        """Refuse to run as a copy, which would lead a second cluster with the same id among the same peers."""

    def _start_thread(self) -> None:
        ticket = 0 if self._runner is None else self._runner.pilot.card.recovery
        listening = self.first_members[self.id][1]
        settings = replace(self.settings, store_bytes_max=0 if self.memory is None else self.memory.store_bytes_max)
        settings = replace(settings, is_continued=self.is_taking_over, boot_id=self.boot_id)
        runner = Runner(self, self._run, settings, self._record, listening=listening, insecure=self._insecure)
        if self._recovery_failure:
            runner.pilot.refuse_recovery(ticket, self._recovery_failure)
        self._runner = runner
        if self._record.withdrawal:
            self._run.withdraw()
        else:
            log = Membership.decode(self._run.member_list()), self._run.progress()[1]
            is_continued = self.is_taking_over or self._is_restarting
            self._run.hold_votes(hold_seconds(self._record, *log, is_continued=is_continued))
        super()._start_thread()
        runner.start()
        if self._beside is None:  # other processes may still need a shared node
            stop_in_order_at_end(self)

    def stop(self, *, hand_over: float = 1.0, leave_seconds: float = math.inf) -> None:
        """Let the leader replace this node, which takes at most ten seconds, and stop. ``hand_over=0`` skips that."""
        try:
            if hand_over > 0 and leave_seconds > 0 and self._runner is not None and self.running:
                self._runner.leave()
                self._runner.join(leave_seconds)
        finally:
            with self._turn.taken():
                super().stop(hand_over=hand_over)
                self._release_directory()

    # What the pilot asks for

    def save(self, record: Record) -> None:
        """See `Host`."""
        if self.data_dir is not None:
            files.save_record(Path(self.data_dir), record)
        self._record = record

    def inode(self) -> int:
        """See `Host`."""
        return 0 if self.data_dir is None else files.inode_of(Path(self.data_dir))

    def enter(self, record: Record) -> None:
        """See `Host`."""
        with self._turn.taken():
            if not self._run.alive:
                return
            self.save(record)
            storage = None
            try:
                storage = self._open_log(record, self._run.notify_fd)
                voters, endpoints = self._first_configuration()
                cards = [] if self._runner is None else self._runner.pilot.discovery.cards()
                all_can_found = all(card.can_found for _, card in cards if card.id in voters)
                self._run.enter_cluster(storage, voters, endpoints, begins_at_clock=all_can_found)
                self._identity = storage.identity
            except Exception as error:
                self._fail(error)
                if storage is not None:
                    storage.close()

    def restart(self, record: Record) -> None:
        """See `Host`."""
        with self._turn.taken():
            if not self._run.alive or self._runner is None:
                return
            pilot = self._runner.pilot
            try:
                self.save(record)
            except (QuorateError, OSError) as error:
                pilot.phase = Phase.JOINING
                pilot.refuse_recovery(pilot.card.recovery, str(error))
                raise
            self._is_restarting = True
            self._run.stopped_as = "restarting to change its cluster" if record.cluster else "restarting"
            try:
                self.stop(hand_over=0)
                self.start_without_logging()
            except Exception as error:
                self._fail(error)
            finally:
                self._is_restarting = False

    def report_rivals(self, addresses: Sequence[str]) -> None:
        """See `Host`."""
        self._guard.watch(addresses)

    def hear_of_rival(self, message: bytes) -> None:
        """Pass a message of another node on to the guard against split brains."""
        self._guard.hear(message)

    def listen_on_ipv6(self) -> bool:
        """Restart with a listener for IPv6, unless a person has chosen the address. Return whether the node did."""
        # A node that has found its own address may be a member there already.
        if not self._may_choose_ipv6 or self._runner is None or self._runner.pilot.discovery.own_address:
            return False
        self._runner.log(logging.INFO, "listening on IPv6, because `peers` resolves only to IPv6 addresses")
        self._runner.pilot.phase = Phase.ENDED
        self._choose_ipv6()
        self.restart(self._record)
        return True

    def kept_folders(self) -> dict[str, int]:
        """Return the path and the size of each folder with the files of a former cluster."""
        return {} if self.data_dir is None else files.kept_folders(Path(self.data_dir))

    def _fail(self, error: Exception) -> None:
        self._failure = error if isinstance(error, NodeFailed) else NodeFailed(f"the node stopped: {error}")
        self.stop(hand_over=0)
        if self._runner is not None:
            self._runner.failure = self._failure

    # State

    @property
    def address(self) -> str:
        """The address that this node announces, or, until it knows that, the one on which it listens."""
        return (self._runner and self._runner.pilot.discovery.own_address) or self.settings.advertise or super().address

    def shared_address(self) -> str:
        """See `NativeNode`. Only the process that runs the node finds its address, so this asks that process."""
        card = self._shared_card()
        return card.address if card is not None and card.address else self.address

    def _shared_card(self) -> Card | None:
        """Return the card of this node from the process that runs it, or None if none answers."""
        try:
            return read_card(f"unix:{self._beside}", read_secret(self._secret_path))
        except QuorateError, OSError:
            return None

    @property
    def is_live(self) -> bool:
        """See `NativeNode`."""
        return self._is_restarting or self.running

    def _running(self) -> Any:
        if self._failure is not None:
            raise self._failure
        return super()._running()

    def waits_for(self) -> str:
        """See `NativeNode`."""
        if self.is_live:
            return str(self.bulletin.topics[TOPIC]["waits_for"]) if TOPIC in self.bulletin.topics else "its start"
        if self._beside is None:
            return ""  # a request raises why it does not run
        card = self._shared_card()
        return "a process to run it" if card is None else card.waits_for

    def wait_ready(self, timeout: float = 10.0) -> None:
        """Wait until this node has caught up, and is a voter or stays a learner. Raises NoQuorum with the reason."""
        deadline = time.monotonic() + timeout
        while waits_for := self.waits_for():
            if time.monotonic() >= deadline:
                raise NoQuorum(f"{self.name} waits for {waits_for}")
            time.sleep(RETRY_SECONDS)
        super().wait_ready(max(deadline - time.monotonic(), 0.0))


def _split(setting: str, addresses: str | Sequence[str]) -> list[str]:
    """Return the addresses in a text or a list of texts."""
    texts = [addresses] if isinstance(addresses, str) else addresses
    if not isinstance(texts, (Sequence, set, frozenset)) or not all(isinstance(text, str) for text in texts):
        raise ConfigError(f"invalid {setting} {addresses!r}: expected 'host:port', or a list of such addresses")
    return [part.strip() for text in texts for part in re.split("[,;\n]", text) if part.strip()]


def _stored_name(data_dir: str | os.PathLike[str] | None) -> str:
    stored = None if data_dir is None else Identity.of(data_dir) or files.load_record(Path(data_dir))
    return "" if stored is None else stored.name
