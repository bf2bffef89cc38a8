"""Requests about members and their answers, and the steps by which a new member joins.

They work over everything that has ``ask(kind, body, timeout)``: a node in this process, or a client.
"""

from __future__ import annotations

import contextlib
import hashlib
import ipaddress
import logging
import struct
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal

from quorate.engine.addresses import parse_address
from quorate.engine.messages import TOO_OLD, Kind, decode_status
from quorate.errors import (
    ConfigError,
    ConnectionLost,
    InvalidArgument,
    NoQuorum,
    NotLeader,
    QuorateError,
    Rejected,
    RequestTimeout,
    having_done,
)
from quorate.limits import NODE_NAME_MAX
from quorate.node.cluster.joining import BULLETIN_LABEL, TurnedAway, ask_one, exchange
from quorate.node.memory import describe_shortage
from quorate.storage.directory import Identity

if TYPE_CHECKING:
    from quorate.engine._engine import Secret

__all__ = ["Manager", "MemberStatus", "Membership", "encode_endpoint", "first_members", "member_id", "read_status"]

REQUEST_MEMBERS: Final = 8
REQUEST_CHANGE: Final = 9
REQUEST_TRANSFER: Final = 10
"""Kinds of requests (docs/internals/formats.md)."""

OWN_VIEW: Final = b"\1"
"""Body of REQUEST_MEMBERS: the members as the asked node knows them, even without a leader."""

ADD, PROMOTE, REMOVE, MOVE, DEMOTE = 1, 2, 3, 4, 5
FORCE: Final = 1
VOTER, LEAVING, CONNECTED, SELF, KNOWN, REFUSED, OLD = 1, 2, 4, 8, 16, 32, 64

RANDOM_IDS: Final = range((1 << 52) + (1 << 32), 1 << 53)
"""The ids of nodes that began with ``peers``. They are above those of `member_id`, and exact in every JSON parser."""

POLL_SECONDS: Final = 0.05
"""Time between two checks whether a learner has caught up."""
ASK_SECONDS: Final = 5.0
"""Timeout of one request. A longer wait repeats it, so that a leader that has failed does not delay it."""

NO_MAJORITY: Final = (
    "The cluster has no leader, so start all members that have their data. If they are not a majority, stop the one "
    "with the most entries, and run `quorate recover DIRECTORY --force-new-cluster` there"
)
"""Advice for a cluster in which members have lost their data, and whose members cannot be changed."""

Ask = Callable[[int, bytes, float], tuple[int, bytes | None]]
"""(kind, body, timeout in seconds) → (index, result). Raises an error if the request fails."""

_log: Final = logging.getLogger("quorate")


def member_id(name: str) -> int:
    """Return the id of a member that is added by name. It is derived from the name, so the node and the cluster agree.

    >>> member_id("d") == member_id("d") != member_id("e")
    True
    """
    # Above the small ids of the first members, and within the integers that every JSON parser reads exactly.
    number = int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8, person=b"quorate member").digest(), "big")
    return (1 << 32) + number % (1 << 52)


def read_status(address: str, secret: Secret | None) -> dict[str, Any]:
    """Return the status of the node at an address, or nothing if it does not answer within a second."""
    with contextlib.suppress(QuorateError, OSError):
        return decode_status(exchange(parse_address(address), secret, Kind.STATUS, b"", 1.0, "status")[1] or b"")
    return {}


def _id_at(address: str, name: str, secret: Secret | None) -> int:
    """Return the id of the node at an address, if it answers. A first member without its data still has its old id."""
    with contextlib.suppress(QuorateError, OSError):
        try:
            welcome = ask_one(parse_address(address), secret)
        except TurnedAway:  # a node with `peers` takes no clients until it is a member
            welcome, _ = exchange(
                parse_address(address), secret, REQUEST_MEMBERS, OWN_VIEW, ASK_SECONDS, BULLETIN_LABEL
            )
            return welcome.node if welcome.node in RANDOM_IDS else member_id(name)
        if (welcome.node, name) in ((id, known) for id, known, _, _ in welcome.members):
            return welcome.node
    return member_id(name)


def _answers_at(member: MemberStatus, address: str, secret: Secret | None, seconds: float) -> bool:
    """Return whether a member runs at an address. A node of another cluster may have its id, but not its data."""
    with contextlib.suppress(QuorateError, OSError):
        welcome, answer = exchange(parse_address(address), secret, REQUEST_MEMBERS, OWN_VIEW, seconds, BULLETIN_LABEL)
        own = Membership.decode(answer or b"").find(welcome.node)
        return own is not None and (own.id, own.incarnation) == (member.id, member.incarnation)
    return False


def _is_for_one_host(address: str) -> bool:
    """Return whether an address leads each host to itself.

    >>> [_is_for_one_host(address) for address in ("0.0.0.0:1", "[::]:1", "127.0.1.1:1", "unix:/s", "10.0.0.1:1")]
    [True, True, True, True, False]
    """
    try:
        parsed = parse_address(address)
        if parsed.path is not None or parsed.host == "localhost":
            return True
        number = ipaddress.ip_address(parsed.host)
    except ConfigError, ValueError:
        return False
    return number.is_loopback or number.is_unspecified


def _why_behind(learner: MemberStatus, membership: Membership) -> str:
    """Explain why a learner receives nothing, or return no text if it is only slow."""
    leader = membership.find(membership.leader or 0)
    if learner.trouble:
        return learner.trouble
    if not learner.connected:
        return (
            f"the leader has no connection to it at {learner.address}; check that it listens there, and that it was "
            "started with --peers or --join and an empty data directory"
        )
    if learner.match or leader is None:
        return ""
    problem = "which other hosts cannot use" if _is_for_one_host(leader.address) else "and may be unable to reach it"
    return (
        f"it has to answer {leader.name} at the address {leader.address}, {problem}; correct that with "
        f"`quorate members address {leader.name} HOST:PORT`"
    )


def first_members(
    name: str, members: Mapping[str, str], identity: Identity | None = None
) -> tuple[int, dict[int, tuple[str, str]]]:
    """Return (id of this node, all members by id). ``name`` is one of ``members``, which maps names to addresses.

    Ids follow the order of the names, so every node derives the same ones at the first start. Afterwards the list may
    change: a node keeps the id in its directory, and takes those of the others from its log. Raises ConfigError if an
    address is invalid, or if two members have the same one.

    >>> first_members("b", {"a": "h:1", "b": "h:2"})
    (2, {1: ('a', 'h:1'), 2: ('b', 'h:2')})
    """
    names: dict[str, str] = {}
    for member, address in members.items():
        other = names.setdefault(str(parse_address(address, any_port=True)), member)
        if other != member and identity is None:
            raise ConfigError(
                f"members {other} and {member} have the same address, {address}; give each member its own"
            )
    numbered = {id: (member, members[member]) for id, member in enumerate(sorted(members), 1)}
    own_id = next(id for id, (member, _) in numbered.items() if member == name)
    if identity is not None and identity.name == name and identity.node != own_id:
        if identity.node in numbered:
            numbered[own_id], numbered[identity.node] = numbered[identity.node], numbered[own_id]
        else:
            numbered[identity.node] = numbered.pop(own_id)
        own_id = identity.node
    return own_id, numbered


def encode_endpoint(name: str, address: str) -> bytes:
    """Return name and address of a member as in the configuration: u8 + name, u8 + address.

    Raises InvalidArgument if one of them is longer than 255 bytes, or if the name is empty.
    """
    encoded_name, encoded_address = name.encode(), address.encode()
    if not 0 < len(encoded_name) <= NODE_NAME_MAX:
        raise InvalidArgument(f"invalid member name: {len(encoded_name)} bytes, expected 1 to {NODE_NAME_MAX}")
    if len(encoded_address) > 255:
        raise InvalidArgument(f"address too long: {len(encoded_address)} bytes, at most 255 are allowed")
    return bytes([len(encoded_name)]) + encoded_name + bytes([len(encoded_address)]) + encoded_address


def encode_change(*changes: tuple[int, int, str, str], force: bool = False) -> bytes:
    """Return the body of REQUEST_CHANGE. Each change is (operation, id, name, address)."""
    parts = [struct.pack("<BH", FORCE if force else 0, len(changes))]
    for operation, id, name, address in changes:
        if not 0 < id < 1 << 64:
            raise InvalidArgument(f"invalid member id {id}: expected 1 to 2**64 - 1")
        endpoint = encode_endpoint(name or "-", address)
        parts.append(struct.pack("<BQ", operation, id) + (endpoint if name else b"\0" + endpoint[2:]))
    return b"".join(parts)


@dataclass(frozen=True)
class MemberStatus:
    """A member, as a node sees it.

    ``match``, ``lag`` (entries) and ``silent`` (seconds) are None unless the leader answered. ``connected``: whether
    the node that was asked has a connection to it. ``trouble`` tells an operator what to do, if there is a problem.
    """

    id: int
    name: str
    address: str
    role: Literal["voter", "learner", "leaving"]
    leader: bool
    connected: bool
    incarnation: int | None
    match: int | None
    lag: int | None
    silent: float | None
    trouble: str | None = None


@dataclass(frozen=True)
class Membership:
    """The members as of the configuration at ``index``; ``joint`` while a larger change is in progress."""

    index: int
    leader: int | None
    last_index: int
    joint: bool
    members: tuple[MemberStatus, ...]

    @classmethod
    def decode(cls, data: bytes) -> Membership:
        """Decode the answer to REQUEST_MEMBERS. Raises InvalidArgument if it is malformed."""
        try:
            return cls._decode(data)
        except struct.error, IndexError:
            raise InvalidArgument("invalid list of members") from None

    @classmethod
    def _decode(cls, data: bytes) -> Membership:
        index, leader, last, joint, count = struct.unpack_from("<QQQBH", data)
        at = 27
        members = []

        def text() -> str:
            nonlocal at
            length = data[at]
            at += 1 + length
            return data[at - length : at].decode(errors="replace")  # a stored configuration may have any bytes

        for _ in range(count):
            (id,) = struct.unpack_from("<Q", data, at)
            at += 8
            name, address = text(), text()
            flags, incarnation, match, silent = struct.unpack_from("<BQQQ", data, at)
            at += 25
            known = bool(flags & KNOWN)
            trouble = TOO_OLD if flags & OLD else None
            if flags & REFUSED:
                trouble = "came back without the data that it had, as after the loss of its disk. " + (
                    f"If its data directory was empty, run: quorate members remove {name}; quorate members add {name} "
                    f"{address} --promote"
                    if leader
                    else NO_MAJORITY
                )
            members.append(
                MemberStatus(
                    id=id,
                    name=name or str(id),
                    address=address,
                    role="voter" if flags & VOTER else "leaving" if flags & LEAVING else "learner",
                    leader=id == leader,
                    connected=bool(flags & CONNECTED),
                    incarnation=incarnation or None,
                    match=match if known else None,
                    lag=max(last - match, 0) if known else None,
                    silent=silent / 1e6 if known else None,
                    trouble=trouble,
                )
            )
        return cls(index, leader or None, last, bool(joint), tuple(members))

    def find(self, member: int | str) -> MemberStatus | None:
        """Return a member by id or name, or None."""
        for candidate in self.members:
            if member in (candidate.id, candidate.name):
                return candidate
        return None


class Manager:
    """Changes the members of a cluster. All times are in seconds.

    Each method returns when the change is committed and applied. It may be called again after an error, and does not
    repeat what is done already. Raises Rejected (the message says why), InvalidArgument, NoQuorum, NotLeader,
    RequestTimeout and ConnectionLost (the change may have happened).
    """

    def __init__(self, ask: Ask, secret: Secret | None = None) -> None:
        self._ask = ask
        self._secret = secret

    def members(self, *, timeout: float = 5.0, local: bool = False) -> Membership:
        """Return the members as the leader sees them; ``local``: as this node does, even without a leader."""
        answer = self._ask(REQUEST_MEMBERS, OWN_VIEW if local else b"", timeout)[1]
        return Membership.decode(answer or b"")

    def add(
        self, name: str, address: str, *, id: int | None = None, promote: bool = True, timeout: float = 60.0
    ) -> MemberStatus:
        """Add a member that starts without data: first as a learner, and as a voter when it has caught up.

        ``promote=False`` leaves it a learner. A replaced node needs another name, unless the old one is removed first.
        After RequestTimeout the member is a learner, and the call can be repeated.
        """
        deadline = time.monotonic() + timeout
        before = self._members(deadline)
        known = before.find(name)
        if id is not None:
            chosen = id
        elif known is not None and known.address == address:
            chosen = known.id
        else:
            chosen = _id_at(address, name, self._secret)
            if known is None and before.find(chosen) is not None:
                raise Rejected(
                    f"cannot add {name!r}: the node at {address} belongs to another cluster; start it with --join and "
                    "a new, empty data directory"
                )

        def is_added(now: Membership) -> bool:
            member = now.find(chosen)
            return member is not None and (member.name, member.address) == (name, address)

        if not is_added(before):
            self._check_room(name, address)
            self._change(encode_change((ADD, chosen, name, address)), is_added, deadline)
        with having_done(f"{name!r} is added"):
            if promote:
                return self.promote(chosen, timeout=max(deadline - time.monotonic(), 0.0))
            return self._member(chosen, deadline)

    def promote(self, member: int | str, *, timeout: float = 60.0) -> MemberStatus:
        """Make a learner a voter when it has caught up. Does nothing if it is a voter."""
        deadline = time.monotonic() + timeout
        current = self._caught_up(member, deadline)
        if current.role != "voter":
            self._change(
                encode_change((PROMOTE, current.id, "", "")), lambda now: _role(now, current.id) == "voter", deadline
            )
        return self._changed_member(current.id, deadline)

    def remove(self, member: int | str, *, force: bool = False, timeout: float = 10.0) -> None:
        """Remove a member, whether it runs or not. ``force``: even if too few of the others answer."""
        deadline = time.monotonic() + timeout
        current = self._member(member, deadline)
        self._change(
            encode_change((REMOVE, current.id, "", ""), force=force), lambda now: now.find(current.id) is None, deadline
        )

    def demote(self, member: int | str, *, timeout: float = 10.0) -> MemberStatus:
        """Make a voter a learner, which receives the log but has no vote."""
        deadline = time.monotonic() + timeout
        current = self._member(member, deadline)
        if current.role != "learner":
            self._change(
                encode_change((DEMOTE, current.id, "", "")), lambda now: _role(now, current.id) == "learner", deadline
            )
        return self._changed_member(current.id, deadline)

    def replace(
        self, old: int | str, name: str, address: str, *, id: int | None = None, timeout: float = 60.0
    ) -> MemberStatus:
        """Replace a member, running or not, by a new one in one step, so the number of votes never changes.

        The new member first catches up as a learner. It joins with an empty directory and a new name. If ``old`` is
        not a member, the call succeeds only if the new member already votes at that address.
        """
        deadline = time.monotonic() + timeout
        before = self._members(deadline)
        leaving, known = before.find(old), before.find(name)
        if leaving is None:
            if known is not None and (known.role, known.address) == ("voter", address):
                return known  # the call is repeated
            names = ", ".join(sorted(member.name for member in before.members))
            raise Rejected(f"no such member: {old!r}; the members are {names}")
        if leaving is known:
            raise Rejected(f"cannot replace {name!r} by a member of the same name; remove it, and add it again")
        added = self.add(name, address, id=id, promote=False, timeout=timeout)
        with having_done(f"{name!r} is added"):
            added = self._caught_up(added.id, deadline)
            self._change(
                encode_change((PROMOTE, added.id, "", ""), (REMOVE, leaving.id, "", "")),
                lambda now: _role(now, added.id) == "voter" and now.find(leaving.id) is None,
                deadline,
            )
            return self._member(added.id, deadline)

    def change_address(
        self, member: int | str, address: str, *, force: bool = False, timeout: float = 10.0
    ) -> MemberStatus:
        """Change the address of a member. The member itself may be started there before or after.

        While another voter is down, one that the majority needs must already answer there, unless ``force`` is true.
        """
        deadline = time.monotonic() + timeout
        current = self._member(member, deadline)

        def moved(now: Membership) -> bool:
            moved_member = now.find(current.id)
            return moved_member is not None and moved_member.address == address

        if current.address != address:
            if not force:
                self._check_move(current, address, deadline)
            self._change(encode_change((MOVE, current.id, current.name, address)), moved, deadline)
        return self._changed_member(current.id, deadline)

    def transfer(self, to: int | str | None = None, *, timeout: float = 5.0) -> MemberStatus:
        """Transfer leadership to a member, or to the one with the longest log. Returns the new leader."""
        deadline = time.monotonic() + timeout
        before = self._members(deadline)
        target = 0
        if to is not None:
            chosen = before.find(to)
            if chosen is None:
                raise Rejected(f"no such member: {to!r}")
            target = chosen.id
        while True:
            try:
                self._ask(REQUEST_TRANSFER, struct.pack("<Q", target), max(deadline - time.monotonic(), 0.0))
            except ConnectionLost, NotLeader, NoQuorum:
                # Either leadership was transferred meanwhile, as requested, or no member took it.
                if time.monotonic() + POLL_SECONDS >= deadline:
                    raise
            with having_done("the transfer was requested"):
                now = self._members(deadline)
            leader = next((member for member in now.members if member.leader), None)
            if leader is not None and (leader.id == target or (target == 0 and leader.id != before.leader)):
                return leader
            if time.monotonic() >= deadline:
                raise RequestTimeout("the leadership transfer did not finish within the timeout")
            time.sleep(POLL_SECONDS)

    def _check_room(self, name: str, address: str) -> None:
        if room := int(read_status(address, self._secret).get("store_bytes_max", 0)):
            used = decode_status(self._ask(Kind.STATUS, b"", ASK_SECONDS)[1] or b"")["store"]["bytes"]
            if used > room:
                raise Rejected(f"cannot add {name!r}: {describe_shortage(room, used)}")

    def _check_move(self, member: MemberStatus, address: str, deadline: float) -> None:
        """Warn of an address at which a voter does not answer. Refuse it if another is down, and none is to spare.

        A wrong address does no harm until a connection ends. By then, no majority may be left that could correct it.
        """
        voters = [voter for voter in self._members(deadline).members if voter.role != "learner"]
        others = [voter for voter in voters if voter.id != member.id]
        if member.role == "learner" or not member.connected or not others:
            return
        seconds = min(max(deadline - time.monotonic(), 0.1) / 2, ASK_SECONDS)
        is_there = _answers_at(member, address, self._secret, seconds)
        # An address such as 127.0.0.1 may lead this process to the member, and the other voters elsewhere.
        if is_there and (not _is_for_one_host(address) or all(_is_for_one_host(voter.address) for voter in others)):
            return
        missing = [voter.name for voter in others if not voter.connected]
        problem = f"other hosts cannot use {address}" if is_there else f"it does not answer at {address}"
        # While all voters run, programs announce moves in advance, also those of all members.
        if not missing or 2 * (len(others) - len(missing)) > len(voters):
            _log.warning(f"{member.name} is running, but {problem}; move it, or go back to {member.address}")
            return
        repair = f"bring back {', '.join(missing)} first"
        raise Rejected(
            f"cannot change the address of {member.name!r}: the majority needs this member, and {problem}; correct the "
            f"address, or {repair}. If you are sure that the address is right, pass --force, or force=True"
        )

    def _members(self, deadline: float) -> Membership:
        return self.members(timeout=min(max(deadline - time.monotonic(), 0.1), ASK_SECONDS))

    def _member(self, member: int | str, deadline: float) -> MemberStatus:
        current = self._members(deadline).find(member)
        if current is None:
            raise Rejected(f"no such member: {member!r}")
        return current

    def _changed_member(self, member: int, deadline: float) -> MemberStatus:
        with having_done("the change is made"):
            return self._member(member, deadline)

    def _change(self, body: bytes, reached: Callable[[Membership], bool], deadline: float) -> None:
        """Request a change until it is made: an answer may be lost together with the leader."""
        with contextlib.ExitStack() as doubts:
            is_in_doubt = False
            while True:
                left = deadline - time.monotonic()
                try:
                    self._ask(REQUEST_CHANGE, body, max(min(left, ASK_SECONDS), 0.0))
                    return
                except (ConnectionLost, RequestTimeout, NotLeader) as error:
                    if deadline - time.monotonic() <= POLL_SECONDS:
                        raise
                    if not is_in_doubt and not isinstance(error, NotLeader):
                        is_in_doubt = True
                        doubts.enter_context(having_done("the change may have been made"))
                    if is_in_doubt and reached(self._members(deadline)):
                        return
                time.sleep(POLL_SECONDS)

    def _caught_up(self, member: int | str, deadline: float) -> MemberStatus:
        """Wait until a learner has what the leader had a moment ago (dissertation §4.2.1: rounds)."""
        goal: int | None = None
        while True:
            now = self._members(deadline)
            current = now.find(member)
            if current is None:
                raise Rejected(f"no such member: {member!r}")
            if current.role == "voter" or (goal is not None and current.match is not None and current.match >= goal):
                return current
            if time.monotonic() >= deadline:
                why = _why_behind(current, now)
                raise RequestTimeout(
                    f"member {current.name!r} has not caught up within the timeout{': ' if why else ''}{why}; it "
                    "stays a learner, and the call can be repeated"
                )
            goal = now.last_index
            time.sleep(POLL_SECONDS)


def _role(now: Membership, id: int) -> str | None:
    member = now.find(id)
    return None if member is None or now.joint else member.role
